"""Shrinking: shortens a failing plan while it keeps failing in the same way.

Removing a part may change everything after it, so this is a heuristic search. It drops ever smaller pieces of the
fault list, then whole clients, then pieces of each client's operations, and keeps a candidate if it violates the same
rule.
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from kvjepsen.simulator.planning.plan import AimedFault, Operation, PlannedFault, Schedule

SHRINK_S_MAX: Final = 60.0

# Runs a plan and returns its `Result.problem`, or None if it passes.
PlanRunner = Callable[[Schedule], str | None]


def problem_kind(problem: str | None) -> str | None:
    """Return the first words of a violation's message. They identify the kind of violation, without its details."""
    return None if problem is None else " ".join(problem.split()[:3])


def shrink(
    schedule: Schedule, run_plan: PlanRunner, runs_max: int = 200, seconds_max: float = SHRINK_S_MAX
) -> Schedule:
    """The smallest plan found in `runs_max` runs that fails in the same way as `schedule`.

    No run begins after `seconds_max` of real time.
    """
    deadline_s = time.monotonic() + seconds_max
    original_kind = problem_kind(run_plan(schedule))
    if original_kind is None:
        return schedule

    runs_left = runs_max

    def fails(candidate: Schedule) -> bool:
        nonlocal runs_left
        runs_left -= 1
        return runs_left >= 0 and time.monotonic() < deadline_s and problem_kind(run_plan(candidate)) == original_kind

    previous = None
    while previous != schedule and runs_left > 0:
        previous = schedule
        schedule = _shrink_redis_workloads(_shrink_faults(schedule, fails), fails)
        schedule = _shrink_aimed_faults(schedule, fails)
        for position in range(len(schedule.clients)):
            schedule = _shrink_operations(schedule, position, fails)
    return schedule


def _shrink_faults(plan: Schedule, fails: Callable[[Schedule], bool]) -> Schedule:
    def with_faults(subset: Sequence[PlannedFault]) -> Schedule:
        return plan._replace(faults=tuple(subset))

    return with_faults(_delta_debug(plan.faults, lambda subset: fails(with_faults(subset))))


def _shrink_aimed_faults(plan: Schedule, fails: Callable[[Schedule], bool]) -> Schedule:
    def with_aimed(subset: Sequence[AimedFault]) -> Schedule:
        return plan._replace(aimed=tuple(subset))

    return with_aimed(_delta_debug(plan.aimed, lambda subset: fails(with_aimed(subset))))


def _shrink_redis_workloads(plan: Schedule, fails: Callable[[Schedule], bool]) -> Schedule:
    def with_workloads(subset: Sequence[str]) -> Schedule:
        return plan._replace(redis=tuple(subset))

    return with_workloads(_delta_debug(plan.redis, lambda subset: fails(with_workloads(subset))))


def _shrink_operations(plan: Schedule, position: int, fails: Callable[[Schedule], bool]) -> Schedule:
    def with_operations(subset: Sequence[Operation]) -> Schedule:
        clients = list(plan.clients)
        clients[position] = tuple(subset)
        return plan._replace(clients=tuple(clients))

    return with_operations(_delta_debug(plan.clients[position], lambda subset: fails(with_operations(subset))))


def _delta_debug[T](items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Return a small subsequence of `items` for which `fails` is still true, by removing ever smaller pieces."""
    if not items or fails(()):
        return ()

    size = (len(items) + 1) // 2
    while size:
        position = 0
        while position < len(items):
            subset = (*items[:position], *items[position + size :])
            if len(subset) < len(items) and fails(subset):
                items = subset
            else:
                position += size
        size = 0 if size == 1 else (size + 1) // 2
    return items
