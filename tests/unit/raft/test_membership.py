"""Membership changes: the rules M1 to M5, alone and in a running cluster."""

import pytest

from kvstore.model.membership import Configuration, Member
from kvstore.raft import membership
from kvstore.storage.entry import LogEntry
from tests.support.store.lab import Lab, LabNode


def members(*voters: str, learners: tuple[str, ...] = ()) -> tuple[Member, ...]:
    listed = [Member(name, peer="", http="", voter=True, identity="") for name in voters]
    listed += [Member(name, peer="", http="", voter=False, identity="") for name in learners]
    return tuple(sorted(listed))


def entry(index: int, configuration: Configuration) -> LogEntry:
    return LogEntry(membership.encode_configuration(configuration), index, term=1)


THREE_VOTERS = Configuration(index=1, members=members("a", "b", "c"))


def test_configuration_round_trips_through_the_log() -> None:
    assert membership.decode_configuration(membership.encode_configuration(THREE_VOTERS)) == THREE_VOTERS


@pytest.mark.parametrize(
    "junk",
    [b"\x04", b"\x04\xc1", b"\x04\x01", b"\x04\x92\x01\x91\x91\x01", b"\x04\x92\xff\x90"],
    ids=["empty", "not msgpack", "not a list", "malformed member", "negative index"],
)
def test_malformed_entry_is_not_a_configuration(junk: bytes) -> None:
    with pytest.raises(ValueError, match="not a configuration"):
        membership.decode_configuration(junk)


def test_last_configuration_in_the_log_is_effective() -> None:
    four = Configuration(index=3, members=members("a", "b", "c", "d"))
    log = [
        LogEntry(b"\x01", index=1, term=0),
        LogEntry(b"\x00x", index=2, term=1),
        entry(index=3, configuration=four),
        LogEntry(b"\x00y", index=4, term=1),
    ]

    assert membership.latest_configuration(log, THREE_VOTERS) == four
    assert membership.latest_configuration(log, THREE_VOTERS, up_to=2) == THREE_VOTERS
    assert membership.latest_configuration(log[:2], THREE_VOTERS) == THREE_VOTERS


def test_one_voter_changes_at_a_time_after_previous_commit() -> None:
    def objection(new: tuple[Member, ...], commit: int = 1, own_term_committed: bool = True) -> str | None:
        found = membership.find_objection(THREE_VOTERS, new, commit_index=commit, own_term_committed=own_term_committed)
        return None if found is None else found.text

    assert objection(members("a", "b", "c", "d")) is None
    assert objection(members("a", "b")) is None
    assert objection(members("a", "b", "c", learners=("d", "e"))) is None
    assert "only one voter" in str(objection(members("a", "b", "c", "d", "e")))
    assert "only one voter" in str(objection(members("a", "b", "d")))
    assert "one at a time" in str(objection(members("a", "b"), commit=0))
    assert "own term" in str(objection(members("a", "b"), own_term_committed=False))
    assert "at least one voter" in str(objection(members()))


def test_member_identity_is_bound_only_once() -> None:
    bound = membership.with_identities(THREE_VOTERS, {"a": "1", "b": "2"})
    assert [member.identity for member in bound] == ["1", "2", ""]
    assert membership.with_identities(Configuration(index=2, members=bound), {"a": "9", "c": "3"})[0].identity == "1"


def with_learner(node: LabNode, name: str) -> tuple[Member, ...]:
    """The members that `node` knows, and the new learner `name`."""
    return membership.with_learner(node.member.configuration, name, peer="")


def change(node: LabNode, new: tuple[Member, ...]) -> list[object]:
    """Propose the members `new`. The list gets the objection or the error, or None once they are committed."""
    outcome: list[object] = []
    objection = node.member.change(new, lambda _result, _index, error: outcome.append(error))
    if objection is not None:
        outcome.append(objection.text)
    node.run()
    return outcome


def test_lag_of_a_new_member_is_measured_from_its_addition(lab: Lab) -> None:
    leader = lab.elect()
    leader.propose(b"before")
    lab.settle()
    lab.now += 0.02  # time passes without a step

    change(leader, with_learner(leader, "n4"))
    assert leader.member.leadership is not None
    assert leader.member.leadership.contact.seconds_since_reply("n4") == 0.0
    assert not leader.member.is_responsive("n4"), "it has not answered anything"


