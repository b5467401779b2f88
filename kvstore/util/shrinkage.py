"""Notices when a size has fallen for good, so that the disk space or memory behind it can be returned."""

from typing import Any, Final

# Disk space and memory are returned once the state has shrunk by this share of its peak.
RECLAIM_SHARE_MIN: Final = 0.2

# A dict or set that has just grown takes at most this much for each item.
_TABLE_ITEM_BYTES_MAX: Final = 128
_SMALL_TABLE_BYTES: Final = 512


def shrink(table: Any) -> None:
    """Rebuild a dict or set in place if most of it is unused, and keep a dict's order. Call it after removing items.

    Python resizes them only when items are added. The amortized cost is constant.
    """
    if table.__sizeof__() > _SMALL_TABLE_BYTES + _TABLE_ITEM_BYTES_MAX * len(table):
        items = table.copy()
        table.clear()
        table.update(items)


class ShrinkDetector:
    """Follows a size in bytes. Returning space costs in proportion to what is left, so a fall counts only if it is at
    least `bytes_min` and a share of the peak, and has ended.
    """

    def __init__(self, bytes_min: int, size: int = 0) -> None:
        self._bytes_min = bytes_min
        self._peak = size
        self._last = size

    @property
    def freed_bytes(self) -> int:
        """How far the last sample is below the peak."""
        return self._peak - self._last

    def reset(self, size: int) -> None:
        """Start again from `size`, after the space has been returned."""
        self._peak = size
        self._last = size

    def has_shrunk(self, size: int) -> bool:
        """Records a periodic sample. True until `reset` once space is worth returning."""
        is_still_falling = self._last - size >= self._bytes_min // 8 + 1
        self._peak = max(self._peak, size)
        self._last = size
        return not is_still_falling and self.freed_bytes >= max(self._bytes_min, self._peak * RECLAIM_SHARE_MIN)
