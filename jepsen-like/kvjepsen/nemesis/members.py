"""Membership changes: a member is removed under load, wiped, and added again, as a learner and then as a voter."""

import asyncio
import random
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvcluster import faults
from kvcluster.supervisor import Cluster, NotReady
from kvjepsen.checking.probes import GUARDS, SURVIVAL
from kvjepsen.nemesis import guards
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.nemesis.survival import LastWrites
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError

_RESPONSE_S_MAX: Final = 5.0
_POLL_S: Final = 0.05
# What the founder writes while it is the only member fills more than one append, so a replay can stop halfway.
_FOUNDER_WRITES: Final = 48
_FOUNDER_VALUE_BYTES: Final = 64 << 10
_CATCH_UP_MBIT_PER_S: Final = 24.0
_HANDOFF_DELAY_MS: Final = 20  # so that writes at ONE are pending when the removal begins
_INTERRUPTION_S: Final = 1.0  # several election timeouts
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
    probes = (GUARDS, SURVIVAL)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = context.founder if context.founder and context.rng.random() < 0.5 else context.random_node()
        injection = Injection([target], duration_s=0.0)
        yield injection

        writes = LastWrites(context, [target], ("one",))
        await in_thread(faults.delay, context.cluster.topology, context.links_of([target]), _HANDOFF_DELAY_MS)
        async with writes.writing():
            await remove_member(context, target, force=False)
            await guards.try_non_member(context, target, "a removed member")
        await in_thread(faults.heal, context.cluster.topology)
        injection.effects.append(f"{target} removed")

        await in_thread(context.cluster.kill, target)
        await wipe_member(context, target)
        interruption = await self._add_and_interrupt(context, target)
        await _wait_until_voter(context, target)
        injection.effects.append(f"{target} added, {interruption} while it caught up, and votes")
        await writes.check_healed()

    async def _add_and_interrupt(self, context: FaultContext, target: str) -> str:
        """Add `target`. Once it has its first entries, cut it off, and perhaps restart it. Returns what was done."""
        cluster = context.cluster
        restarts = context.rng.random() < 0.5
        links = context.links_of([target])

        await in_thread(faults.throttle, cluster.topology, links, _CATCH_UP_MBIT_PER_S)
        try:
            await _add_learner(context, target)
            await context.wait_metric_above(target, _COMMIT_INDEX_METRIC, bound=1, failure="no entry arrived")
            await in_thread(faults.stall, cluster.topology, links)
            if restarts:
                await in_thread(cluster.kill, target)
                await in_thread(cluster.start, target)
                await context.wait_until_responding(target)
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
            await in_thread(context.cluster.check_alive, [target] if request is None else [])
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
