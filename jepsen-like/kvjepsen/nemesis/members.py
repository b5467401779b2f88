"""Membership changes, and a follower that falls so far behind that it needs a snapshot."""

import asyncio
import random
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvcluster import faults
from kvcluster.supervisor import Cluster, NotReady
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError

# Membership changes: a member is removed under load, wiped, and added again, first as a learner and then as a voter.

_RESPONSE_S_MAX: Final = 5.0
_POLL_S: Final = 0.05
# What the founder writes while it is the only member fills more than one append, so a replay can stop halfway.
_FOUNDER_WRITES: Final = 48
_FOUNDER_VALUE_BYTES: Final = 64 << 10
_CATCH_UP_MBIT_PER_S: Final = 24.0
_INTERRUPTION_S: Final = 1.5  # several election timeouts
_COMMIT_INDEX_METRIC: Final = "kv_raft_commit_index"


class Membership(Fault):
    """Removes a random member, possibly the leader, then wipes it, adds it again, and interrupts its catching up.

    A sole founder is chosen more often, because the log that its successor replays has that name as the only voter.
    The removal is not forced, so the member first hands over the writes that it acknowledged at level ONE.
    """

    name = "membership"
    title = "a member is removed, wiped, and added again until it votes"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    nodes_min = 3

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = context.founder if context.founder and context.rng.random() < 0.5 else context.random_node()
        await remove_member(context, target, force=False)
        injection = Injection([target], effects=[f"{target} removed"])
        try:
            await in_thread(context.cluster.kill, target)
            yield injection
        finally:
            await wipe_member(context, target)
            interruption = await self._add_and_interrupt(context, target)
            await _wait_until_voter(context, target)
        injection.effects.append(f"{target} added, {interruption} while it caught up, and votes")

    async def _add_and_interrupt(self, context: FaultContext, target: str) -> str:
        """Add `target`. Once it has its first entries, cut it off, and perhaps restart it. Returns what was done."""
        cluster = context.cluster
        restarts = context.rng.random() < 0.5
        links = [pair for pair in context.links if target in pair]

        await in_thread(faults.throttle, cluster.topology, links, _CATCH_UP_MBIT_PER_S)
        try:
            await _add_learner(context, target)
            await _wait_metric_above(context, target, _COMMIT_INDEX_METRIC, bound=1, failure="no entry arrived")
            await in_thread(faults.stall, cluster.topology, links)
            if restarts:
                await in_thread(cluster.kill, target)
                await in_thread(cluster.start, target)
                await _wait_metric_above(
                    context, target, _COMMIT_INDEX_METRIC, bound=0, failure="the restart did not finish"
                )
            await asyncio.sleep(_INTERRUPTION_S)
        finally:
            await in_thread(faults.heal, cluster.topology)
        return "restarted" if restarts else "cut off"


def grow_from_one_node(cluster: Cluster, timeout_s: float) -> None:
    """Found the cluster with its first node alone, and add the others one by one. Raises NotReady."""
    founder, *others = cluster.topology.names
    context = FaultContext(cluster, random.Random(0))
    context.founder = founder
    cluster.start(founder, alone=True)
    cluster.wait_ready([founder], timeout_s)
    cluster.restart(founder, timeout_s)  # now with the addresses of its link proxies

    async def grow() -> None:
        async with context.client(timeout_s, cluster.endpoints[:1]) as client:
            for _ in range(_FOUNDER_WRITES):
                await client.put(FILLER_KEY, context.rng.randbytes(_FOUNDER_VALUE_BYTES))
            await client.delete(FILLER_KEY)
        for name in others:
            await add_member(context, name)

    asyncio.run(grow())
    cluster.wait_ready(cluster.topology.names, timeout_s)


async def remove_member(context: FaultContext, target: str, *, force: bool) -> None:
    """Remove `target` from the cluster, retrying through the other nodes until it is gone. Raises NotReady."""
    await _request_until(
        context,
        target,
        request=lambda client: client.remove_member(target, force=force, timeout_s=_RESPONSE_S_MAX),
        condition=lambda member: member is None,
        failure="was not removed",
    )


async def wipe_member(context: FaultContext, target: str) -> None:
    """Empty the data directory of `target`, which must not be running."""
    await in_thread(_empty_data_directory, context, target)
    context.observe(target, {"role": None, "wiped": True})


async def add_member(context: FaultContext, target: str) -> None:
    """Start `target` on its empty directory, add it to the cluster, and wait until it votes. Raises NotReady."""
    await _add_learner(context, target)
    await _wait_until_voter(context, target)


