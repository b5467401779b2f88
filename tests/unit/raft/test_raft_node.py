"""Directed schedules on Raft members that are stepped by hand.

They test the checks on incoming messages, and the order of actions within a step.
"""

import copy
import errno

import pytest

from kvstore.errors import DeadlineExceeded, Discarded
from kvstore.raft.progress import Progress
from kvstore.storage.journal import JournalFailed
from kvstore.storage.snapshots import SnapshotInfo
from kvstore.transport import messages as wire
from kvstore.transport.interfaces import Peer
from tests.support.store.lab import Lab, LabNode, plain_append


def followers(lab: Lab, leader: LabNode) -> list[LabNode]:
    return [node for node in lab.nodes.values() if node is not leader]


def test_a_proposal_is_answered_once_a_majority_has_it_on_disk(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    outcome = leader.propose(b"x")
    assert outcome == []

    lab.deliver((leader.name, follower.name))
    assert follower.journal.durable_index == leader.journal.durable_index
    assert outcome == []

    lab.deliver((follower.name, leader.name))
    assert outcome == [b"x"]


def test_isolated_leader_steps_down_within_one_election_timeout(lab: Lab) -> None:
    leader = lab.elect()
    lab.advance(0.3 + 0.05, leader.name)
    assert not leader.member.leads
    assert leader.member.leader is None


def test_isolated_node_rejoins_without_raising_the_term(lab: Lab) -> None:
    leader = lab.elect()
    isolated = followers(lab, leader)[0]
    term = leader.member.term

    lab.advance(20.0, isolated.name, step=0.05)
    lab.advance(1.0)
    assert lab.leaders() == [leader]
    assert {node.member.term for node in lab.nodes.values()} == {term}


def test_a_read_is_confirmed_only_by_a_round_that_began_after_it(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    confirmed: list[int] = []
    leader.member.read_index(lambda index, _error: confirmed.append(index))
    leader.run()
    leader.member.read_index(lambda index, _error: confirmed.append(-index))
    leader.run()
    assert confirmed == []

    lab.deliver((leader.name, follower.name))
    lab.deliver((follower.name, leader.name))
    assert len(confirmed) == 1, "the second read came after the round was sent and must wait for the next"

    lab.settle()
    assert len(confirmed) == 2


def test_a_deposed_leader_confirms_no_read(lab: Lab) -> None:
    leader = lab.elect()
    results: list[object] = []
    lab.advance(0.2, leader.name)

    leader.member.read_index(lambda _index, error: results.append(error))
    lab.advance(1.5, leader.name)
    assert len(lab.leaders()) == 1
    assert lab.leaders() != [leader]

    lab.advance(0.5)
    assert len(results) == 1
    assert results[0] is not None


def test_replies_from_an_older_term_are_dropped(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    leader.propose(b"x")
    dropped = leader.member.dropped_total

    old_term = leader.member.term - 1
    index = leader.journal.last_index
    forged = wire.AppendReply(old_term, seq=1, success=True, index=index, hint_term=0, applied=0, commit_durable=0)
    leader.member.peer_message(follower.name, forged)
    leader.run()

    assert leader.member.dropped_total == dropped + 1
    assert leader.log == []


def test_repeated_votes_of_one_voter_count_once(lab: Lab) -> None:
    lab = Lab("n1", "n2", "n3", "n4", "n5")
    leader = lab.elect()
    candidate = followers(lab, leader)[0]
    others = [node.name for node in lab.nodes.values() if node is not candidate]
    candidate.member.peer_lost(leader.name)
    candidate.member.peer_dial_failed(leader.name)
    lab.advance(0.3, *others)

    term = candidate.member.term + 1
    voter = "n5" if candidate.name != "n5" else "n4"
    for _ in range(3):
        candidate.member.peer_message(voter, wire.VoteReply(term, granted=True, pre=True))
        candidate.member.peer_message(voter, wire.VoteReply(term, granted=True, pre=False))
        candidate.run()
    assert not candidate.member.leads


def test_failed_fsync_stops_node_without_sending_held_replies(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    leader.propose(b"x")

    follower.disk.failing["sync"] = errno.EIO
    lab.deliver((leader.name, follower.name))
    assert isinstance(follower.error, JournalFailed)
    assert not lab.wires[follower.name, leader.name]


def test_pickled_entry_kinds_from_peers_are_refused(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    leader.propose(b"x")
    message = lab.wires[leader.name, follower.name].popleft()
    assert isinstance(message, wire.Append)

    for kind in (b"\x02", b"\x03", b"\x09", b""):
        entries = [(message.term, kind + b"cos\n")]
        pickled = plain_append(
            message.term,
            seq=message.seq,
            prev_index=message.prev_index,
            prev_term=message.prev_term,
            commit_index=0,
            entries=entries,
        )
        last_entry = follower.journal.entries[-1]
        follower.member.peer_message(leader.name, pickled)
        follower.run()
        assert follower.journal.entries[-1] == last_entry
    assert follower.error is None


def test_write_on_long_isolated_leader_has_unknown_outcome(lab: Lab) -> None:
    old_leader = lab.elect()
    outcome = old_leader.propose(b"lost")

    lab.advance(1.5, old_leader.name)
    (new_leader,) = lab.leaders()
    new_leader.propose(b"kept")
    lab.advance(0.2, old_leader.name)

    assert len(outcome) == 1
    assert isinstance(outcome[0], DeadlineExceeded)
    assert outcome[0].outcome == "unknown"

    lab.advance(0.5)
    assert [node.log for node in lab.nodes.values()] == [[b"kept"]] * 3


def test_overwritten_proposal_is_discarded(lab: Lab) -> None:
    old_leader = lab.elect()
    outcome = old_leader.propose(b"lost")

    lab.advance(0.95, old_leader.name)
    (new_leader,) = lab.leaders()
    new_leader.propose(b"kept")
    lab.advance(0.1)

    assert len(outcome) == 1
    assert isinstance(outcome[0], Discarded)
    assert outcome[0].outcome == "not_applied"


def test_level_all_waits_for_durable_commit_on_every_voter(lab: Lab) -> None:
    leader = lab.elect()
    lagging = followers(lab, leader)[1]
    leader.propose(b"x")
    lab.settle(lagging.name)
    index = leader.journal.commit_index

    outcome: list[object] = []
    leader.member.when_all_have(index, outcome.append)
    leader.run()
    lab.advance(0.1, lagging.name)
    assert outcome == []
    assert leader.member.behind(index) == [lagging.name]

    lab.advance(0.2)
    assert outcome == [None]
    assert all(node.journal.durable_commit >= index for node in lab.nodes.values())


def test_a_single_voter_answers_only_after_its_own_fsync() -> None:
    lab = Lab("n1")
    node = lab.elect()
    durable_index = node.journal.durable_index
    outcome = node.propose(b"x")
    assert outcome == [b"x"]
    assert node.journal.durable_index == durable_index + 1

    node.disk.failing["sync"] = errno.EIO
    outcome = node.propose(b"y")
    assert len(outcome) == 1
    assert isinstance(outcome[0], DeadlineExceeded)
    assert node.log == [b"x"]


def test_a_restarted_member_remembers_its_term_its_vote_and_its_log(lab: Lab) -> None:
    leader = lab.elect()
    leader.propose(b"x")
    lab.settle()
    term = leader.member.term

    restarted = LabNode(lab, leader.name, leader.disk)
    assert (restarted.member.term, restarted.journal.voted_for) == (term, leader.name)
    assert restarted.journal.entries == leader.journal.entries


def test_leadership_transfer_is_prompt_and_keeps_proposals(lab: Lab) -> None:
    leader = lab.elect()
    proposed = leader.propose(b"x")

    transfer_outcome: list[object] = []
    leader.member.transfer(None, transfer_outcome.append)
    queued = leader.propose(b"y")
    lab.advance(0.05)

    assert transfer_outcome == [None]
    assert proposed == [b"x"]
    (new_leader,) = lab.leaders()
    assert new_leader is not leader
    assert queued == [], "what was not proposed is left to the layer above, which sends it to the new leader"


def test_transfer_to_silent_node_aborts_and_proposals_resume(lab: Lab) -> None:
    leader = lab.elect()
    silent = followers(lab, leader)[0]
    leader.propose(b"x")

    transfer_outcome: list[object] = []
    leader.member.transfer(silent.name, transfer_outcome.append)
    queued = leader.propose(b"y")
    lab.advance(1.0, silent.name)

    assert len(transfer_outcome) == 1
    assert transfer_outcome[0] is not None
    assert lab.leaders() == [leader]
    assert queued == [b"y"]


def test_reply_to_stale_append_is_not_a_rejection(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    leader.propose(b"x")
    lab.settle()

    stale = plain_append(leader.member.term - 1, seq=7, prev_index=1, prev_term=0, commit_index=1, entries=[])
    follower.member.peer_message(leader.name, stale)
    follower.run()
    reply = lab.wires[follower.name, leader.name].popleft()
    assert isinstance(reply, wire.AppendReply)
    assert reply.term == leader.member.term

    dropped = leader.member.dropped_total
    leader.member.peer_message(follower.name, reply)
    leader.run()
    assert leader.member.dropped_total == dropped + 1
    assert not lab.wires[leader.name, follower.name], "nothing is sent again"


@pytest.mark.parametrize("terms", [(1, 2), (1, 0), (0,)], ids=["above the leader's", "falling", "below the log's"])
def test_append_with_impossible_terms_is_dropped(lab: Lab, terms: tuple[int, ...]) -> None:
    leader = lab.elect()
    leader.propose(b"x")
    lab.settle()
    follower = followers(lab, leader)[0]
    entries_before = list(follower.journal.entries)
    _, index, term = entries_before[-1]
    assert term == 1

    entries = [(entry_term, b"\x00y") for entry_term in terms]
    append = plain_append(term, seq=99, prev_index=index, prev_term=term, commit_index=1, entries=entries)
    follower.member.peer_message(leader.name, append)
    follower.run()

    assert follower.error is None
    assert follower.journal.entries == entries_before


def test_a_chunk_beyond_the_size_of_its_snapshot_is_dropped(lab: Lab) -> None:
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    chunk = wire.SnapshotChunk(leader.member.term, seq=1, index=50, index_term=1, offset=0, size=10, data=bytes(20))
    dropped = follower.member.dropped_total

    follower.member.peer_message(leader.name, chunk)
    follower.run()
    assert follower.error is None
    assert follower.member.dropped_total == dropped + 1


def test_snapshot_replaced_during_lookup_sends_the_newer_one(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Local snapshots finish in another thread, so one can appear at any point of the leader's step."""
    leader = lab.elect()
    leadership = leader.member.leadership
    store = leader.snapshots
    assert leadership is not None

    def save(index: int) -> None:
        writer = store.writer(index, term=1, configuration=leader.journal.configuration)
        writer.add(b"frame")
        writer.commit()

    save(index=10)
    latest = store.latest

    def latest_then_replace() -> SnapshotInfo | None:
        info = latest()
        monkeypatch.setattr(store, "latest", latest)
        save(index=20)
        return info

    monkeypatch.setattr(store, "latest", latest_then_replace)
    progress = Progress()
    leadership.snapshot_sender._begin("n2", progress)

    assert progress.snapshot is not None
    assert progress.snapshot.info.index == 20
    assert progress.snapshot.next_chunk() is not None
    progress.drop_snapshot()


def test_compaction_keeps_unapplied_entries() -> None:
    """A received snapshot may have replaced the local snapshot file, but not yet be loaded into the state machine."""
    lab = Lab("n1", "n2", "n3", segment_bytes=32 << 10)
    leader = lab.elect()
    follower = followers(lab, leader)[0]
    lab.settle()

    _, committed, term = follower.journal.entries[-1]
    for index in range(committed, committed + 20):
        entries = [(term, b"\x00" + bytes(5_000))]
        append = plain_append(
            term, seq=100 + index, prev_index=index, prev_term=term, commit_index=committed, entries=entries
        )
        follower.member.peer_message(leader.name, append)
        follower.run()
    applied = follower.member.applied_index
    last = follower.journal.last_index
    assert (applied, last) == (committed, committed + 20)

    follower.member._context.settings = follower.member._context.settings._replace(log_keep_bytes=0)
    follower.member.compact(SnapshotInfo(last, term=1, size=1, path="", configuration=follower.journal.configuration))
    for _ in range(10):
        follower.journal.sync()
    assert follower.journal.entries[0].index <= applied


@pytest.mark.parametrize("late_reply", [False, True], ids=["no late reply", "late reply"])
def test_member_with_rolled_back_disk_gets_its_entries_again(lab: Lab, late_reply: bool) -> None:
    leader = lab.elect()
    follower, third = followers(lab, leader)
    leader.propose(b"before")
    lab.advance(0.2)
    image = copy.deepcopy(follower.disk)

    for number in range(20):
        leader.propose(b"%d" % number)
    lab.advance(0.2)
    last = leader.journal.last_index
    assert follower.journal.durable_index == last

    # The same leader in the same term still has this member's old match index.
    restored = LabNode(lab, follower.name, image)
    lab.nodes[follower.name] = restored
    assert restored.journal.durable_index < last
    restored.member.start(restored)
    for node in (leader, third):
        restored.member.peer_connected(Peer(node.name, identity="", incarnation=1, http=""))
        node.member.peer_connected(Peer(restored.name, identity="", incarnation=1, http=""))
    if late_reply:  # from the member's previous process
        reply = wire.AppendReply(
            leader.member.term, seq=1, success=True, index=last, hint_term=0, applied=last, commit_durable=last
        )
        leader.member.peer_message(restored.name, reply)

    # Use a fixed number of rounds: a leader that insisted on that index would never settle.
    for _ in range(20):
        lab.now += 0.01
        leader.run()
        lab.deliver((leader.name, restored.name), (restored.name, leader.name))
    assert restored.journal.durable_index == last
    assert lab.leaders() == [leader]

    outcome = leader.propose(b"after")
    lab.advance(0.2, third.name)
    assert restored.journal.durable_index == leader.journal.last_index
    assert restored.log == leader.log
    assert outcome == [b"after"]


def test_calls_of_every_kind_go_to_the_host(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = lab.elect()
    received: list[object] = []
    monkeypatch.setattr(leader, "call", lambda _peer, message: received.append(message))

    calls = [
        wire.Call(id=1, method="write", body=[]),
        wire.TracedCall(id=2, method="write", body=[], request_id="request", traceparent=""),
        wire.Return(id=1, body=[], error=None),
    ]
    for message in calls:
        leader.member.peer_message(followers(lab, leader)[0].name, message)
    assert received == calls


@pytest.mark.parametrize("rival_log_term", [0, 9], ids=["vote refused", "vote granted"])
def test_won_pre_vote_is_void_once_a_rival_has_begun_that_term(lab: Lab, rival_log_term: int) -> None:
    node, rival = followers(lab, lab.elect())
    lab.advance(0.6, *lab.names)
    term = node.member.term + 1

    node.member.peer_message(rival.name, wire.VoteReply(term, granted=True, pre=True), more=True)
    request = wire.VoteRequest(term, last_index=9, last_term=rival_log_term, pre=False, transfer=False)
    node.member.peer_message(rival.name, request)
    lab.advance(2.0, *lab.names)
    assert node.member.term == term


def test_repeated_vote_request_is_granted_again(lab: Lab) -> None:
    node, candidate = followers(lab, lab.elect())
    term = node.member.term + 1

    for _ in range(2):
        request = wire.VoteRequest(term, last_index=9, last_term=term - 1, pre=False, transfer=True)
        node.member.peer_message(candidate.name, request)
        node.run()
    assert list(lab.wires[node.name, candidate.name]) == [wire.VoteReply(term, granted=True, pre=False)] * 2
