"""The checker of one client's order finds each kind of overtaking, and knows the exceptions to the promise."""

import pytest

from kvcluster.faults import cut_pairs
from kvjepsen.checking import order
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import ABSENT, ANY_NODE, UNMET, FaultEvent, Observation
from tests.support.harness.histories import history, op


def verdict(second, *faults, **first):
    """The verdict on a write at level ONE with the fields `first`, followed by `second`, after `faults` of n1."""
    recorded = history(op("write", 1, (10, 11), level="one", **first), second)
    recorded.faults = [FaultEvent(i, i, name, "n1", None) for i, name in enumerate(faults)]
    return order.check(recorded).verdict


def at_quorum(f, value=None, ended=13, **fields):
    return op(f, value, (12, ended), level="quorum", **fields)


@pytest.mark.parametrize(
    ("in_order", "overtaking"),
    [
        pytest.param(at_quorum("read", 1), at_quorum("read"), id="read"),
        pytest.param(at_quorum("delete"), at_quorum("delete", fail=ABSENT), id="delete"),
        pytest.param(at_quorum("cas", [None, 2], fail=UNMET), at_quorum("cas", [None, 2]), id="cas"),
    ],
)
def test_request_must_see_the_write_at_level_one(in_order, overtaking):
    assert (verdict(in_order), verdict(overtaking)) == (Verdict.VALID, Verdict.INVALID)


def test_only_a_slow_request_of_a_moving_client_may_have_given_up():
    assert verdict(at_quorum("read", ended=500, node=ANY_NODE), "kill", node="n1") is Verdict.UNKNOWN
    assert verdict(at_quorum("read", ended=500, node="n1"), "kill", node="n1") is Verdict.INVALID
    assert verdict(at_quorum("read", node=ANY_NODE), "kill", node="n1") is Verdict.INVALID


@pytest.mark.parametrize(
    ("faults_of_n1", "holder", "began_ms", "expected"),
    [
        ([], "n1", 12, Verdict.INVALID),
        (["clock-set"], "n1", 12, Verdict.INVALID),
        (["kill"], "n2", 12, Verdict.INVALID),
        (["kill"], ANY_NODE, 12, Verdict.UNKNOWN),
        (["kill", "kill ends"], "n1", 2_000, Verdict.UNKNOWN),
        (["kill", "kill ends"], "n1", 4_000, Verdict.INVALID),
        (["kill", "kill ends", "kill"], "n1", 4_000, Verdict.UNKNOWN),
    ],
    ids=str,
)
def test_giving_up_needs_a_recent_fault_of_the_holder(faults_of_n1, holder, began_ms, expected):
    slow_read = op("read", None, (began_ms, began_ms + 500), level="quorum", node=ANY_NODE)
    assert verdict(slow_read, *faults_of_n1, node=holder) is expected


def test_full_disks_are_an_exception_while_they_last():
    assert verdict(at_quorum("read"), "disk-full") is Verdict.UNKNOWN
    assert verdict(at_quorum("read"), "disk-full", "disk-full ends") is Verdict.INVALID


def test_only_a_wrong_clock_excuses_a_superseded_write():
    assert verdict(at_quorum("read"), "clock-set", fail="superseded") is Verdict.UNKNOWN
    assert verdict(at_quorum("read"), "kill", fail="superseded") is Verdict.INVALID


def verdict_of_three(fault, leaders, *operations):
    """`leaders` has the leader of each term, or None if it was not observed. The first one precedes `fault`."""
    recorded = history(*operations)
    recorded.faults = [fault]
    recorded.observations = [
        Observation(2 * term, 2 * term, name, {"term": term, "role": "leader" if name == leader else "follower"})
        for term, leader in enumerate(leaders, 1)
        for name in ("n1", "n2", "n3")
    ]
    return order.check(recorded).verdict


@pytest.mark.parametrize(
    ("groups", "leaders", "is_excused"),
    [
        ("n1|n2 n3", ["n2"], True),
        ("n1|n2 n3", ["n1"], True),
        ("n1 n2|n3", ["n3"], True),
        ("n1 n2|n3", ["n2"], False),
        ("n1 n2|n3", ["n1"], False),
        ("n1|n3", ["n2"], False),
        ("n1|n3", ["n2", "n3"], True),
        ("n1|n3", ["n2", None], True),
        ("n2|n3", ["n2", None], False),
    ],
    ids=str,
)
def test_partition_must_cut_the_holder_off_from_a_leader_or_the_majority(groups, leaders, is_excused):
    links = cut_pairs([group.split() for group in groups.split("|")])
    partition = FaultEvent(3, 3, "bridge", "n1", {"cut_links": links})
    write = op("write", 1, (10, 11), level="one", node="n1")

    found = verdict_of_three(partition, leaders, write, at_quorum("read", ended=500, node=ANY_NODE))
    assert found is (Verdict.UNKNOWN if is_excused else Verdict.INVALID)


@pytest.mark.parametrize(("full", "expected"), [("n1", Verdict.INVALID), ("n1,n2", Verdict.UNKNOWN)])
def test_full_disks_must_leave_no_majority(full, expected):
    write = op("write", 1, (10, 11), level="one")
    assert verdict_of_three(FaultEvent(3, 3, "disk-full", full, None), ["n1"], write, at_quorum("read")) is expected


def test_fault_of_a_node_that_has_handed_off_is_no_excuse():
    handed_off = op("write", 0, (5, 6), level="one", node="n1"), op("read", 0, (7, 8), level="quorum")
    missed = op("write", 1, (10, 11), level="one", node="n2"), at_quorum("read", 0, ended=500, node=ANY_NODE)
    assert verdict_of_three(FaultEvent(9, 9, "kill", "n1", None), ["n3"], *handed_off, *missed) is Verdict.INVALID
