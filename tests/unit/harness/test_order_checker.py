"""The checker of one client's order finds each kind of overtaking, and knows the exceptions to the promise."""

import pytest

from kvjepsen.checking import order
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import ABSENT, UNMET, Fault
from tests.support.harness.histories import history, op


def verdict(second, *faults, **first):
    recorded = history(op("write", 1, (10, 11), level="one", **first), second)
    recorded.faults = [Fault(i, i, name, "n1", None) for i, name in enumerate(faults)]
    return order.check(recorded).verdict


def at_quorum(f, value=None, ended=13, **fields):
    return op(f, value, (12, ended), level="quorum", **fields)


@pytest.mark.parametrize(
    ("in_order", "overtaking"),
    [
        (at_quorum("read", 1), at_quorum("read")),
        (at_quorum("delete"), at_quorum("delete", fail=ABSENT)),
        (at_quorum("cas", [None, 2], fail=UNMET), at_quorum("cas", [None, 2])),
    ],
)
def test_request_must_see_the_write_at_level_one(in_order, overtaking):
    assert (verdict(in_order), verdict(overtaking)) == (Verdict.VALID, Verdict.INVALID)


def test_only_a_slow_request_of_a_moving_client_may_have_given_up():
    assert verdict(at_quorum("read", ended=500, node=order.ANY_NODE)) is Verdict.UNKNOWN
    assert verdict(at_quorum("read", ended=500, node="n1")) is Verdict.INVALID
    assert verdict(at_quorum("read", node=order.ANY_NODE)) is Verdict.INVALID


def test_full_disks_are_an_exception_while_they_last():
    assert verdict(at_quorum("read"), "disk-full") is Verdict.UNKNOWN
    assert verdict(at_quorum("read"), "disk-full", "disk-full ends") is Verdict.INVALID


def test_only_a_wrong_clock_excuses_a_superseded_write():
    assert verdict(at_quorum("read"), "clock-set", fail="superseded") is Verdict.UNKNOWN
    assert verdict(at_quorum("read"), "kill", fail="superseded") is Verdict.INVALID
