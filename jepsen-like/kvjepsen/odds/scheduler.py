"""Runs a plan of trials on several clusters in parallel, within a time budget, resuming where the last run stopped.

A runner is a real or simulated cluster that trials run on. Each worker keeps its runner while there are trials for
that cluster size. If a trial cannot be run, it is reported but not counted, and its runner is discarded. Trials still
running when the budget expires are abandoned and listed as not reached.

Only the first trial on a cluster can show that the first use of a feature needs more than a majority. So each cluster
starts with a trial in which a minority fails, if one is left.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol

from kvcluster.supervisor import PortTaken
from kvjepsen.odds.plan import Trial
from kvjepsen.odds.results import Observation, Results
from kvjepsen.run.setup import SetupFailed
from kvstore.errors import LocalError


class TrialRunner(Protocol):
    """Runs trials one at a time."""

    async def run_trial(self, trial: Trial) -> Observation:
        """Run one trial. Raises LocalError if it cannot be run, or if the failed nodes do not recover."""
        ...


PROBLEMS_MAX: Final = 5  # a worker gives up once this many trials of the run have broken their cluster
_SETUP_FAILURES_MAX: Final = 2  # after this many, a cluster size is given up


class TrialFailed(LocalError):
    """A cluster broke during a trial, or did not recover after it."""

    exit_code = 1


RunnerFactory = Callable[[int], AbstractAsyncContextManager[TrialRunner]]
"""Opens a runner with the given number of nodes, and cleans it up on exit. Raises SetupFailed."""


async def run_trials(
    plan: Sequence[Trial],
    results: Results,
    open_runner: RunnerFactory,
    *,
    jobs: int,
    budget_s: float,
    each: Callable[[Observation], None] = lambda observation: None,
) -> None:
    """Run the trials of `plan` that are not yet in `results`, `jobs` at a time. `each` gets every observation."""
    queue = _TrialQueue(plan, results, each)
    until = asyncio.get_running_loop().time() + budget_s
    await asyncio.gather(*(_run_trial_worker(queue, open_runner, results, until) for _ in range(jobs)))

    # A failed set-up no longer matters if another cluster of that size has run the trials.
    unfinished_sizes = {trial.n for trial in remaining_trials(plan, results)}
    for n, reasons in sorted(queue.setup_failures.items()):
        if n in unfinished_sizes:
            results.setup_failures.append(reasons[-1])


def remaining_trials(plan: Sequence[Trial], results: Results) -> list[Trial]:
    """Return the trials of `plan` that no run has completed yet."""
    done = results.done
    return [trial for trial in plan if trial.id not in done]


class _TrialQueue:
    """The remaining trials, by cluster size."""

    def __init__(self, plan: Sequence[Trial], results: Results, on_result: Callable[[Observation], None]) -> None:
        self.setup_failures: dict[int, list[str]] = {}
        self._waiting: dict[int, deque[Trial]] = {}
        self._workers: Counter[int] = Counter()
        self._results = results
        self._on_result = on_result

        for trial in remaining_trials(plan, results):
            self._waiting.setdefault(trial.n, deque()).append(trial)

    def assign_size(self) -> int | None:
        """Choose the cluster size that most needs another worker, and return it; None if no trial is left.

        The worker calls `release_size` when it has finished with that size.
        """
        remaining = {
            n: trials
            for n, trials in self._waiting.items()
            if trials and len(self.setup_failures.get(n, ())) < _SETUP_FAILURES_MAX
        }
        if not remaining:
            return None

        def work_per_worker(n: int) -> float:
            work = n * len(remaining[n])  # trials with more nodes take longer
            return work / (self._workers[n] + 1)  # including the worker that asks

        # Each size gets a worker before any gets a second, so that a run that ends early has tried them all.
        unattended = [n for n in remaining if not self._workers[n]]
        chosen = min(unattended) if unattended else max(remaining, key=work_per_worker)
        self._workers[chosen] += 1
        return chosen

    def release_size(self, n: int) -> None:
        self._workers[n] -= 1

    def next(self, n: int, *, new_cluster: bool) -> Trial | None:
        """Take the next trial with `n` nodes. A new cluster gets one in which a minority fails, if one is left."""
        waiting = self._waiting[n]
        if new_cluster and (candidates := [trial for trial in waiting if trial.fails_minority]):
            # Only if its leader stays can the fault come before the cluster has completed its start.
            trial = min(candidates, key=lambda trial: trial.leader_failed)
            waiting.remove(trial)
            return trial
        return waiting.popleft() if waiting else None

    def done(self, observation: Observation) -> None:
        self._results.add(observation)
        self._on_result(observation)


async def _run_trial_worker(queue: _TrialQueue, open_runner: RunnerFactory, results: Results, until: float) -> None:
    loop = asyncio.get_running_loop()
    problems_before = len(results.problems)
    while loop.time() < until:
        n = queue.assign_size()
        if n is None:
            return

        try:
            async with open_runner(n) as runner:
                await _run_queued_trials(runner, n, queue, until)
        except TimeoutError:
            return  # the budget has expired
        except SetupFailed as error:
            queue.setup_failures.setdefault(n, []).append(str(error))
        except TrialFailed as error:
            results.add_problem(str(error))
            if len(results.problems) - problems_before >= PROBLEMS_MAX:
                return
        finally:
            queue.release_size(n)


async def _run_queued_trials(runner: TrialRunner, n: int, queue: _TrialQueue, until: float) -> None:
    new_cluster = True
    while asyncio.get_running_loop().time() < until:
        trial = queue.next(n, new_cluster=new_cluster)
        if trial is None:
            return

        async with asyncio.timeout_at(until):
            try:
                observation = await runner.run_trial(trial)
            except (SetupFailed, PortTaken) as error:
                # Another program can take the port of a killed node, which is no fault of the store.
                raise SetupFailed(f"{trial.id}: {error}") from error
            except LocalError as error:
                raise TrialFailed(f"{trial.id}: {error}") from error
        queue.done(observation)
        new_cluster = False
