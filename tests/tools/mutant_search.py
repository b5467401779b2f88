"""Checks that random plans still find the simulator's mutants: `python -m tests.tools.mutant_search [MUTANT...]`.

tests/sim/harness/test_mutants.py shows that the checks notice each bug. This shows that drawn plans provoke it.
"""

import argparse
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvjepsen.mutants.events import EVENT_MUTANTS
from kvjepsen.mutants.expiry import EXPIRY_MUTANTS
from kvjepsen.mutants.levels import LEVEL_MUTANTS
from kvjepsen.mutants.reads import READ_MUTANTS
from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import DAMAGE, ROTATION, Schedule
from kvjepsen.simulator.running.campaigns import deferred_gc, map_in_processes
from kvjepsen.simulator.running.run import run

BEYOND_RANDOM_SEARCH: Final = {
    "termless-replies",
    "commit-beyond-match",
    "no-pre-vote",
    "delay-is-free",
    "all-at-read-index",
    "downtime-by-leader-alone",  # after a downtime, the leader's clock must be ahead while another voter is absent
}
"""Random plans hardly ever find these. test_directed.py, test_mutants.py and test_all_reads.py catch them."""


class Search(NamedTuple):
    """How to look for a mutant.

    - `problems`: how the message of a run that finds it begins.
    - `may_find`: whether a plan is worth running.
    - `workload`: the field of the plan with the one optional workload that it needs. The others would only cost time.
    """

    problems: str | tuple[str, ...] = ""
    may_find: Callable[[Schedule], object] = lambda plan: plan.clients
    workload: str = ""


def _with_fault(problem: str, kind: str, workload: str = "") -> Search:
    return Search(problem, lambda plan: plan.has_fault(kind), workload)


def _with_gray_faults(problem: str) -> Search:
    return Search(f"Violation: {problem}", lambda plan: plan.has_gray_faults)


def _with_redis(problem: str, workload: str) -> Search:
    return Search(f"Violation: {problem}", lambda plan: workload in plan.redis, "redis")


_SEARCHES: Final = {
    # These must be found by a check, and not by a node that crashes on the mutant itself.
    **dict.fromkeys(LEVEL_MUTANTS, Search(("Violation", "InvariantBroken", "NotRecovered"))),
    **dict.fromkeys(READ_MUTANTS, Search("InvariantBroken: R11", workload="probers")),
    **dict.fromkeys(EVENT_MUTANTS, Search("Violation: the events' checker", lambda plan: plan.events, "events")),
    **dict.fromkeys(EXPIRY_MUTANTS, Search("Violation: expired", lambda plan: plan.expiry, "expiry")),
    **dict.fromkeys(
        ("stamps-ignored", "quorum-overtakes", "other-keys-overtake", "unmarked-delete"),
        Search("Violation: out of order", lambda plan: plan.order, "order"),
    ),
    "counted-votes": Search(may_find=lambda plan: len(plan.founders) > 3),
    "losses-unnoticed": _with_fault("", "old-copy"),
    "refusal-as-result": Search("", lambda plan: plan.has_random_requests, "redis"),
    "unchecked-proposals": Search("NodeFailed", lambda plan: plan.has_random_requests, "redis"),
    "expiry-supersedes": Search("Violation: superseded by", lambda plan: plan.cache, "cache"),
    "other-deletes-supersede": Search("Violation: superseded by", lambda plan: "tombstones_max" in plan.knobs),
    "rotation-ignores-hints": Search("Violation: a restart needs a key", lambda plan: ROTATION in plan.storage),
    "damaged-snapshot-resent": Search("Violation: a damaged snapshot is used", lambda plan: DAMAGE in plan.storage),
    "ready-on-contact": _with_gray_faults("ready without serving"),
    "never-ready-again": _with_gray_faults("not ready without cause"),
    "no-step-down": _with_gray_faults("a healthy majority does not serve"),
    "busy-reports-ignored": _with_fault("Violation: a long turn has deposed", "long-turn"),
    "frozen-reported-busy": _with_fault("Violation: a failed leader is not", "long-turn"),
    "hold-ignored": _with_fault("Violation: the held level has risen", "hold"),
    "downtime-uncounted": _with_fault("Violation: expired late", "blackout", "expiry"),
    "outage-forgotten": _with_fault("Violation: expired late", "outage", "expiry"),
    "member-by-name": Search("InvariantBroken", lambda plan: plan.shape.keeps_log),
    "joiner-founds": Search("InvariantBroken", lambda plan: plan.spares),
    "renewal-supersedes": _with_redis("a write at level one has", "one"),
    "stale-listing": _with_redis("no order of the Redis commands", "linearizable"),
    "closed-consumer-waits": _with_redis("an element went to a client that had left", "departures"),
    "pop-unacknowledged": _with_redis("a job left that no worker received", "jobs"),
    "requeued-without-deadline": _with_redis("a queue lost its time to live", "jobs"),
}


def _search(seeds: range, mutant: str) -> tuple[str, int | None, int]:
    """The mutant, the first of `seeds` that finds it, and the number of runs."""
    search = _SEARCHES.get(mutant, Search())
    unneeded = {"redis", "events", "expiry", "cache", "order", "probers", "guards"} - {search.workload}
    runs = 0
    for plan in filter(search.may_find, map(make_schedule, seeds)):
        if plan.has_random_requests and search.workload != "redis":
            continue  # its knobs suit no other client

        runs += 1
        with deferred_gc():
            problem = run(plan._replace(**{name: Schedule._field_defaults[name] for name in unneeded}), mutant).problem
        if problem is not None and problem.startswith(search.problems):
            return mutant, plan.seed, runs
    return mutant, None, runs


def main() -> int:
    """Returns 1 if a mutant is not found."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mutants", nargs="*", default=[name for name in MUTANTS if name not in BEYOND_RANDOM_SEARCH])
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=3_000, help="how many to try for each mutant")
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    if unknown := set(options.mutants) - set(MUTANTS):
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")

    status = 0
    seeds = range(options.seed, options.seed + options.seeds)
    for mutant, seed, runs in map_in_processes(partial(_search, seeds), options.mutants, options.jobs):
        if seed is None:
            print(f"{mutant}: NOT FOUND in {runs} runs", flush=True)
            status = 1
        else:
            print(f"{mutant}: found in run {runs}, by seed {seed}", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
