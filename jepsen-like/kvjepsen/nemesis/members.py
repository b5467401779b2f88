"""Membership changes, and a follower that falls so far behind that it needs a snapshot."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvcluster.supervisor import NotReady
from kvjepsen.nemesis.fault import FILLER_KEY, READY_S_MAX, Fault, Field, Struck
from kvjepsen.run.capabilities import Need
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError

# Membership changes: a member is removed under load, wiped, and added again, first as a learner and then as a voter.

_ANSWER_S_MAX: Final = 5.0
_POLL_S: Final = 0.05


class Membership(Fault):
    """Removes any member, even the leader, without force: it first hands over the writes it acknowledged at ONE."""

    name = "membership"
    title = "a member is removed, wiped, and added again until it votes"
    needs = frozenset({Need.PROCESSES})
    nodes_min = 3

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        victim = field.any()
        await remove(field, victim, force=False)
        struck = Struck([victim], effects=[f"{victim} removed"])
        try:
            await field.blocking(field.cluster.kill, victim)
            yield struck
        finally:
            await wipe(field, victim)
            await add(field, victim)
        struck.effects.append(f"{victim} added, caught up, and votes")


async def remove(field: Field, victim: str, *, force: bool) -> None:
    """Remove `victim` from the cluster, retrying through the other nodes until it is gone. Raises NotReady."""
    await _until(
        field,
        victim,
        lambda client: client.remove_member(victim, force=force, timeout_s=_ANSWER_S_MAX),
        lambda member: member is None,
        "was not removed",
    )


async def wipe(field: Field, victim: str) -> None:
    """Empty the data directory of `victim`, which must not be running."""
    await field.blocking(_empty, field, victim)
    field.observe(victim, {"role": None, "wiped": True})


async def add(field: Field, victim: str) -> None:
    """Start `victim` on its empty directory, add it to the cluster, and wait until it votes. Raises NotReady."""
    peer = field.cluster.topology.node(victim).peer
    await field.blocking(field.cluster.start, victim)
    await _until(
        field,
        victim,
        lambda client: client.add_member(victim, peer, timeout_s=_ANSWER_S_MAX),
        lambda member: member is not None,
        "was not added",
    )
    await _until(
        field,
        victim,
        None,
        lambda member: member is not None and member["voter"] and member["reachable"],
        "does not vote",
    )


async def _until(
    field: Field,
    victim: str,
    ask: Callable[[AsyncClient], Any] | None,
    wanted: Callable[[dict[str, Any] | None], bool],
    otherwise: str,
) -> None:
    """Repeat the request `ask` at the other nodes until their member entry for `victim` satisfies `wanted`."""
    others = [node.http for node in field.cluster.topology.nodes if node.name != victim]
    deadline, problem = time.monotonic() + READY_S_MAX, ""
    async with AsyncClient(others, timeout_s=_ANSWER_S_MAX, tls=field.cluster.tls) as client:
        while True:
            with suppress(KvError, LocalError):
                view = await client.cluster_document()
                if wanted(next((each for each in view["members"] if each["name"] == victim), None)):
                    return
            if time.monotonic() >= deadline:
                raise NotReady(f"{victim} {otherwise} within {READY_S_MAX:g} s. {problem}")
            try:
                if ask is not None:
                    await ask(client)
            except (KvError, LocalError) as error:
                problem = str(error)
            await asyncio.sleep(_POLL_S)


def _empty(field: Field, victim: str) -> None:
    """Delete the contents of the data directory, but keep the directory: it may be a mount point."""
    for entry in field.cluster.topology.data_dir(victim).iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


# Lag: a follower stays down until the others have compacted the log entries it needs, so it must install a snapshot.
#
# The nodes must take snapshots often (KV_SNAPSHOT_LOG_BYTES). The fault writes a few MiB itself.

_LAG_S_MAX: Final = 60.0
_FILLER_BYTES: Final = 3 * limits.SEGMENT_BYTES
_TAKEN: Final = "kv_snapshots_taken_total"
_INSTALLED: Final = "kv_snapshots_installed_total"


class Lag(Fault):
    """Logs are compacted in whole segments, so this writes several segments while the victim is down."""

    name = "lag"
    title = "a follower is dead until the others have cut the log that it needs: it gets a snapshot"
    needs = frozenset({Need.PROCESSES})
    nodes_min = 3

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        leader = await field.leader()
        victim = field.rng.choice([name for name in field.names if name != leader])
        others = [name for name in field.names if name != victim]
        await field.blocking(field.cluster.kill, victim)
        struck = Struck([victim], held_s=0.0)
        try:
            yield struck
            await self._force_compaction(field, others)
        finally:
            await field.blocking(field.cluster.start, victim)
        await field.blocking(field.cluster.wait_ready, [victim], READY_S_MAX)
        await self._until_above(field, victim, _INSTALLED, 0, "no snapshot was installed")
        struck.effects.append(f"{victim} installed a snapshot")

    async def _force_compaction(self, field: Field, others: list[str]) -> None:
        endpoints = [field.cluster.topology.node(name).http for name in others]
        async with AsyncClient(endpoints, timeout_s=_LAG_S_MAX, tls=field.cluster.tls) as client:
            for _ in range(_FILLER_BYTES // limits.VALUE_BYTES_MAX):
                await client.put(FILLER_KEY, field.rng.randbytes(limits.VALUE_BYTES_MAX))
            before = [await field.metric(name, _TAKEN) for name in others]
            for name, taken in zip(others, before, strict=True):
                await self._until_above(field, name, _TAKEN, taken, "no snapshot was taken")
            await client.put(FILLER_KEY, b"")

    async def _until_above(self, field: Field, name: str, sample: str, bound: float, otherwise: str) -> None:
        """Poll the metric `sample` of node `name` until it exceeds `bound`. Raises NotReady."""
        deadline = time.monotonic() + _LAG_S_MAX
        while await field.metric(name, sample) <= bound:
            if time.monotonic() >= deadline:
                raise NotReady(f"{otherwise} at {name} within {_LAG_S_MAX:g} s")
            await asyncio.sleep(_POLL_S)
