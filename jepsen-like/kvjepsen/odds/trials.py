"""Runs availability trials on any cluster, within a time budget, and stores their results."""

import asyncio
import fcntl
import json
import os
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol

from kvcluster.supervisor import NotReady
from kvjepsen.odds.plan import LEVELS, Fault, Trial, is_available
from kvstore.errors import LocalError
from kvstore.model.results import ClusterView

# The result of one trial, and the folder that accumulates the results of many runs.
#
#     DIR/trials.jsonl    a header, then one line per trial in order of completion. Other lines: {"problem"} for a
#                         trial that could not be run, {"failover_s", "n"} for a killed leader, {"over_time"} for
#                         random failures over time, and {"run_s"} for the duration of a run
#
# Each line is written whole and flushed. If a run is killed mid-line, the next run truncates the partial line.


# unknown: the write may have taken effect, now or later. It counts as not served.
Outcome = Literal["acknowledged", "refused", "unknown"]

TRIALS_FILE: Final = "trials.jsonl"
_VERSION: Final = 1
_NON_TRIAL_KEYS: Final = frozenset({"problem", "failover_s", "over_time", "run_s"})


class BadFolder(LocalError):
    """The folder is in use, or holds results for other parameters or in another format."""

    exit_code = 2


@dataclass(slots=True)
class Observation:
    """A trial's result: `outcomes` by level, other violations (`wrong`), and the `leader` when the nodes failed."""

    trial: Trial
    leader: str
    outcomes: dict[str, Outcome]
    wrong: list[str] = field(default_factory=list)
    seconds: float = 0.0

    def served(self, level: str) -> bool:
        """Whether the write was acknowledged within its deadline."""
        return self.outcomes[level] == "acknowledged"

    def mismatch(self, level: str) -> bool:
        """Whether the outcome at `level` differs from the prediction for this number of live nodes."""
        return self.served(level) != is_available(level, self.trial.n, len(self.trial.failed))

    def to_json(self) -> dict[str, Any]:
        """Return the observation's line in trials.jsonl."""
        trial = self.trial
        mismatches = [level for level in LEVELS if self.mismatch(level)]
        rest = {name: value for name, value in asdict(self).items() if name != "trial"}
        return {"id": trial.id, **trial._asdict(), **rest, "mismatches": mismatches}


def parse_observation(line: dict[str, Any]) -> Observation:
    """The reverse of `to_json`. Raises KeyError, TypeError or ValueError for anything else."""
    trial = Trial(int(line["n"]), tuple(line["failed"]), bool(line["leader_failed"]), line["p"], int(line["number"]))
    outcomes = {level: line["outcomes"][level] for level in LEVELS}
    if trial.id != line["id"] or not set(outcomes.values()) <= {"acknowledged", "refused", "unknown"}:
        raise ValueError(f"{line['id']} does not match the fields of its line")
    return Observation(trial, str(line["leader"]), outcomes, list(line["wrong"]), float(line["seconds"]))


@contextmanager
def lock_folder(folder: Path | None) -> Iterator[None]:
    """Lock the folder, because concurrent runs would repeat trials and count them twice. Raises BadFolder."""
    if folder is None:
        yield
        return
    folder.mkdir(parents=True, exist_ok=True)
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BadFolder(f"another run writes to {folder}; wait for it, or give another folder") from None
        yield
    finally:
        os.close(fd)


