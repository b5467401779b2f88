"""The schedule of Python's cycle collector: frequent short scans of new objects, and rare full collections.

A full collection visits every element of every container: about 0.1 s for a million keys. So each object is scanned
while it is young, and then frozen. Reference counting still frees frozen objects; only a cycle that outlives its first
scan stays. A full collection finds those, and runs only when the process has grown by more than its data explains.

A process reuses what a collection has freed before it grows again. So once a full collection has found much garbage,
the next one is also due when as many blocks have been allocated again. Otherwise each would start at a higher peak.
"""

import asyncio
import gc
import resource
import sys
import time
from collections.abc import Callable
from itertools import chain, starmap
from typing import Final

import structlog

from kvstore import limits
from kvstore.util import slices

# The cycle collector's scans of new objects.
GC_INTERVAL_S: Final = 0.2
GC_NEW_OBJECTS_MIN: Final = 2_000  # fewer are not scanned yet
GC_NEW_OBJECTS_MAX: Final = 20_000  # so many are scanned at once, by Python's own schedule
GC_NEW_ELEMENTS_MAX: Final = 400_000  # in new lists; more are frozen without a scan
# The growth of a process, beyond that of its data, that causes a scan of all objects.
GC_GROWTH_MEMORY_SHARE: Final = 0.125
GC_GROWTH_BYTES_MAX: Final = 512 << 20
GC_GARBAGE_BLOCKS_MIN: Final = 100_000  # a scan that frees so many allocations is repeated without further growth

log = structlog.get_logger()


def peak_resident_bytes() -> int:
    """The most memory that this process has had."""
    unit_bytes = 1 if sys.platform == "darwin" else 1_024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def raise_threshold() -> None:
    """Make Python's own schedule scan less often: reference counting frees requests, and the rest is rarely garbage."""
    gc.set_threshold(GC_NEW_OBJECTS_MAX, *gc.get_threshold()[1:])


def _new_objects() -> int:
    """Roughly the containers that were created since the last full collection, and still exist."""
    young, *collections = gc.get_count()
    return young + gc.get_threshold()[0] * sum(collections)


def _new_list_elements() -> int:
    """The total length of the lists that are not frozen."""
    # This is `sum(len(item) for item in gc.get_objects() if isinstance(item, list))` as one call without bytecode.
    # So no other thread runs meanwhile: it would fail to resize a tuple that is listed here.
    new_objects = chain.from_iterable(starmap(gc.get_objects, [()]))
    return sum(map(list.__len__, filter(list.__instancecheck__, new_objects)))


def collect_new_objects() -> None:
    """Scan and freeze the objects that are not frozen yet."""
    if _new_list_elements() > GC_NEW_ELEMENTS_MAX:  # the copies for large replies: too slow to scan
        gc.freeze()
    elif _new_objects() >= GC_NEW_OBJECTS_MIN:
        gc.collect()
        gc.freeze()


class GarbageCollector:
    """Runs the collections of a process that may use `memory_bytes`.

    `data_bytes` estimates the memory of its state and log.
    `failed_bytes` is the size of all failed writes: an error that is raised again can hold its request in a cycle.
    """

    def __init__(self, memory_bytes: int, data_bytes: Callable[[], int], failed_bytes: Callable[[], int]) -> None:
        self._growth_bytes_max = min(int(memory_bytes * GC_GROWTH_MEMORY_SHARE), GC_GROWTH_BYTES_MAX)
        self._data_bytes = data_bytes
        self._failed_bytes = failed_bytes
        self._peak_data_bytes = 0

        # As of the last full collection.
        self._last_overhead_bytes = self._overhead_bytes()
        self._last_failed_bytes = failed_bytes()

        self._freed_blocks_max = 0  # by one full collection
        self._due_at_blocks: int | None = None

    async def run(self) -> None:
        """Collect until cancelled."""
        gc.freeze()  # everything that is loaded by now stays
        while True:
            await asyncio.sleep(GC_INTERVAL_S)
            await slices.take(limits.TURN_ITEMS_MAX)  # a turn without other long work
            if self.is_full_collection_due():
                self.collect_all()
            else:
                collect_new_objects()

    def is_full_collection_due(self) -> bool:
        """Whether garbage may have piled up among the frozen objects."""
        grown = self._overhead_bytes() - self._last_overhead_bytes
        failed = self._failed_bytes() - self._last_failed_bytes
        return (
            grown >= max(self._growth_bytes_max, self._peak_data_bytes)  # the estimate of large data is less exact
            or min(grown, failed) >= limits.FAILED_WRITES_UNCOLLECTED_BYTES_MAX
            or (self._due_at_blocks is not None and sys.getallocatedblocks() >= self._due_at_blocks)
        )

    def collect_all(self) -> None:
        """Scan and freeze all objects."""
        self._last_overhead_bytes = self._overhead_bytes()
        self._last_failed_bytes = self._failed_bytes()

        blocks_before = sys.getallocatedblocks()
        began_s = time.monotonic()
        gc.unfreeze()
        gc.collect()
        gc.freeze()
        blocks_after = sys.getallocatedblocks()
        freed_blocks = blocks_before - blocks_after
        duration_ms = round(1000 * (time.monotonic() - began_s))
        log.info("full_collection", ms=duration_ms, blocks=blocks_after, freed=freed_blocks)

        self._freed_blocks_max = max(self._freed_blocks_max, freed_blocks)
        if self._freed_blocks_max >= GC_GARBAGE_BLOCKS_MIN:
            self._due_at_blocks = blocks_after + max(self._freed_blocks_max, blocks_after // 2)

    def _overhead_bytes(self) -> int:
        """The peak memory of the process that its data does not explain."""
        self._peak_data_bytes = max(self._peak_data_bytes, self._data_bytes())
        return peak_resident_bytes() - self._peak_data_bytes
