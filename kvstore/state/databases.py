"""The Redis databases: which one a name belongs to, and the size of each."""

from typing import Final

from kvstore import limits
from kvstore.model.primitives import DATABASE_PREFIXES

_DATABASE_BY_PREFIX: Final = {prefix: number for number, prefix in enumerate(DATABASE_PREFIXES, 1)}


def database_of(name: bytes) -> int:
    """The number of the Redis database that the key `name` belongs to."""
    return _DATABASE_BY_PREFIX.get(name[: name.find(b":", 7, 9) + 1], 0) if name[:4] == b"__db" else 0


class DatabaseSizes:
    """The estimated memory in bytes of each Redis database except database 0."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = [0] * limits.REDIS_DATABASES

    def add(self, name: bytes, size: int) -> int:
        """Add `size` bytes to the total of the database that holds the key `name`. Returns `size`."""
        if name[:4] == b"__db" and (database := database_of(name)):
            self.bytes[database] += size
        return size