class Results:
    """All observations with one seed and one fault. In memory alone if there is no folder."""

    def __init__(self, folder: Path | None, *, seed: int, fault: str, simulated: bool) -> None:
        """Load the results already in `folder`. Raises BadFolder."""
        self.observations: list[Observation] = []
        self.problems: list[str] = []
        self.failovers_s: list[float] = []
        self.over_time: list[dict[str, Any]] = []
        self.runs_s: list[float] = []
        self._header = {"odds": _VERSION, "seed": seed, "fault": fault, "simulated": simulated}
        self._path = None if folder is None else folder / TRIALS_FILE
        if self._path is not None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._resume(self._path)

    @property
    def done(self) -> set[str]:
        """The ids of the completed trials."""
        return {each.trial.id for each in self.observations}

    def add(self, each: Observation) -> None:
        """Store an observation."""
        self.observations.append(each)
        self._append(each.to_json())

    def add_problem(self, problem: str) -> None:
        """Store why a trial could not be run. The problem is kept even if the trial is repeated."""
        self.problems.append(problem)
        self._append({"problem": problem})

    def add_failover(self, n: int, seconds: float) -> None:
        """Store how long writes were unavailable after the leader of n nodes was killed."""
        self.failovers_s.append(seconds)
        self._append({"n": n, "failover_s": round(seconds, 4)})

    def add_over_time(self, found: dict[str, Any]) -> None:
        """Store the result of a run with failures over time."""
        self.over_time.append(found)
        self._append({"over_time": found})

    def add_run(self, seconds: float) -> None:
        """Store the duration of a run that produced results."""
        self.runs_s.append(seconds)
        self._append({"run_s": round(seconds, 1)})

    def _append(self, line: dict[str, Any]) -> None:
        if self._path is not None:
            with self._path.open("a") as file:
                file.write(json.dumps(line) + "\n")

    def _resume(self, path: Path) -> None:
        data = path.read_bytes() if path.exists() else b""
        complete = data[: data.rfind(b"\n") + 1]
        if not complete:
            path.write_text(json.dumps(self._header) + "\n")
            return
        if len(complete) < len(data):
            with path.open("r+b") as file:
                file.truncate(len(complete))
        try:
            header, *lines = (json.loads(line) for line in complete.splitlines())
            if header != self._header:
                raise BadFolder(f"{path} holds results of {header}, not of {self._header}; give another folder")
            self.problems = [str(line["problem"]) for line in lines if "problem" in line]
            self.failovers_s = [float(line["failover_s"]) for line in lines if "failover_s" in line]
            self.runs_s = [float(line["run_s"]) for line in lines if "run_s" in line]
            self.over_time = [dict(line["over_time"]) for line in lines if "over_time" in line]
            self.observations = [parse_observation(line) for line in lines if not line.keys() & _NON_TRIAL_KEYS]
        except (KeyError, TypeError, ValueError) as error:
            raise BadFolder(f"{path} is not a file of this build: {error!r}") from error


# Runs a plan of trials on several clusters in parallel, within a time budget, resuming where the last run stopped.
#
# A runner is a real or simulated cluster that trials run on. Each worker keeps its runner while there are trials for
# that cluster size. If a trial cannot be run, it is reported but not counted, and its runner is discarded. Trials still
# running when the budget expires are abandoned and listed as not reached.


class TrialRunner(Protocol):
    """Runs trials one at a time."""

    async def run_trial(self, trial: Trial) -> Observation:
        """Run one trial. Raises LocalError if it cannot be run, or if the failed nodes do not recover."""
        ...


PROBLEMS_MAX: Final = 5


class TrialFailed(LocalError):
    """A trial could not be run."""

    exit_code = 1


RunnerFactory = Callable[[int], AbstractAsyncContextManager[TrialRunner]]
"""Opens a runner with the given number of nodes, and cleans it up on exit."""


async def run_trials(
    plan: Sequence[Trial],
    results: Results,
    open_runner: RunnerFactory,
    *,
    jobs: int,
    budget_s: float,
    each: Callable[[Observation], None] = lambda observation: None,
) -> None:
    """Run the trials of `plan` that `results` lacks, `jobs` at a time."""
    queue = _TrialQueue(plan, results, each)
    until = asyncio.get_running_loop().time() + budget_s
    await asyncio.gather(*(_worker(queue, open_runner, results, until) for _ in range(jobs)))


def remaining_trials(plan: Sequence[Trial], results: Results) -> list[Trial]:
    """Return the trials of `plan` that no run has completed yet."""
    done = results.done
    return [trial for trial in plan if trial.id not in done]


