"""Plans for the simulator that a test writes down. Their seed decides only timing, and what random workloads send."""

from kvjepsen.simulator.planning.plan import GET, PUT, Operation, PlannedFault, Schedule
from kvjepsen.simulator.running.campaigns import deferred_gc
from kvjepsen.simulator.running.run import run

THREE = ("n1", "n2", "n3")
FIVE = (*THREE, "n4", "n5")


def plan(*steps, nodes=THREE, **fields):
    """A plan in which n1 leads from 1 s on. A step is a fault, a request, or a list of one client's requests."""
    faults = [step for step in steps if isinstance(step, PlannedFault)]
    clients = [tuple(step) if isinstance(step, list) else (step,) for step in steps if step not in faults]
    base = Schedule(
        seed=0, tight=False, nodes=nodes, spares=(), faults=(lead(0.5, "n1"), *faults), clients=tuple(clients)
    )
    return base._replace(**fields)


def fault(at_s, until_s, kind, *nodes, amount=0):
    return PlannedFault(at_s, until_s, kind, nodes, amount)


def lead(at_s, node):
    """The leadership moves to `node`."""
    return fault(at_s, at_s + 0.5, "transfer", node, node)


def request(kind, after_s, node, level="quorum", **fields):
    """A request `after_s` after the start, or after its client's previous one."""
    return Operation(after_s, kind, "k1", node, level, condition=None, size=20, timeout_s=2.0)._replace(**fields)


def put(*arguments, **fields):
    return request(PUT, *arguments, **fields)


def get(*arguments, **fields):
    return request(GET, *arguments, **fields)


def problem_of(schedule, mutant=None):
    """What a run of `schedule` reports; empty if it passes."""
    with deferred_gc():
        return run(schedule, mutant).problem or ""


def first_problem(schedule, mutant=None):
    """Like `problem_of`, but a plan with a random workload gets more seeds: some draw no request that shows a bug."""
    is_random = schedule.redis or schedule.events or schedule.expiry or schedule.order
    problems = (problem_of(schedule._replace(seed=seed), mutant) for seed in range(30 if is_random else 1))
    return next(filter(None, problems), "")