async def _add_learner(context: FaultContext, target: str) -> None:
    peer = context.cluster.topology.node(target).peer
    # If all nodes founded the cluster, the new one starts with its former settings, which give the same cluster id.
    join = _other_endpoints(context, target) if context.founder else []
    await in_thread(context.cluster.start, target, join=join)
    await _request_until(
        context,
        target,
        request=lambda client: client.add_member(target, peer, timeout_s=_RESPONSE_S_MAX),
        condition=lambda member: member is not None,
        failure="was not added",
    )


async def _wait_until_voter(context: FaultContext, target: str) -> None:
    await _request_until(
        context,
        target,
        request=None,
        condition=lambda member: member is not None and member["voter"] and member["reachable"],
        failure="does not vote",
    )


async def _request_until(
    context: FaultContext,
    target: str,
    request: Callable[[AsyncClient], Any] | None,
    condition: Callable[[dict[str, Any] | None], bool],
    failure: str,
) -> None:
    """Send `request` to the other nodes repeatedly, until member `target`, as they report it, meets `condition`."""
    others = _other_endpoints(context, target)
    deadline = time.monotonic() + READY_S_MAX
    problem = ""
    async with context.client(_RESPONSE_S_MAX, others) as client:
        while True:
            with suppress(KvError, LocalError):
                view = await client.cluster_document()
                target_entry = next((member for member in view["members"] if member["name"] == target), None)
                if condition(target_entry):
                    return
            if time.monotonic() >= deadline:
                raise NotReady(f"{target} {failure} within {READY_S_MAX:g} s. {problem}")

            try:
                if request is not None:
                    await request(client)
            except (KvError, LocalError) as error:
                problem = str(error)
            await asyncio.sleep(_POLL_S)


def _other_endpoints(context: FaultContext, target: str) -> list[str]:
    return [node.http for node in context.cluster.topology.nodes if node.name != target]


def _empty_data_directory(context: FaultContext, target: str) -> None:
    """Delete the contents of the data directory, but keep the directory: it may be a mount point."""
    for entry in context.cluster.topology.data_dir(target).iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


# Lag: a follower stays down until the others have compacted the log entries it needs, so it must install a snapshot.
#
# The nodes must take snapshots often (KV_SNAPSHOT_LOG_BYTES). The fault writes a few MiB itself.

_LAG_S_MAX: Final = 60.0
_FILLER_BYTES: Final = 3 * limits.SEGMENT_BYTES
_SNAPSHOTS_TAKEN_METRIC: Final = "kv_snapshots_taken_total"
_SNAPSHOTS_INSTALLED_METRIC: Final = "kv_snapshots_installed_total"


class Lag(Fault):
    """Keeps a follower down until the others have compacted the entries that it lacks, so that it needs a snapshot.

    Logs are compacted in whole segments, so the fault writes several segments of data meanwhile.
    """

    name = "lag"
    title = "a follower stays down until the log is compacted, and then needs a snapshot"
    nodes_min = 3

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        leader = await context.leader()
        target = context.rng.choice([name for name in context.names if name != leader])
        others = [name for name in context.names if name != target]

        await in_thread(context.cluster.kill, target)
        injection = Injection([target], duration_s=0.0)
        try:
            yield injection
            await self._force_compaction(context, others)
        finally:
            await in_thread(context.cluster.start, target)

        await in_thread(context.cluster.wait_ready, [target], READY_S_MAX)
        await _wait_metric_above(
            context, target, _SNAPSHOTS_INSTALLED_METRIC, bound=0, failure="no snapshot was installed"
        )
        injection.effects.append(f"{target} installed a snapshot")

    async def _force_compaction(self, context: FaultContext, others: list[str]) -> None:
        endpoints = [context.cluster.topology.node(name).http for name in others]
        async with context.client(_LAG_S_MAX, endpoints) as client:
            for _ in range(_FILLER_BYTES // limits.VALUE_BYTES_MAX):
                await client.put(FILLER_KEY, context.rng.randbytes(limits.VALUE_BYTES_MAX))

            before = [await context.metric(name, _SNAPSHOTS_TAKEN_METRIC) for name in others]
            for name, taken in zip(others, before, strict=True):
                await _wait_metric_above(context, name, _SNAPSHOTS_TAKEN_METRIC, taken, "no snapshot was taken")
            await client.put(FILLER_KEY, b"")  # leave no large value behind


async def _wait_metric_above(context: FaultContext, name: str, sample: str, bound: float, failure: str) -> None:
    """Poll the metric `sample` of node `name` until it exceeds `bound`. Raises NotReady."""
    deadline = time.monotonic() + _LAG_S_MAX
    while await context.metric(name, sample) <= bound:
        if time.monotonic() >= deadline:
            raise NotReady(f"{failure} at {name} within {_LAG_S_MAX:g} s")
        await asyncio.sleep(_POLL_S)