def test_a_learner_gets_the_log_counts_in_no_quorum_and_never_campaigns(lab: Lab) -> None:
    leader = lab.elect()
    leader.propose(b"before")
    lab.settle()

    learner = lab.join("n4")
    assert change(leader, with_learner(leader, "n4")) == []
    lab.advance(0.3)
    assert learner.log == [b"before"]
    assert [node.member.configuration for node in lab.nodes.values()] == [leader.member.configuration] * 4

    voters = [node.name for node in lab.nodes.values() if node is not learner]
    followers = [name for name in voters if name != leader.name]
    outcome = leader.propose(b"alone with the learner")
    lab.advance(0.2, *followers)
    assert outcome == []

    lab.advance(5.0, *voters, step=0.05)
    assert learner.member.term == leader.member.term or not learner.member.leads
    assert not learner.member.leads


def test_a_promoted_member_makes_the_majority_larger_at_once(lab: Lab) -> None:
    leader = lab.elect()
    lab.join("n4")
    change(leader, with_learner(leader, "n4"))
    lab.advance(0.3)
    change(leader, membership.with_promoted_learner(leader.member.configuration, "n4"))
    lab.advance(0.3)
    assert leader.member.configuration.voters == ("n1", "n2", "n3", "n4")

    cut_off = [name for name in ("n1", "n2", "n3") if name != leader.name]
    outcome = leader.propose(b"two of four")
    lab.advance(0.2, *cut_off)
    assert outcome == [], "two of four are no majority"

    lab.advance(1.5)
    assert outcome != []


def test_members_that_connected_before_they_were_added_elect_a_leader() -> None:
    lab = Lab("n1")
    founder = lab.elect()
    joined = [lab.join("n2"), lab.join("n3")]
    for node in joined:
        change(founder, with_learner(founder, node.name))
        lab.advance(0.3)
        change(founder, membership.with_identities(founder.member.configuration, {node.name: f"id-{node.name}"}))
        lab.advance(0.3)
        change(founder, membership.with_promoted_learner(founder.member.configuration, node.name))
        lab.advance(0.3)
    assert founder.member.configuration.voters == ("n1", "n2", "n3")

    for node in joined:
        node.member.peer_disconnected(founder.name)
    lab.advance(3.0, founder.name)
    assert any(node.member.leads for node in joined)


def test_a_second_change_waits_for_the_first(lab: Lab) -> None:
    leader = lab.elect()
    assert change(leader, with_learner(leader, "n4")) == []
    refused = change(leader, with_learner(leader, "n5"))
    assert "one at a time" in str(refused[0])


def test_truncated_configuration_is_rolled_back(lab: Lab) -> None:
    old_leader = lab.elect()
    original = old_leader.member.configuration
    change(old_leader, with_learner(old_leader, "n4"))
    assert old_leader.member.configuration.names == ("n1", "n2", "n3", "n4")

    lab.advance(1.5, old_leader.name)
    (new_leader,) = lab.leaders()
    new_leader.propose(b"kept")
    lab.advance(0.5)
    assert old_leader.member.configuration == original
    assert all(node.member.configuration == original for node in lab.nodes.values())

    restarted = LabNode(lab, old_leader.name, old_leader.disk)
    assert restarted.member.configuration == original


def test_removed_member_neither_counts_nor_disrupts(lab: Lab) -> None:
    leader = lab.elect()
    removed = next(node for node in lab.nodes.values() if node is not leader)
    outcome = change(leader, membership.without_member(leader.member.configuration, removed.name))
    lab.advance(0.3)
    assert outcome == [None]

    term = leader.member.term
    lab.advance(3.0, step=0.05)
    assert leader.member.leads
    assert leader.member.term == term, "a removed member must not disturb those who are left"

    other = next(node for node in lab.nodes.values() if node not in (leader, removed))
    written = leader.propose(b"two of two")
    lab.advance(0.2, other.name)
    assert written == []
