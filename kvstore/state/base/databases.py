"""The Redis databases: which one a name belongs to, and the size of each."""

from collections.abc import Iterable
from typing import Final

from kvstore import limits
from kvstore.model.primitives import DATABASE_PREFIXES

_DATABASE_BY_PREFIX: Final = {prefix: number for number, prefix in enumerate(DATABASE_PREFIXES, 1)}


def database_of(name: bytes) -> int:
    """The number of the Redis database that the key `name` belongs to: 3 for `__db3__:x`, and 0 for `x`."""
    if name[:4] != b"__db":
        return 0
    # The number has one or two digits, so the colon that ends the prefix is at position 7 or 8.
    return _DATABASE_BY_PREFIX.get(name[: name.find(b":", 7, 9) + 1], 0)


class DatabaseSizes:
    """The estimated memory in bytes of each Redis database, in two parts.

    `bytes` counts at every feature level, and is not kept for database 0. `overhead` counts from level 9 on: streams
    apart from their events, the containers of collections, and the order of eviction. The overhead that a database had
    when it reached that level stays `uncounted` until it is freed, so that an upgrade never takes a database or the
    store over its bound.

    `changed` collects the keys with one of the `tracked` prefixes that the current entry changes, for eviction.
    """

    __slots__ = ("bytes", "changed", "overhead", "tracked", "uncounted")

    def __init__(self) -> None:
        self.bytes = [0] * limits.REDIS_DATABASES
        self.overhead = [0] * limits.REDIS_DATABASES
        self.uncounted: dict[int, int] = {}
        self.tracked: tuple[bytes, ...] = ()
        self.changed: set[bytes] = set()

    def note_change(self, name: bytes) -> None:
        """Note a change of the key `name`. A change of its size does that too."""
        if name.startswith(self.tracked):
            self.changed.add(name)

    def add(self, name: bytes, size: int) -> int:
        """Add `size` bytes to the total of the database that holds the key `name`. Returns `size`."""
        if name[:4] == b"__db" and (database := database_of(name)):
            self.bytes[database] += size
        if self.tracked:
            self.note_change(name)
        return size

    def add_overhead(self, name: bytes, size: int) -> None:
        """Add `size` bytes to the overhead of the database that holds the key `name`."""
        self.overhead[database_of(name)] += size
        if self.tracked:
            self.note_change(name)

    def add_index_bytes(self, database: int, size: int, *, is_upgrading: bool = False) -> None:
        """Add the growth of the eviction index to the overhead. What an upgrade builds of that index is uncounted."""
        self.overhead[database] += size
        if is_upgrading and size > 0:
            self.uncounted[database] = self.uncounted.get(database, 0) + size

    def counted_overhead(self, database: int) -> int:
        """The overhead that counts against the bound of `database` at level 9."""
        return max(self.overhead[database] - self.uncounted.get(database, 0), 0)

    def exempt_present_overhead(self) -> None:
        """Call this when the cluster reaches level 9."""
        self.uncounted = {database: size for database, size in enumerate(self.overhead) if size}

    def lower_uncounted(self) -> None:
        """Call this after each entry: overhead that was freed is no longer exempt."""
        overhead = self.overhead
        self.uncounted = {
            database: min(size, overhead[database]) for database, size in self.uncounted.items() if overhead[database]
        }

    def load_uncounted(self, rows: Iterable[tuple[int, int]]) -> None:
        """Restore the items of `uncounted` from a snapshot. Raises ValueError or TypeError if they are malformed."""
        for database, size in rows:
            if not (type(database) is type(size) is int and 0 <= database < limits.REDIS_DATABASES and size > 0):
                raise ValueError("the uncounted bytes of a database are malformed")
            self.uncounted[database] = size
