"""Races that are one commit wide. On fast disks, a workload meets such a moment hardly ever."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvcluster import faults
from kvjepsen.checking.probes import RACES, Outcome
from kvjepsen.nemesis.fault import READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LeaseNotFound, LocalError

_SYNC_MS: Final = (60, 80)
_LINK_DELAY_MS: Final = 100

_LEASE_S: Final = 1.0
_KEEPALIVE_OFFSETS_S: Final = tuple(ms / 1_000 for ms in range(-200, 200, 20))  # from the expected expiry
_EXPIRY_COMMITTED_S: Final = 0.3
_MARGIN_S: Final = 0.01  # nodes count time in whole milliseconds


class Races(Fault):
    """Slows every commit. Then aims requests at the entries that a leader appends by itself."""

    name = "races"
    title = "all syncs are slow, and requests arrive while a lease expires or a new leader begins"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS, Requirement.FAULT_AGENT})
    nodes_min = 3
    probes = (RACES,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        names = context.names
        injection = Injection(names, duration_s=0.0)
        yield injection

        try:
            await context.send_command(names, slow_sync_ms=list(_SYNC_MS))
            await _renew_while_expiring(context, context.random_node())
            await _read_from_new_leader(context)
        finally:
            await context.send_command(names, slow_sync_ms=[0, 0])


async def _renew_while_expiring(context: FaultContext, node: str) -> None:
    """Renew leases at `node` around their expiry. An acknowledged keepalive must hold for a whole time to live."""

    async def race(client: AsyncClient, offset_s: float) -> None:
        with suppress(KvError, LocalError):  # a request that fails proves nothing
            lease = await client.grant(_LEASE_S)
            await asyncio.sleep(_LEASE_S + offset_s)
            renewed_until = time.monotonic() + _LEASE_S
            if lease not in (await client.keep_alive(lease)).leases:
                return

            await asyncio.sleep(_EXPIRY_COMMITTED_S)
            outcome: Outcome = "held"
            try:
                await client.lease_status(lease)
            except LeaseNotFound:
                outcome = "broken" if time.monotonic() < renewed_until - _MARGIN_S else "undecided"
            what = f"a keepalive of the expiring lease {lease}, which ended anyway"
            context.record_probe(node, RACES, what, outcome)

    async with context.client_of([node], READY_S_MAX) as client:
        await asyncio.gather(*(race(client, offset_s) for offset_s in _KEEPALIVE_OFFSETS_S))


async def _read_from_new_leader(context: FaultContext) -> None:
    """Cut off the leader when only it knows that a write is committed. Reads at its successor must see that write."""
    leader = await context.leader_or_random_node()
    key = f"{context.new_prefix()}key"

    async def read(node: str) -> None:
        async with context.client_of([node], READY_S_MAX) as client:
            record = await context.insist(lambda: client.get(key))
        what = f"a read during an election, which misses {key}, the old leader's last write"
        context.record_probe(node, RACES, what, "broken" if record is None else "held")

    outgoing = [(leader, follower) for follower in context.others(leader)]
    await in_thread(faults.delay, context.cluster.topology, outgoing, _LINK_DELAY_MS)
    async with context.client_of([leader], READY_S_MAX) as client:
        await context.insist(lambda: client.put(key, b""))
        async with context.cut_off([leader]):  # this drops the delayed commit index
            await asyncio.gather(*map(read, context.others(leader)))
