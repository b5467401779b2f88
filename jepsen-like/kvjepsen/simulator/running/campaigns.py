"""Simulates many seeds, in one process or several, sums up their results, and writes the report of a failed one."""

import gc
import multiprocessing
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from kvjepsen.folders import is_own_output
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.running.run import Result, describe_failure, run, simulate
from kvjepsen.simulator.running.shrink import shrink
from kvstore.util.plurals import plural


@contextmanager
def deferred_gc() -> Iterator[None]:
    """Disable garbage collection during the block, and collect once at its end.

    A run leaves many reference cycles, and one collection is far cheaper than many. Older objects stay frozen until
    after it, so that only the run's objects are scanned.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        if was_enabled:
            gc.enable()


def _simulate_with_deferred_gc(seed: int, members: bool, mutant: str | None) -> Result:
    with deferred_gc():
        return simulate(seed, members=members, mutant=mutant)


def end_with_parent() -> None:
    """Make this worker exit when its parent does, so that a killed parent leaves no orphans."""

    def exit_after_parent() -> None:
        parent = multiprocessing.parent_process()
        if parent is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=exit_after_parent, daemon=True).start()


def _init_worker() -> None:
    """Set up a worker. It ignores Ctrl-C, which a terminal sends to all processes, because its parent stops it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    end_with_parent()


def campaign(
    seeds: Iterable[int],
    *,
    jobs: int = 1,
    members: bool = False,
    mutant: str | None = None,
    run_seed: Callable[[int], Result] | None = None,
) -> Generator[Result]:
    """Simulate many seeds, and yield each result as it completes; in any order if `jobs` is more than 1.

    `run_seed` is the function that simulates one seed. The default is `simulate`.
    """
    run_seed = run_seed or partial(_simulate_with_deferred_gc, members=members, mutant=mutant)
    yield from map_in_processes(partial(_result_of, run_seed), seeds, jobs)


def _result_of(run_seed: Callable[[int], Result], seed: int) -> Result:
    """Run one seed. An exception in any part of a simulator fails that seed, and not the campaign."""
    try:
        return run_seed(seed)
    except Exception as error:
        return Result(seed, describe_failure(error), trace_hash="", simulated_s=0.0)


def map_in_processes[T, R](function: Callable[[T], R], items: Iterable[T], jobs: int) -> Generator[R]:
    """Yield `function(item)` for each item as it completes, from `jobs` processes. `items` is read only as needed."""
    if jobs == 1:
        yield from map(function, items)
        return

    unsubmitted = iter(items)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, initializer=_init_worker) as pool:
        # Two items for each process are submitted at a time, so that none waits for its next one.
        pending: set[Future[R]] = {pool.submit(function, item) for item in islice(unsubmitted, 2 * jobs)}
        try:
            while pending:
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                pending |= {pool.submit(function, item) for item in islice(unsubmitted, len(done))}
                for future in done:
                    yield future.result()
        finally:
            pool.shutdown(wait=True, cancel_futures=True)


class Totals:
    """Sums over the results of a campaign."""

    def __init__(self) -> None:
        self.seeds = 0
        self.simulated_s = 0.0
        self.counts: Counter[str] = Counter()
        self.excuses: Counter[str] = Counter()
        self.failures: list[Result] = []

    def add(self, result: Result) -> None:
        """Add a result to the totals."""
        self.seeds += 1
        self.simulated_s += result.simulated_s
        self.counts.update(result.counts)
        self.excuses.update(result.excuses)
        if result.problem is not None:
            self.failures.append(result)

    def to_json(self) -> dict[str, Any]:
        """The totals as a JSON object."""
        return {
            "seeds": self.seeds,
            "failed": sorted(result.seed for result in self.failures),
            "simulated_hours": round(self.simulated_s / 3600, 3),
            **{name: self.counts[name] for name in _REPORTED_COUNTS},
            "excuses": dict(sorted(self.excuses.items())),
        }


_REPORTED_COUNTS: Final = (
    "acknowledged", "reads", "events", "expired", "unknown", "entries", "elections", "faults", "crashes", "delivered",
    "lost", "cut_short", "redis_replies",
)  # fmt: skip


def write_report(
    seed: int, directory: Path, *, members: bool = False, mutant: str | None = None, runs_max: int = 200
) -> Path:
    """Rerun a failing seed, and write a report.

    The report has the seed's plan, a smaller plan that fails in the same way, and the trace of the smaller plan.
    """

    def problem_of(plan: Schedule, trace: Callable[[str], None] | None = None) -> str | None:
        return _result_of(lambda _seed: run(plan, mutant, trace), seed).problem

    plan = make_schedule(seed, members=members)
    shorter = shrink(plan, problem_of, runs_max)
    trace_lines: list[str] = []
    problem = problem_of(shorter, trace_lines.append)

    path = directory / f"seed-{seed}.txt"
    # An earlier report may be replaced, but no other file.
    while path.exists() and not is_own_output(path, "replay: kv "):
        path = path.with_stem(f"{path.stem}-trace")

    faults = len(shorter.faults) + len(shorter.aimed)
    operations = sum(map(len, shorter.clients))
    text = [
        f"replay: {replay_command(seed, members=members, mutant=mutant)}",
        *plan.lines(),
        "",
        f"shortened to {plural(faults, 'fault')} and {plural(operations, 'operation')}:",
        *shorter.lines(),
        *(f"client {number}: {operation}" for number, client in enumerate(shorter.clients) for operation in client),
        "",
        f"breaks: {problem}",
        "",
        *trace_lines,
    ]

    directory.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(text) + "\n", encoding="utf-8")
    return path


def replay_command(seed: int, *, members: bool = False, mutant: str | None = None) -> str:
    """The command that runs `seed` again."""
    command = f"kv chaos simulate --seeds 1 --seed {seed}"
    if members:
        command += " --members"
    if mutant:
        command += f" --mutant {mutant}"
    return command
