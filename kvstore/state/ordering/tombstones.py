"""The tombstones of deleted keys, bounded in number and size."""

from collections.abc import Mapping
from typing import Final

from kvstore.model.features import FEATURE_LEVEL, TOMBSTONE_BYTES_BOUND
from kvstore.model.settings import TOMBSTONES_MAX
from kvstore.state.base.keyspace import Keyspace
from kvstore.state.base.records import RawTombstone

_TOMBSTONE_BYTES: Final = 300
# Part of the format. Keys may take so much for each tombstone that `tombstones_max` allows, and at least this in all.
_TOMBSTONE_KEY_BYTES: Final = 256
_TOMBSTONE_KEYS_BYTES_MIN: Final = 32 << 20
_TOMBSTONES_DROPPED_FOR_SIZE: Final = 16


class Tombstones(Keyspace[RawTombstone]):
    """The tombstones by key and by age, with the total size of their keys."""

    __slots__ = ("_key_bytes",)

    def __init__(self) -> None:
        super().__init__(by_age=True)
        self._key_bytes = 0

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the tombstones."""
        return _TOMBSTONE_BYTES * len(self) + self._key_bytes

    def put(self, key: bytes, value: RawTombstone) -> None:
        """Add a tombstone for `key`, which has none."""
        self._key_bytes += len(key)
        super().put(key, value)

    def replace(self, key: bytes, value: RawTombstone) -> None:
        """Replace the tombstone of `key`. It keeps its age."""
        super().put(key, value)

    def remove(self, key: bytes) -> RawTombstone:
        """Remove and return the tombstone of `key`, which has one."""
        self._key_bytes -= len(key)
        return super().remove(key)

    def excess(self, settings: Mapping[str, int]) -> int:
        """How many of the oldest tombstones to drop after one was added."""
        count_max = settings[TOMBSTONES_MAX]
        is_too_large = self._key_bytes > max(_TOMBSTONE_KEY_BYTES * count_max, _TOMBSTONE_KEYS_BYTES_MIN)
        if is_too_large and settings.get(FEATURE_LEVEL, 1) >= TOMBSTONE_BYTES_BOUND:
            # A few at a time: dropping all that an older version has kept would take too long for one entry.
            return max(len(self) - count_max, _TOMBSTONES_DROPPED_FOR_SIZE)
        return max(len(self) - count_max, 0)