class _TrialQueue:
    """The remaining trials, by cluster size."""

    def __init__(self, plan: Sequence[Trial], results: Results, each: Callable[[Observation], None]) -> None:
        self._waiting: dict[int, deque[Trial]] = {}
        self._workers: Counter[int] = Counter()
        self._results = results
        self._on_result = each
        done = results.done
        for trial in plan:
            if trial.id not in done:
                self._waiting.setdefault(trial.n, deque()).append(trial)

    def assign_size(self) -> int | None:
        """Assign a worker to the cluster size where it helps most, and return that size. Release it with
        `release_size`.
        """
        left = {n: trials for n, trials in self._waiting.items() if trials}
        if not left:
            return None
        # Trials with more nodes take longer, and a size with few trials left is not worth another cluster.
        chosen = max(left, key=lambda n: n * len(left[n]) / (1 + self._workers[n]))
        self._workers[chosen] += 1
        return chosen

    def release_size(self, n: int) -> None:
        self._workers[n] -= 1

    def next(self, n: int) -> Trial | None:
        return self._waiting[n].popleft() if self._waiting[n] else None

    def done(self, observation: Observation) -> None:
        self._results.add(observation)
        self._on_result(observation)


async def _worker(queue: _TrialQueue, open_runner: RunnerFactory, results: Results, until: float) -> None:
    loop = asyncio.get_running_loop()
    problems_before = len(results.problems)
    while loop.time() < until and (n := queue.assign_size()) is not None:
        try:
            async with open_runner(n) as runner:
                await _run_queued_trials(runner, n, queue, until)
        except TimeoutError:
            return
        except LocalError as error:
            results.add_problem(f"{'' if isinstance(error, TrialFailed) else f'n{n}: '}{error}")
            if len(results.problems) - problems_before >= PROBLEMS_MAX:
                return
        finally:
            queue.release_size(n)


async def _run_queued_trials(runner: TrialRunner, n: int, queue: _TrialQueue, until: float) -> None:
    while asyncio.get_running_loop().time() < until and (trial := queue.next(n)) is not None:
        async with asyncio.timeout_at(until):
            try:
                observation = await runner.run_trial(trial)
            except LocalError as error:
                raise TrialFailed(f"{trial.id}: {error}") from error
        queue.done(observation)


# One write at one level, by a client that tries every node until a deadline.
#
# The nodes are tried in order. After a rejection the client moves on at once. After `patience_s` without a response it
# moves on too, but a late response still counts until the deadline. All attempts share one idempotency key, so the
# write takes effect at most once. A round without success is repeated until the deadline, since an election may be in
# progress. But the client gives up after two whole rounds of rejections that waiting does not fix.

NEXT_NODE_AFTER_S: Final = 0.25
CONNECTION_REFUSED: Final = "nobody_listens"
_ROUND_PAUSE_S: Final = 0.05
_PERMANENT_ERRORS: Final = frozenset({"no_quorum", "members_unreachable", CONNECTION_REFUSED})
_PERMANENT_ERROR_ROUNDS: Final = 2


class Attempt(NamedTuple):
    """The result of a write at one node. `code` is the error code, and `receipt` the receipt of a write at ONE."""

    outcome: Outcome
    code: str = ""
    receipt: str | None = None


# Arguments: node, key, value, level, and the seconds left.
AttemptFunction = Callable[[str, str, bytes, str, float], Awaitable[Attempt]]


class WriteOutcome(NamedTuple):
    """A write's key, value and final outcome."""

    key: str
    value: bytes
    outcome: Outcome
    receipt: str | None


