"""One availability trial: with these nodes down, which levels still acknowledge a write?

The formulas predict the answer, and `run_trial` observes it, on a real cluster (clusters.py) or a simulated one
(simulated.py). scheduler.py runs a whole plan of trials. The steps of one are:

1. Wait until the cluster is healthy, and move the leader into or out of the nodes that will fail.
2. Fail those nodes while writes are in flight at the others, and wait a fixed time for the cluster to settle.
3. Write once at each level, and send each other kind of request.
4. Restore the nodes, and verify that acknowledged writes are present and refused ones absent.

The settling time depends only on the election timeout, not on whether writes succeed. The leader notices that it has
lost its majority within one timeout, an election ends within another, and SETTLE_ELECTIONS adds half of a third.

The writes at ALL and QUORUM go first, concurrently, since they do not wait for each other. The write at ONE follows.
An earlier write at ONE could delay a write at ALL, which waits until every voter has applied its pending writes. The
reverse cannot happen, because a write at ONE needs only its node's disk.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar

from kvcluster.supervisor import NotReady
from kvjepsen.odds.health import Health, assess_health  # noqa: F401 - released in this module
from kvjepsen.odds.in_flight import InFlightWrites
from kvjepsen.odds.kinds import READ, SETTING, KindSender, kind_key, kind_of, setting_value, try_each_kind
from kvjepsen.odds.plan import NodeFailure, Trial
from kvjepsen.odds.results import Observation
from kvjepsen.odds.scheduler import (
    PROBLEMS_MAX,  # noqa: F401 - these were released in this module
    RunnerFactory,  # noqa: F401
    TrialFailed,  # noqa: F401
    TrialRunner,  # noqa: F401
    remaining_trials,  # noqa: F401
    run_trials,  # noqa: F401
)
from kvjepsen.odds.write import Attempt, WriteOutcome, write_with_retries
from kvjepsen.run.setup import SetupFailed
from kvstore.util.tasks import Tasks

_T = TypeVar("_T")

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
