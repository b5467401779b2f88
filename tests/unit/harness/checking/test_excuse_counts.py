"""The checkers count an excuse when it hides a violation, and only then."""

import pytest

from kvjepsen.checking import jobs, leases, order, stability
from kvjepsen.checking.excuses import counting_excuses
from kvjepsen.checking.redis import history as redis_history
from kvjepsen.records import FaultEvent, Observation
from tests.support.harness.histories import history, op


def excuses_of(check, recorded):
    used = {}
    with counting_excuses(used):
        assert not check(recorded).findings
    return used


def under(fault, *operations):
    recorded = history(*operations)
    recorded.faults.append(FaultEvent(i=0, t_ns=0, f=fault, node="n1", value=None))
    return recorded


@pytest.mark.parametrize(("shown", "used"), [(1, {}), (None, {"full_disks": 1})], ids=["in order", "overtaken"])
def test_overtaken_write(shown, used):
    recorded = under("disk-full", op("write", 1, (1, 2), level="one"), op("read", shown, (3, 4), level="quorum"))
    assert excuses_of(order.check, recorded) == used


def test_repeated_job():
    recorded = under("kill", op("enqueue", 1, (1, 2)), op("take", None, (3, 4)), op("take", None, (5, 6)))
    for take in recorded.operations[1:]:
        take.shown = 1
    assert excuses_of(jobs.check, recorded) == {"popped_twice": 1}


@pytest.mark.parametrize(("check", "name"), [(leases.check, "extended_lease"), (leases.check_deadlines, "no_commits")])
def test_late_expiry_in_an_outage(check, name):
    attach = op("attach", 10**9, (1, 2))
    assert excuses_of(check, history(attach, op("read", 1, (500, 501)))) == {}
    assert excuses_of(check, history(attach, op("read", 1, (20_000, 20_001)))) == {name: 1}


def test_fault_excuses_a_lost_lease_but_not_excess_memory():
    recorded = under("kill")
    recorded.faults.append(FaultEvent(1, 1, stability.OVERLOAD, "n1", {"detail": "a large range"}))
    recorded.observations.append(Observation(2, 2, "n1", {stability.LOST_LEASE: True}))
    assert excuses_of(stability.check, recorded) == {"fault_under_load": 1}

    recorded.observations.append(Observation(3, 3, "n1", {stability.EXCESS_MEMORY: 9_000}))
    assert [finding.kind for finding in stability.check(recorded).findings] == ["memory"]


@pytest.mark.parametrize(("value", "used"), [("new", {}), ("old", {"unchanged_key": 1})], ids=["changed", "unchanged"])
def test_aborted_exec(value, used):
    replies = {"HSET h f old g 1": 2, "WATCH h": "OK", f"HSET h f {value}": 0, "MULTI": "OK", "EXEC": None}
    exchanges = [
        redis_history.Exchange(0, tuple(command.split()), reply, 2 * at, 2 * at + 1)
        for at, (command, reply) in enumerate(replies.items())
    ]

    assert excuses_of(redis_history.check, exchanges) == used