async def write_with_retries(
    attempt: AttemptFunction,
    names: Sequence[str],
    level: str,
    key_prefix: str,
    deadline_s: float,
    next_node_after_s: float = NEXT_NODE_AFTER_S,
) -> WriteOutcome:
    """Write the new key `key_prefix`/`level`, trying the nodes in the order of `names`."""
    key = f"{key_prefix}/{level}"
    value = f"{key} written".encode()
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline_s
    attempts: list[Attempt] = []
    settled = 0

    async def begin(name: str) -> Attempt:
        return await attempt(name, key, value, level, max(until - loop.time(), 0.001))

    while names and settled < _PERMANENT_ERROR_ROUNDS:
        this_round = await _try_each_node(begin, names, next_node_after_s)
        attempts += this_round
        if this_round[-1].outcome == "acknowledged":
            return WriteOutcome(key, value, "acknowledged", this_round[-1].receipt)
        all_settled = all(each.outcome == "refused" and each.code in _PERMANENT_ERRORS for each in this_round)
        settled = settled + 1 if all_settled else 0
        if loop.time() + _ROUND_PAUSE_S >= until:
            break
        await asyncio.sleep(_ROUND_PAUSE_S)
    unknown = any(each.outcome == "unknown" for each in attempts)
    return WriteOutcome(key, value, "unknown" if unknown else "refused", None)


