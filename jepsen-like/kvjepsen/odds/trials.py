"""Runs availability trials on any cluster, within a time budget.

`run_trials` spreads a plan over several clusters. `run_trial` performs one trial, and `assess_health` says whether a
cluster is ready for the next.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeVar

from kvcluster.supervisor import NotReady, PortTaken
from kvjepsen.odds.in_flight import InFlightWrites
from kvjepsen.odds.kinds import READ, SETTING, KindSender, kind_key, kind_of, setting_value, try_each_kind
from kvjepsen.odds.plan import NodeFailure, Trial
from kvjepsen.odds.results import Observation, Results
from kvjepsen.odds.write import Attempt, WriteOutcome, write_with_retries
from kvjepsen.run.setup import SetupFailed
from kvstore.errors import LocalError
from kvstore.model.results import ClusterView
from kvstore.util.plurals import plural
from kvstore.util.tasks import Tasks

_T = TypeVar("_T")

# Runs a plan of trials on several clusters in parallel, within a time budget, resuming where the last run stopped.
#
# A runner is a real or simulated cluster that trials run on. Each worker keeps its runner while there are trials for
# that cluster size. If a trial cannot be run, it is reported but not counted, and its runner is discarded. Trials still
# running when the budget expires are abandoned and listed as not reached.
#
# Only the first trial on a cluster can show that the first use of a feature needs more than a majority. So each cluster
# starts with a trial in which a minority fails, if one is left.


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

        chosen = max(remaining, key=work_per_worker)
        self._workers[chosen] += 1
        return chosen

    def release_size(self, n: int) -> None:
        self._workers[n] -= 1

    def next(self, n: int, *, new_cluster: bool) -> Trial | None:
        """Take the next trial with `n` nodes. A new cluster gets one in which a minority fails, if one is left."""
        waiting = self._waiting[n]
        if new_cluster:
            for trial in waiting:
                if trial.fails_minority:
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


# Cluster health: all nodes agree on one leader, reach all voters, and have applied everything. Pure.


class Health(NamedTuple):
    """A cluster's health. If it is healthy, `leader` is set. Otherwise `leader` is None, and `why` gives the reason."""

    leader: str | None
    why: str = ""


def assess_health(views: Sequence[ClusterView | None]) -> Health:
    """Assess health from the nodes' cluster views. None stands for a node that did not respond."""
    answers = [view for view in views if view is not None]
    silent_count = len(views) - len(answers)
    if silent_count or not answers:
        return Health(None, f"{plural(silent_count, 'node does', 'nodes do')} not answer")

    leaders = {(view.leader, view.term) for view in answers}
    leader = answers[0].leader
    if len(leaders) > 1 or leader is None:
        return Health(None, f"the nodes name {sorted(str(name) for name, _ in leaders)} as leaders")

    commit_index = max(view.commit_index for view in answers)
    for view in answers:
        for member in view.members:
            if not (member.voter and member.reachable):
                return Health(None, f"{view.node} does not reach {member.name} as a voter")
            if (member.applied_index or 0) < commit_index or member.intents_pending:
                return Health(None, f"{member.name} has not caught up")
    return Health(leader)


# One trial, on a real cluster (clusters.py) or a simulated one (simulated.py).
#
# The steps: wait until all voters are healthy and caught up, move the leader into or out of the subset, fail the
# subset while writes are in flight at the others, wait a fixed time to settle, write once per level, send each other
# kind of request, restore the nodes, and verify the writes.
#
# The settling time depends only on the election timeout, not on whether writes succeed. The leader notices that it has
# lost its majority within one timeout, an election ends within another, and SETTLE_ELECTIONS adds half of a third.
#
# The writes at ALL and QUORUM go first, concurrently, since they do not wait for each other. The write at ONE follows.
# An earlier write at ONE could delay a write at ALL, which waits until every voter has applied its pending writes. The
# reverse cannot happen, because a write at ONE needs only its node's disk.

SETTLE_ELECTIONS: Final = 2.5
HEALTHY_S_MAX: Final = 30.0
DEADLINE_S: Final = 2.0
POLL_S: Final = 0.02
_HEAD_START_S_MAX: Final = 0.01


