"""A fault that makes stored data reach its limit, `data_bytes_max`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvjepsen.nemesis.fault import FILLER_KEY, EffectScope, Fault, FaultContext, Injection
from kvjepsen.run.capabilities import Requirement
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError, StorageFull

_HEADROOM_BYTES: Final = (16 << 10, 128 << 10)
_FILLER_BYTES: Final = 256 << 10
_PUTS_MAX: Final = 10


class MemoryFull(Fault):
    """Makes the stored data exceed its size limit on every node.

    Each node gets a different limit, slightly above its current size. One large key exceeds them all, and is deleted
    when the fault ends.
    """

    name = "memory-full"
    title = "stored data reaches its bound on every node"
    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    effect_scope = EffectScope.NODES
    nodes_min = 1

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        injection = Injection(context.names)
        key = FILLER_KEY + b"/memory"
        async with AsyncClient(context.cluster.topology.endpoints, timeout_s=2.0, tls=context.cluster.tls) as client:
            try:
                for name in context.names:
                    await context.send_command([name], data_room=context.rng.randint(*_HEADROOM_BYTES))
                if await _write_until_full(client, key):
                    injection.effects.append("507 storage_full")
                yield injection
            finally:
                with suppress(KvError, LocalError):
                    await client.delete(key)
                await context.send_command(context.names, data_room=None)


async def _write_until_full(client: AsyncClient, key: bytes) -> bool:
    """Put a growing value until it is rejected as StorageFull. Return whether it was."""
    for count in range(1, _PUTS_MAX + 1):
        try:
            await client.put(key, bytes(min(count, 4) * _FILLER_BYTES))
        except StorageFull:
            return True
        except (KvError, LocalError):
            continue
    return False
