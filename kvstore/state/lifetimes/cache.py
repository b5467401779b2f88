"""What each Redis database that evicts records about its keys. `eviction_policies` updates it, and has the rules."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from kvstore import limits
from kvstore.model.primitives import database_prefix
from kvstore.model.settings import EVICT_ANY, EVICT_VOLATILE
from kvstore.state.lifetimes.deadline_index import DEADLINE_BITS, DeadlineIndex

INDEX_BYTES: Final = 96
"""The memory that a key takes in one index of a `Cache`, in bytes. Part of the format."""

_VALUE_END: Final = 1 << DEADLINE_BITS

# The kinds of snapshot rows.
_EVICTABLE_ROW: Final = 0
_SPARED_ROW: Final = 1
_UNPINNED_LOCK_ROW: Final = 2


class Cache:
    """The keys of one database, each either evictable or spared.

    `clock` counts the writes of evictable keys, and `evictable` maps each to the reading of its last use. `spared` maps
    the others to their sizes. `pending_pins` has possible locks that lack a deadline to carry their pin, each with
    a number that orders them by age. The keys from `scan_from` on have yet to be classified under the present policy;
    it is None when all are. `is_upgrading`: that scan began with the upgrade to feature level 9.
    """

    __slots__ = (
        "clock",
        "evictable",
        "is_upgrading",
        "pending_pins",
        "policy",
        "prefix",
        "protected",
        "scan_from",
        "spared",
        "spared_bytes",
    )

    def __init__(self, database: int, policy: int, *, is_upgrading: bool) -> None:
        self.prefix = database_prefix(database)
        self.policy = policy
        self.is_upgrading = is_upgrading

        self.clock = 0
        self.spared_bytes = 0
        self.evictable: DeadlineIndex[bytes] = DeadlineIndex(b"evictable")
        self.spared: DeadlineIndex[bytes] = DeadlineIndex(b"spared")
        self.pending_pins: DeadlineIndex[bytes] = DeadlineIndex(b"unpinned")

        self.scan_from: bytes | None = self.prefix
        self.protected: tuple[bytes, ...] | None = None
        """The protected prefixes that overlap the database. Computed on demand, and not in snapshots."""

    def __contains__(self, name: bytes) -> bool:
        return self.evictable.get(name) is not None or self.spared.get(name) is not None

    @property
    def index_bytes(self) -> int:
        """The memory of this object, in bytes."""
        return INDEX_BYTES * (len(self.evictable) + len(self.spared) + len(self.pending_pins))

    @property
    def digest(self) -> int:
        """A hash of the indexes."""
        return self.evictable.digest + self.spared.digest + self.pending_pins.digest

    def rescan(self) -> None:
        """Have all keys classified again."""
        self.scan_from = self.prefix
        self.protected = None

    def overlaps(self, prefix: bytes) -> bool:
        """Whether a key of this database can begin with `prefix`."""
        return prefix.startswith(self.prefix) or self.prefix.startswith(prefix)

    def remove(self, name: bytes) -> int:
        """Remove `name` from the evictable or spared keys. Returns its last use; 0 if it was not evictable."""
        self.spared_bytes -= self.spared.pop(name) or 0
        return self.evictable.pop(name) or 0

    def spare(self, name: bytes, size: int) -> None:
        """Add `name` to the spared keys."""
        self.spared.put(name, size)
        self.spared_bytes += size

    def touch(self, names: Iterable[bytes], interned: Callable[[bytes], bytes]) -> None:
        """Record reads. They do not advance the clock, so that reads alone make no other key cold."""
        for name in names:
            if self.evictable.get(name) is not None:
                self.evictable.put(interned(name), self.clock)

    def is_cold(self, name: bytes) -> bool:
        """Whether `name` is evictable, and at least halfway from its last use to being the next victim."""
        last_use = self.evictable.get(name)
        if last_use is None or last_use >= self.clock:
            return False
        oldest_use, _ = self.evictable.first()
        return 2 * last_use <= oldest_use + self.clock

    def least_recently_used(self) -> Iterator[bytes]:
        """The evictable keys in the order of their eviction. The iterator is invalid after any change."""
        return (name for _, name in self.evictable.between(0, _VALUE_END))

    # -- snapshots

    def header(self) -> tuple[int, bool, int, bytes | None]:
        """The fields for a snapshot's header."""
        return self.policy, self.is_upgrading, self.clock, self.scan_from

    @classmethod
    def from_header(cls, database: Any, header: Any) -> Cache:
        """The inverse of `header`. Raises ValueError or TypeError if it is malformed."""
        policy, is_upgrading, clock, scan_from = header
        if not (0 < database < limits.REDIS_DATABASES and policy in (EVICT_VOLATILE, EVICT_ANY) and _is_value(clock)):
            raise ValueError("a malformed cache")

        cache = cls(database, policy, is_upgrading=bool(is_upgrading))
        if scan_from is not None and not (type(scan_from) is bytes and scan_from.startswith(cache.prefix)):
            raise ValueError("a malformed position in a cache")
        cache.clock = clock
        cache.scan_from = scan_from
        return cache

    def rows(self) -> Iterator[tuple[int, int, bytes]]:
        """Snapshot rows of the indexes as they are now: (0 evictable, 1 spared, 2 unpinned lock; value; name)."""
        indexes = [index.copy_entries() for index in (self.evictable, self.spared, self.pending_pins)]
        return ((kind, *entry) for kind, entries in enumerate(indexes) for entry in entries)

    def load(self, kind: Any, value: Any, name: bytes) -> None:
        """Load a row that `rows` produced. Raises ValueError if it is malformed."""
        if kind not in (_EVICTABLE_ROW, _SPARED_ROW, _UNPINNED_LOCK_ROW) or not _is_value(value):
            raise ValueError("a malformed key of a cache")

        if kind == _EVICTABLE_ROW:
            self.evictable.put(name, value)
        elif kind == _SPARED_ROW:
            self.spare(name, value)
        else:
            self.pending_pins.put(name, value)


def _is_value(value: object) -> bool:
    return type(value) is int and 0 <= value < _VALUE_END