class TrialCluster(KindSender, Protocol):
    """The interface that availability trials use to take nodes down, restore them and send them requests.

    A method raises no exception for an unresponsive node unless its docstring says so.
    """

    @property
    def names(self) -> Sequence[str]:
        """The names of the nodes."""
        ...

    async def health(self) -> Health:
        """Report whether all nodes are running, agree on a leader, reach each other, and have applied the whole log."""
        ...

    async def transfer(self, leader: str, to: str) -> None:
        """Ask `leader` to transfer leadership to `to`."""
        ...

    async def fail(self, failed: Sequence[str], fault: NodeFailure) -> None:
        """Inject `fault` on all the nodes in `failed` at once."""
        ...

    async def restore(self, failed: Sequence[str], fault: NodeFailure) -> None:
        """Restore the nodes in `failed`. Raises LocalError if they do not recover."""
        ...

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        """Send a write to node `name`, with `key` also as its idempotency key."""
        ...

    async def put_once(self, name: str, key: str, left_s: float) -> Attempt:
        """Send a put at QUORUM to node `name`, without an idempotency key."""
        ...

    async def versions(self, name: str, prefix: str) -> dict[str, int]:
        """Return the version of each key that begins with `prefix`, at level QUORUM. Raises NoResponse."""
        ...

    async def read(self, name: str, key: str) -> bytes | None:
        """Read a key at level QUORUM. Return its value, or None if it is absent. Raises NoResponse."""
        ...

    async def exists(self, name: str, key: str) -> bool:
        """Whether `key` holds a value of any type, at level QUORUM. Raises NoResponse."""
        ...

    async def setting(self, name: str) -> int:
        """Return the value of the setting that trials change, at level QUORUM. Raises NoResponse."""
        ...

    async def receipt(self, name: str, receipt: str) -> str:
        """Return the state of a write at level ONE, given its receipt. Raises NoResponse."""
        ...


class NoResponse(Exception):
    """A node did not respond to a request. The caller retries, on this node or another."""


async def run_trial(
    cluster: TrialCluster, trial: Trial, fault: NodeFailure, election_ms_max: int, *, new_cluster: bool
) -> Observation:
    """Run the trial. Raises LocalError if the cluster is unhealthy before or after it.

    `new_cluster` says that no trial has run on the cluster yet.
    """
    loop = asyncio.get_running_loop()
    begun = loop.time()
    order = _nodes_to_try(cluster, trial, fault)
    key_prefix = f"odds/{trial.id}"
    leader = await _place_leader(cluster, trial)
    # The writes in flight go to these nodes. A trial in which no node fails has no such writes.
    survivors = [name for name in order if name not in trial.failed] if trial.failed else []

    async with Tasks("writes in flight") as tasks:
        in_flight = InFlightWrites(cluster.put_once, survivors, key_prefix, tasks)
        await in_flight.inject(partial(cluster.fail, trial.failed, fault), after_s=_head_start_s(trial, new_cluster))
        await asyncio.sleep(settle_s(election_ms_max))

        written = await _write_at_each_level(cluster, order, key_prefix)
        attempts = await try_each_kind(cluster, order, key_prefix, written["quorum"], DEADLINE_S)

        if trial.has_quorum:
            await in_flight.wait()  # the majority must finish the writes in flight without the failed nodes
        await cluster.restore(trial.failed, fault)
        await in_flight.wait()

    await wait_healthy(cluster)
    violations = await verify_writes(cluster, written)
    violations += await _verify_kinds(cluster, attempts, key_prefix, written["quorum"])
    violations += await verify_in_flight(cluster, in_flight)
    return Observation(
        trial,
        leader,
        {level: write.outcome for level, write in written.items()},
        violations,
        round(loop.time() - begun, 2),
        kinds={kind: attempt.outcome for kind, attempt in attempts.items()},
        errors={kind: attempt.code for kind, attempt in attempts.items() if attempt.code and trial.has_quorum},
        new_cluster=new_cluster,
        in_flight=in_flight.count() if trial.fails_minority else None,
    )


def _head_start_s(trial: Trial, new_cluster: bool) -> float:
    """How long the writes run before the fault. It varies, so that the fault meets them at every stage."""
    if new_cluster and not trial.leader_failed:
        return 0.0  # a cluster's first put must not need the failed nodes either
    return random.Random(trial.id).uniform(0.0, _HEAD_START_S_MAX)


def settle_s(election_ms_max: int) -> float:
    """Return the seconds to wait between failing the nodes and attempting the writes."""
    return SETTLE_ELECTIONS * election_ms_max / 1_000


async def wait_healthy(cluster: TrialCluster) -> str:
    """Wait until all nodes agree on a leader, reach each other, and have applied everything. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        leader, reason = await cluster.health()
        if leader is not None:
            return leader
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"the cluster is not healthy after {HEALTHY_S_MAX:g} s: {reason}")
        await asyncio.sleep(POLL_S)


async def _place_leader(cluster: TrialCluster, trial: Trial) -> str:
    """Move leadership into or out of the nodes that will fail, as the trial says. Return the leader."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    if trial.leader_failed:
        wanted = [name for name in cluster.names if name in trial.failed]
    else:
        wanted = [name for name in cluster.names if name not in trial.failed]

    while (leader := await wait_healthy(cluster)) not in wanted:
        if asyncio.get_running_loop().time() >= until:
            raise SetupFailed(
                f"could not set up the trial: leadership did not pass from {leader} to {' or '.join(wanted)}"
            )
        await cluster.transfer(leader, wanted[0])
    return leader


