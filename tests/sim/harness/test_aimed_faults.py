"""Aimed faults hit their node in the moment of a transition."""

from pathlib import Path

import pytest

import kvstore
from kvjepsen.simulator.faults import own_entries
from kvjepsen.simulator.faults.aimed import _ENTRY_CHANCES
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import LEADER, SOURCE, START, AimedFault, PlannedFault, Schedule
from kvjepsen.simulator.running.run import Run
from kvjepsen.simulator.running.shrink import shrink
from kvstore.model.features import LEVEL
from kvstore.testing.cluster import silence_logs
from tests.support.harness.plans import fault, lead, plan, put

PLAN = Schedule(seed=1, tight=False, nodes=("n1", "n2", "n3"), spares=(), faults=(), clients=())


def execute(*aimed, faults=()):
    silence_logs()
    trace = []
    run = Run(PLAN._replace(faults=faults, aimed=aimed), trace.append)
    assert run.execute().problem is None
    return run, [line.strip() for line in trace]


def test_one_aimed_fault_causes_the_transition_of_the_next():
    run, _ = execute(
        AimedFault(0.0, 3.0, "members", "isolate", LEADER, lasts_s=1.2),
        AimedFault(0.0, 3.0, "log_truncated", "crash", SOURCE, lasts_s=0.1, amount=1),
    )
    first_leader = run.cluster.invariants.leader_of(1)

    assert [(each.kind, *each.nodes) for each in run.faults.injected] == [
        ("isolate", first_leader),
        ("crash", first_leader),
    ]
    assert run.cluster.starts[first_leader] == 2


def test_crash_interrupts_a_start():
    crash = AimedFault(0.0, 2.0, START, "crash", SOURCE, lasts_s=0.1, amount=5)
    run, trace = execute(crash, faults=(PlannedFault(1.0, 1.5, "kill", ("n2",)),))

    assert "1.500000 n2 loses power" in trace
    assert run.cluster.starts["n2"] == 3


def test_aimed_fault_stays_within_its_window():
    run, _ = execute(
        AimedFault(0.0, 1.0, "leads", "pause", SOURCE, lasts_s=9.0),
        AimedFault(2.5, 3.0, "leads", "kill", SOURCE, lasts_s=0.1),
    )
    assert [(each.kind, each.until_s) for each in run.faults.injected] == [("pause", 1.0)]


def test_plans_aim_only_at_events_that_nodes_record():
    root = Path(kvstore.__file__).parent
    source = "".join(
        path.read_text(encoding="utf-8") for part in ("raft", "node") for path in (root / part).glob("*.py")
    )
    events = {each.event for seed in range(20) for each in make_schedule(seed, operations=1).aimed}

    assert events >= {"leads", "members", "snapshot_received", "log_truncated"}
    assert {event for event in events if f'("{event}", ' not in source} - {*_ENTRY_CHANCES} == {START}


@pytest.mark.parametrize(
    ("entry", "steps"),
    {
        own_entries.LEASE_EXPIRY: [put(1.2, "n1", ttl_s=1.0), fault(0.0, 4.0, "hold", "n3", amount=LEVEL - 1)],
        own_entries.KEY_EXPIRY: [put(1.2, "n1", "one", ttl_s=1.0)],
        own_entries.HANDOFF: [put(1.2, "n2", "one")],
        own_entries.PREFLIGHT: [lead(1.5, "n2")],
        own_entries.MEMBER_CHANGE: [fault(1.2, 2.0, "remove", "n3")],
        own_entries.LEVEL_RISE: [fault(0.0, 1.5, "hold", "n3", amount=LEVEL - 1)],
    }.items(),
)
def test_fault_races_with_an_entry_of_the_leader(entry, steps):
    silence_logs()
    uncommitted = []

    def trace(line):
        if f"aimed at {entry}" in line:
            journal = run.cluster.monitors[run.cluster.leader()].journal
            uncommitted.append(journal.last_index - run.cluster.invariants.commit_index)

    run = Run(plan(*steps, aimed=(AimedFault(1.1, 5.0, entry, "kill", SOURCE, lasts_s=0.1),)), trace)
    assert run.execute().problem is None
    assert [count > 0 for count in uncommitted] == [True]


def test_shrinking_drops_aimed_faults():
    aimed = tuple(AimedFault(0.0, 1.0, "leads", kind, SOURCE, lasts_s=0.1) for kind in ("kill", "pause", "power"))
    shorter = shrink(PLAN._replace(aimed=aimed), lambda plan: "fails" if aimed[1] in plan.aimed else None)
    assert shorter.aimed == (aimed[1],)
