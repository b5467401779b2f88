"""The last guard against the kernel's out-of-memory killer. The quota uses estimates; this uses the kernel's figures.

MG1. A node is low on memory when less than a margin is available under one of its limits: `memory_bytes_max`, a control
     group's, or the machine's. Writes that add data are then refused (`kvstore.node.health.low_memory`).
MG2. A limit is ignored while the node itself uses only a small share of it. Other programs have caused the shortage,
     and stopping the cluster's writes would not end it.
MG3. A process keeps much of the memory that deletes have freed, and reuses it. So writes also resume while the data is
     clearly smaller than when memory ran low, unless the available memory falls further or is almost gone.
"""

import asyncio
import math
import os
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.node.admission.quota import format_mib
from kvstore.node.node import Node
from kvstore.runtime import memory
from kvstore.runtime.memory import MemoryLimit

# The margin is a share of the limit, and a step is a share of the margin.
MEMORY_MARGIN_SHARE: Final = 0.15
MEMORY_MARGIN_BYTES_MAX: Final = 512 << 20
MEMORY_MARGIN_STEP_SHARE: Final = 0.25
MEMORY_OWN_SHARE_MIN: Final = 0.15
MEMORY_SMALL_NODE_CHECK_S: Final = 0.5  # while no limit applies to the node (MG2)
MEMORY_LIMITS_REREAD_S: Final = 5.0
# How often free pages are returned while memory is low.
LOW_MEMORY_TRIM_S: Final = 2.0


class _Shortage(NamedTuple):
    """The figures at the last significant fall of the available memory."""

    available_bytes: int
    data_bytes: int


def _margin_bytes(limit: MemoryLimit) -> int:
    return min(int(limit.total_bytes * MEMORY_MARGIN_SHARE), MEMORY_MARGIN_BYTES_MAX)


def tightest_limit(candidates: Iterable[MemoryLimit], resident_bytes: int) -> MemoryLimit | None:
    """The limit that is nearest to its margin, among those that apply to a node of `resident_bytes` (MG2)."""
    relevant = (limit for limit in candidates if resident_bytes >= limit.total_bytes * MEMORY_OWN_SHARE_MIN)
    return min(relevant, key=lambda limit: limit.available_bytes - _margin_bytes(limit), default=None)


class ShortageDetector:
    """Decides from periodic measurements whether the data may grow (MG1, MG3)."""

    def __init__(self) -> None:
        self._shortage: _Shortage | None = None

    def is_low(self, limit: MemoryLimit | None, data_bytes: int) -> bool:
        """Record a measurement, and return whether writes that add data must be refused."""
        if limit is None or limit.available_bytes >= _margin_bytes(limit):
            self._shortage = None
            return False

        step_bytes = _margin_bytes(limit) * MEMORY_MARGIN_STEP_SHARE
        if self._shortage is None or limit.available_bytes < self._shortage.available_bytes - step_bytes:
            self._shortage = _Shortage(limit.available_bytes, data_bytes)

        is_almost_gone = limit.available_bytes < step_bytes
        has_data_shrunk = data_bytes <= self._shortage.data_bytes - step_bytes
        return is_almost_gone or not has_data_shrunk


class MemoryGuard:
    """Measures a node's memory. `bytes_max` is its setting `memory_bytes_max`; `workers` returns their process ids."""

    def __init__(self, node: Node, bytes_max: int, workers: Callable[[], Iterable[int]]) -> None:
        self._node = node
        self._bytes_max = bytes_max
        self._workers = workers

    def resident_bytes(self) -> int:
        """The memory of the node and its workers."""
        return sum(map(memory.resident_bytes, (os.getpid(), *self._workers())))

    def current_limits(self) -> list[MemoryLimit]:
        """All limits of the node, as they are now."""
        memory_limits = memory.system_limits()
        if self._bytes_max:
            available = max(self._bytes_max - self.resident_bytes(), 0)
            memory_limits.append(MemoryLimit("'memory_bytes_max'", self._bytes_max, available))
        return memory_limits

    async def run(self) -> None:
        """Measure and report until cancelled."""
        detector = ShortageDetector()
        now = asyncio.get_running_loop().time
        lowest_limit_bytes = 0
        reread_at = -math.inf
        trim_at = -math.inf
        is_small = False

        while True:
            await asyncio.sleep(MEMORY_SMALL_NODE_CHECK_S if is_small else limits.MEMORY_CHECK_S)

            resident = self.resident_bytes()
            limit = None
            # A small node reads the system's figures rarely, only to notice that a limit was lowered.
            if resident >= lowest_limit_bytes * MEMORY_OWN_SHARE_MIN or now() >= reread_at:
                memory_limits = self.current_limits()
                reread_at = now() + MEMORY_LIMITS_REREAD_S
                lowest_limit_bytes = min(candidate.total_bytes for candidate in memory_limits)
                limit = tightest_limit(memory_limits, resident)
            is_small = limit is None

            is_low = detector.is_low(limit, self._node.machine.contents.data_bytes())
            await self._node.low_memory.report(_describe(limit, resident) if is_low and limit else None)
            if is_low and now() >= trim_at:  # freed buffers may be all that is missing
                await memory.trim_heap()
                trim_at = now() + LOW_MEMORY_TRIM_S


def _describe(limit: MemoryLimit, resident_bytes: int) -> str:
    return (
        f"the node uses {format_mib(resident_bytes)} of memory; {limit.source} allows {format_mib(limit.total_bytes)}, "
        f"of which {format_mib(limit.available_bytes)} are available"
    )