async def _try_each_node(
    begin: Callable[[str], Awaitable[Attempt]], names: Sequence[str], next_node_after_s: float
) -> list[Attempt]:
    """Try each node once, stopping at the first acknowledgement, which is then the last attempt in the list."""
    open_tasks: set[asyncio.Future[Attempt]] = set()
    ended: list[Attempt] = []
    waiting = list(names)
    try:
        while waiting or open_tasks:
            if waiting:
                open_tasks.add(asyncio.ensure_future(begin(waiting.pop(0))))
            done, open_tasks = await asyncio.wait(
                open_tasks, timeout=next_node_after_s if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            ended += sorted((task.result() for task in done), key=lambda each: each.outcome == "acknowledged")
            if ended and ended[-1].outcome == "acknowledged":
                break
    finally:
        for task in open_tasks:
            task.cancel()
        await asyncio.gather(*open_tasks, return_exceptions=True)
    return ended


# Cluster health: all nodes agree on one leader, reach all voters, and have applied everything. Pure.


class Health(NamedTuple):
    """The leader if the cluster is healthy; otherwise None, and `why` it is not."""

    leader: str | None
    why: str = ""


def assess_health(views: Sequence[ClusterView | None]) -> Health:
    """Assess health from the nodes' cluster views. None stands for a node that did not respond."""
    complete = [view for view in views if view is not None]
    if len(complete) < len(views) or not complete:
        return Health(None, f"{len(views) - len(complete)} nodes do not answer")
    leaders = {(view.leader, view.term) for view in complete}
    leader = complete[0].leader
    if len(leaders) > 1 or leader is None:
        return Health(None, f"the nodes name {sorted(str(name) for name, _ in leaders)} as leaders")
    floor = max(view.commit_index for view in complete)
    for view in complete:
        for member in view.members:
            if not (member.voter and member.reachable):
                return Health(None, f"{view.node} does not reach {member.name} as a voter")
            if (member.applied_index or 0) < floor or member.intents_pending:
                return Health(None, f"{member.name} has not caught up")
    return Health(leader)


# One trial, on a real cluster (clusters.py) or a simulated one (simulated.py).
#
# The steps: wait until all voters are healthy and caught up, move the leader into or out of the subset, fail the
# subset, wait a fixed time to settle, write once per level, restore the nodes, and verify the writes.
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


class TrialCluster(Protocol):
    """A cluster that trials can fail and query. Unless stated otherwise, an unresponsive node raises no exception."""

    @property
    def names(self) -> Sequence[str]:
        """The names of the nodes."""
        ...

    async def health(self) -> Health:
        """Whether all nodes run, name one leader, reach each other, and have applied everything."""
        ...

    async def transfer(self, leader: str, to: str) -> None:
        """Ask `leader` to transfer leadership to `to`."""
        ...

    async def fail(self, failed: Sequence[str], fault: Fault) -> None:
        """Inject `fault` on all the nodes in `failed` at once."""
        ...

    async def restore(self, failed: Sequence[str], fault: Fault) -> None:
        """Restore the nodes in `failed`. Raises LocalError if they do not recover."""
        ...

    async def attempt(self, name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
        """Send a write to node `name`, with `key` also as its idempotency key."""
        ...

    async def read(self, name: str, key: str) -> bytes | None:
        """The value at QUORUM, None if there is none. Raises NoResponse."""
        ...

    async def receipt(self, name: str, receipt: str) -> str:
        """The state of the receipt. Raises NoResponse."""
        ...


class NoResponse(Exception):
    """A node did not answer a request that it should have; it is retried on this node or another."""


async def run_trial(cluster: TrialCluster, trial: Trial, fault: Fault, election_ms_max: int) -> Observation:
    """Run the trial. Raises LocalError if the cluster is unhealthy before or after it."""
    loop = asyncio.get_running_loop()
    begun = loop.time()
    leader = await _place_leader(cluster, trial)
    await cluster.fail(trial.failed, fault)
    await asyncio.sleep(settle_s(election_ms_max))
    written = await _write_at_each_level(cluster, trial, fault)
    await cluster.restore(trial.failed, fault)
    await wait_healthy(cluster)
    violations = await verify_writes(cluster, written)
    outcomes = {level: each.outcome for level, each in written.items()}
    return Observation(trial, leader, outcomes, violations, round(loop.time() - begun, 2))


def settle_s(election_ms_max: int) -> float:
    """How long to wait after the fault, and before the writes."""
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
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    wanted = [name for name in cluster.names if (name in trial.failed) == trial.leader_failed]
    while (leader := await wait_healthy(cluster)) not in wanted:
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"leadership did not pass from {leader} to {' or '.join(wanted)}")
        await cluster.transfer(leader, wanted[0])
    return leader


async def _write_at_each_level(cluster: TrialCluster, trial: Trial, fault: Fault) -> dict[str, WriteOutcome]:
    # An isolated node is cut off from clients too.
    reachable = [name for name in cluster.names if fault != "isolate" or name not in trial.failed]
    turn = (len(trial.failed) + trial.number) % max(len(reachable), 1)
    order = reachable[turn:] + reachable[:turn]
    key_prefix = f"odds/{trial.id}"
    every, quorum = await asyncio.gather(
        *(write_with_retries(cluster.attempt, order, level, key_prefix, DEADLINE_S) for level in ("all", "quorum"))
    )
    one = await write_with_retries(cluster.attempt, order, "one", key_prefix, DEADLINE_S)
    return {"one": one, "quorum": quorum, "all": every}


async def verify_writes(cluster: TrialCluster, written: dict[str, WriteOutcome]) -> list[str]:
    """Check that acknowledged writes are present, rejected ones absent, and receipts committed. Return violations."""
    violations: list[str] = []
    for level, each in written.items():
        if each.outcome == "unknown":
            continue
        found = await _read_with_retries(cluster, each.key)
        if each.outcome == "acknowledged" and found != each.value:
            violations.append(f"{level}: {each.key} was acknowledged and is {'gone' if found is None else 'altered'}")
        if each.outcome == "refused" and found is not None:
            violations.append(f"{level}: {each.key} was refused as not applied, and is there")
        if each.receipt is not None and (state := await _wait_for_receipt(cluster, each.receipt)) != "committed":
            violations.append(f"{level}: {each.key} has a receipt that says {state}")
    return violations


async def _read_with_retries(cluster: TrialCluster, key: str) -> bytes | None:
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    while True:
        for name in cluster.names:
            try:
                return await cluster.read(name, key)
            except NoResponse as error:
                last_error = error
        if asyncio.get_running_loop().time() >= until:
            raise NotReady(f"{key} cannot be read after {HEALTHY_S_MAX:g} s: {last_error}")
        await asyncio.sleep(POLL_S)


async def _wait_for_receipt(cluster: TrialCluster, receipt: str) -> str:
    """Return the receipt's state once it is no longer pending, or its last state after HEALTHY_S_MAX."""
    until = asyncio.get_running_loop().time() + HEALTHY_S_MAX
    state = "nothing"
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
