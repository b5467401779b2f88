"""The pure functions that check incoming Raft messages (kvstore.raft.rules), one by one."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.raft import rules
from kvstore.raft.rules import AcceptedAppend, RejectedAppend
from kvstore.storage.entry import LogEntry


def log(*terms: int, first: int = 1) -> list[LogEntry]:
    """A log with these terms, its first entry at `first`."""
    return [LogEntry(b"\x00%d" % term, first + offset, term) for offset, term in enumerate(terms)]


def wire_entries(*terms: int) -> list[tuple[int, bytes]]:
    return [(term, b"\x00%d" % term) for term in terms]


def test_a_late_append_does_not_truncate_what_follows_it() -> None:
    result = rules.normalise_append(
        log(0, 1, 1, 1), commit=1, prev_index=1, prev_term=0, entries=wire_entries(1), leader_commit=4
    )
    assert result == AcceptedAppend(prev_index=4, prev_term=1, entries=[], matched=2, commit=2)


def test_only_a_conflict_truncates_and_only_from_there_on() -> None:
    result = rules.normalise_append(
        log(0, 1, 1, 1), commit=1, prev_index=1, prev_term=0, entries=wire_entries(1, 2, 2), leader_commit=2
    )
    assert isinstance(result, AcceptedAppend)
    assert (result.prev_index, result.prev_term) == (2, 1)
    assert [(index, term) for _, index, term in result.entries] == [(3, 2), (4, 2)]
    assert (result.matched, result.commit) == (4, 2)


def test_the_commit_index_goes_no_further_than_what_was_matched() -> None:
    result = rules.normalise_append(log(0, 1, 1, 1), commit=1, prev_index=2, prev_term=1, entries=[], leader_commit=4)
    assert isinstance(result, AcceptedAppend)
    assert result.commit == result.matched == 2


def test_committed_entries_are_never_compared_or_changed() -> None:
    compacted = log(3, 3, 4, first=10)
    result = rules.normalise_append(
        compacted, commit=11, prev_index=5, prev_term=2, entries=wire_entries(3, 3, 3, 3, 3, 3, 4), leader_commit=12
    )
    assert result == AcceptedAppend(prev_index=12, prev_term=4, entries=[], matched=12, commit=12)

    result = rules.normalise_append(compacted, commit=11, prev_index=5, prev_term=2, entries=[], leader_commit=12)
    assert result == AcceptedAppend(prev_index=12, prev_term=4, entries=[], matched=11, commit=11)


def test_an_append_beyond_the_log_is_rejected_with_the_end_of_the_log() -> None:
    result = rules.normalise_append(
        log(0, 1, 1), commit=1, prev_index=7, prev_term=2, entries=wire_entries(2), leader_commit=9
    )
    assert result == RejectedAppend(hint_index=3, hint_term=1)


def test_a_rejection_skips_a_whole_term_at_once() -> None:
    result = rules.normalise_append(
        log(0, 1, 4, 4, 4, 4), commit=1, prev_index=6, prev_term=3, entries=[], leader_commit=0
    )
    assert result == RejectedAppend(hint_index=2, hint_term=1)
    assert rules.next_after_reject(log(0, 1, 1, 2, 2, 3), match=0, hint_index=5, hint_term=1) == 4


def test_conflict_at_leaders_first_entry_needs_a_snapshot() -> None:
    compacted = log(3, 3, 3, first=41)
    assert rules.next_after_reject(compacted, match=0, hint_index=41, hint_term=2) == 41
    assert rules.next_after_reject(compacted, match=0, hint_index=41, hint_term=3) == 42


def test_next_index_stays_above_match_index() -> None:
    assert rules.next_after_reject(log(0, 1, 1, 1), match=3, hint_index=1, hint_term=0) == 4


TERMS = st.lists(st.integers(1, 4), max_size=8).map(sorted)


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(follower=TERMS, leader=TERMS, data=st.data())
def test_repeated_appends_converge_logs_and_keep_committed_entries(
    follower: list[int], leader: list[int], data: st.DataObject
) -> None:
    """The follower's log converges to the leader's in a bounded number of appends.

    Appends are normalised and applied as the library would. The leader's log may be compacted anywhere; earlier entries
    are sent as a snapshot.
    """
    common = data.draw(st.integers(0, min(len(follower), len(leader))))
    floor = leader[common - 1] if common else 0
    follower = leader[:common] + [term for term in follower[common:] if term >= floor]
    follower_log = log(0, *follower)
    leader_log = log(0, *leader)

    # Skip logs that Raft cannot produce: equal terms at an index imply equal entries before it.
    for offset in range(common + 1, min(len(follower_log), len(leader_log))):
        if follower_log[offset].term == leader_log[offset].term and follower_log[:offset] != leader_log[:offset]:
            return

    commit = data.draw(st.integers(1, common + 1))
    retained = leader_log[data.draw(st.integers(0, len(leader_log) - 1), label="compacted") :]
    first_index = retained[0].index
    next_index = len(leader_log) + 1

    for _ in range(len(leader_log) + len(follower_log) + 2):
        if next_index <= first_index:
            return  # a snapshot is sent and replaces the follower's log

        prev_index = next_index - 1
        prev_term = leader_log[prev_index - 1].term
        entries = [(term, command) for command, _, term in leader_log[next_index - 1 :]]
        result = rules.normalise_append(follower_log, commit, prev_index, prev_term, entries, len(leader_log))
        if isinstance(result, RejectedAppend):
            lower_index = rules.next_after_reject(
                retained, match=0, hint_index=result.hint_index, hint_term=result.hint_term
            )
            assert lower_index < next_index
            next_index = lower_index
            continue

        committed = follower_log[:commit]
        follower_log = follower_log[: result.prev_index] + result.entries
        assert follower_log[:commit] == committed
        assert result.matched == len(leader_log)
        assert [entry.term for entry in follower_log[: result.matched]] == [entry.term for entry in leader_log]
        return
    pytest.fail("the logs never met")


@pytest.mark.parametrize(
    ("names", "voters", "majority"),
    [
        (["a"], ["a"], True),
        (["a"], ["a", "b"], False),
        (["a", "b"], ["a", "b", "c"], True),
        (["a", "b"], ["a", "b", "c", "d"], False),
        (["a", "a", "stranger", "other"], ["a", "b", "c"], False),
    ],
    ids=["1 of 1", "1 of 2", "2 of 3", "2 of 4", "repeated and unknown names"],
)
def test_only_voters_make_a_majority_and_each_counts_once(names: list[str], voters: list[str], majority: bool) -> None:
    assert rules.is_majority(names, voters) is majority


def test_active_leader_blocks_vote_requests_except_for_transfer() -> None:
    assert not rules.considers_vote_request(transfer=False, leads=False, since_leader_s=0.1, election_s_min=0.3)
    assert not rules.considers_vote_request(transfer=False, leads=True, since_leader_s=9.0, election_s_min=0.3)
    assert rules.considers_vote_request(transfer=False, leads=False, since_leader_s=0.3, election_s_min=0.3)
    assert rules.considers_vote_request(transfer=True, leads=True, since_leader_s=0.0, election_s_min=0.3)


def test_a_pre_vote_needs_a_higher_term_and_a_current_log() -> None:
    assert rules.grants_pre_vote(term=3, candidate_term=4, own_log=(2, 9), other_log=(2, 9))
    assert rules.grants_pre_vote(term=3, candidate_term=4, own_log=(2, 9), other_log=(3, 1))
    assert not rules.grants_pre_vote(term=3, candidate_term=3, own_log=(2, 9), other_log=(2, 9))
    assert not rules.grants_pre_vote(term=3, candidate_term=4, own_log=(2, 9), other_log=(2, 8))


def test_vote_is_repeated_only_for_same_candidate_and_term() -> None:
    assert rules.already_voted_for(term=5, voted_for="a", candidate="a", candidate_term=5)
    assert not rules.already_voted_for(term=5, voted_for="a", candidate="b", candidate_term=5)
    assert not rules.already_voted_for(term=5, voted_for="a", candidate="a", candidate_term=6)
    assert not rules.already_voted_for(term=5, voted_for=None, candidate="a", candidate_term=5)


def test_next_index_after_a_rejection_is_clamped_to_the_start_of_the_log() -> None:
    assert rules.next_after_reject(log(0, 1, 1), match=0, hint_index=0, hint_term=0) == 2


@pytest.mark.parametrize(
    ("durable", "index"),
    [
        pytest.param([5, 5, 2], 5, id="2 of 3"),
        pytest.param([5, 2, 2], 2, id="only on the leader's disk"),
        pytest.param([3, 5, 5], 5, id="not yet on the leader's disk"),
        pytest.param([5, 5, 2, 2], 2, id="2 of 4"),
        pytest.param([5, 5, 5, 2, 2], 5, id="3 of 5"),
        pytest.param([5], 5, id="1 of 1"),
    ],
)
def test_a_leader_commits_what_a_majority_has_on_its_disk(durable: list[int], index: int) -> None:
    log = [LogEntry(b"", index=number, term=1) for number in range(1, 6)]
    assert rules.new_commit_index(log, commit=1, term=1, held=durable) == index


def test_leader_commits_no_older_term_entry_by_counting_replicas() -> None:
    log = [LogEntry(b"", index, term) for index, term in enumerate([0, 1, 1, 3], start=1)]
    assert rules.new_commit_index(log, commit=1, term=3, held=[4, 3, 3]) == 1
    assert rules.new_commit_index(log, commit=1, term=3, held=[4, 4, 3]) == 4
    assert rules.new_commit_index(log, commit=3, term=3, held=[4, 2, 2]) == 3, "nothing is taken back"
