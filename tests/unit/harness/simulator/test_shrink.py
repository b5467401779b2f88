"""Shrinking a failing plan has a time limit."""

from types import SimpleNamespace

from kvjepsen.simulator.planning.plan import PlannedFault, Schedule
from kvjepsen.simulator.running.shrink import shrink


def test_shrinking_ends_at_its_time_limit_with_the_best_plan_so_far(monkeypatch):
    faults = tuple(PlannedFault(second, second + 1, "kill", ("n1",)) for second in range(16))
    runs = []
    monkeypatch.setattr("kvjepsen.simulator.running.shrink.time", SimpleNamespace(monotonic=lambda: 25.0 * len(runs)))

    def run_plan(plan):
        runs.append(plan)
        return "it fails" if faults[-1] in plan.faults else None

    shorter = shrink(Schedule(seed=1, tight=False, nodes=("n1",), spares=(), faults=faults, clients=()), run_plan)

    assert len(runs) == 3
    assert shorter.faults == faults[8:]