def _nodes_to_try(cluster: TrialCluster, trial: Trial, fault: NodeFailure) -> list[str]:
    """The nodes that a client tries, rotated so that trials begin at different ones."""
    reachable = list(cluster.names)
    if fault == "isolate":  # an isolated node is cut off from clients too
        reachable = [name for name in reachable if name not in trial.failed]
    if not reachable:
        return []
    first = (len(trial.failed) + trial.number) % len(reachable)
    return reachable[first:] + reachable[:first]


async def _write_at_each_level(cluster: TrialCluster, order: list[str], key_prefix: str) -> dict[str, WriteOutcome]:
    at_all, at_quorum = await asyncio.gather(
        write_with_retries(cluster.attempt, order, "all", key_prefix, DEADLINE_S),
        write_with_retries(cluster.attempt, order, "quorum", key_prefix, DEADLINE_S),
    )
    at_one = await write_with_retries(cluster.attempt, order, "one", key_prefix, DEADLINE_S)
    return {"one": at_one, "quorum": at_quorum, "all": at_all}


async def verify_writes(cluster: TrialCluster, written: dict[str, WriteOutcome]) -> list[str]:
    """Check that acknowledged writes are present, rejected ones absent, and receipts committed. Return violations."""
    violations: list[str] = []
    for level, write in written.items():
        if write.outcome == "unknown":
            continue

        value = await _read_with_retries(cluster, write.key, partial(cluster.read, key=write.key))
        if write.outcome == "acknowledged" and value != write.value:
            violations.append(f"{level}: {write.key} was acknowledged and is {'gone' if value is None else 'altered'}")
        if write.outcome == "refused" and value is not None:
            violations.append(f"{level}: {write.key} was refused as not applied, and is there")
        if write.receipt is not None:
            state = await _wait_for_receipt(cluster, write.receipt)
            if state != "committed":
                violations.append(f"{level}: {write.key} has a receipt that says {state}")
    return violations


async def verify_in_flight(cluster: TrialCluster, writes: InFlightWrites) -> list[str]:
    """Check that no write was applied twice, and that each outcome is true. Return violations."""
    versions = await _read_with_retries(cluster, writes.prefix, partial(cluster.versions, prefix=writes.prefix))
    return list(writes.violations(versions))


async def _verify_kinds(
    cluster: TrialCluster, attempts: dict[str, Attempt], key_prefix: str, put: WriteOutcome
) -> list[str]:
    """Check that acknowledged writes are present, rejected ones absent, and reads returned the value of `put`."""
    violations: list[str] = []
    for kind, attempt in attempts.items():
        acknowledged = attempt.outcome == "acknowledged"
        key = kind_key(key_prefix, kind)
        if kind_of(kind) == READ:
            if acknowledged and put.outcome == "acknowledged" and attempt.value != put.value:
                violations.append(f"{kind}: {put.key} was acknowledged, and was then read as {attempt.value!r}")
        elif attempt.outcome != "unknown":
            present = await _is_write_present(cluster, kind, key)
            if acknowledged and not present:
                violations.append(f"{kind}: {key} was acknowledged and is gone")
            if present and not acknowledged:
                violations.append(f"{kind}: {key} was refused as not applied, and is there")
    return violations


async def _is_write_present(cluster: TrialCluster, kind: str, key: str) -> bool:
    if kind_of(kind) == SETTING:
        value = await _read_with_retries(cluster, key, cluster.setting)
        return value == setting_value(key)
    return await _read_with_retries(cluster, key, partial(cluster.exists, key=key))


async def _read_with_retries(cluster: TrialCluster, key: str, read: Callable[[str], Awaitable[_T]]) -> _T:
    """Call `read` with the name of one node after another, until one responds. `key` is for the error message."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        for name in cluster.names:
            try:
                return await read(name)
            except NoResponse as error:
                last_error = error
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"{key} cannot be read after {HEALTHY_S_MAX:g} s: {last_error}")
        await asyncio.sleep(POLL_S)


async def _wait_for_receipt(cluster: TrialCluster, receipt: str) -> str:
    """Return the receipt's state once it is no longer pending, or its last state after HEALTHY_S_MAX."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    state = "nothing"  # the result if no node ever responds
    while True:
        for name in cluster.names:
            try:
                state = await cluster.receipt(name, receipt)
            except NoResponse:
                continue
            if state != "pending":
                return state
        if asyncio.get_running_loop().time() >= until:
            return state
        await asyncio.sleep(POLL_S)
