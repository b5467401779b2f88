"""Makes the logs grow, at a pace that suits small and production sizes alike."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvjepsen.nemesis.fault import FILLER_KEY, FaultContext
from kvjepsen.programs.small_sizes import SEGMENT_BYTES
from kvstore import limits
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

_GROWTH: Final = 1.1
_WRITE_S_MAX: Final = 5.0
_PAUSE_S: Final = 0.01


@asynccontextmanager
async def filling_log(context: FaultContext, nodes: Sequence[str]) -> AsyncIterator[None]:
    """Write ever larger values through `nodes` during the block. The first is larger than a small segment."""

    async def fill() -> None:
        size = SEGMENT_BYTES
        async with context.client_of(nodes, _WRITE_S_MAX) as client:
            while True:
                with suppress(KvError, LocalError):
                    await client.put(FILLER_KEY, bytes(size))  # zeros keep the snapshots small
                    size = min(int(size * _GROWTH), limits.VALUE_BYTES_MAX)
                await asyncio.sleep(_PAUSE_S)

    async with Tasks("filler") as tasks:
        tasks.start(fill())
        yield
