"""A fault that makes stored data reach its limit, `data_bytes_max`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvjepsen.nemesis.disks import write_until_full
from kvjepsen.nemesis.fault import FILLER_KEY, EffectScope, Fault, FaultContext, Injection
from kvjepsen.run.capabilities import Requirement
from kvstore.errors import KvError, LocalError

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
        async with context.client(timeout_s=2.0) as client:
            try:
                for name in context.names:
                    await context.send_command([name], data_room=context.rng.randint(*_HEADROOM_BYTES))
                growing_values = (bytes(min(count, 4) * _FILLER_BYTES) for count in range(1, _PUTS_MAX + 1))
                if await write_until_full(client, key, growing_values):
                    injection.effects.append("507 storage_full")
                yield injection
            finally:
                with suppress(KvError, LocalError):
                    await client.delete(key)
                await context.send_command(context.names, data_room=None)
