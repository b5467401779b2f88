"""The keys of a loaded backup, through the methods that a client has for those of a cluster."""

from collections.abc import AsyncIterator

from kvstore import limits
from kvstore.client import RangePage
from kvstore.client.keyspace import KeyCounts
from kvstore.model.dumps import KeyInfo, KeyPart
from kvstore.model.primitives import prefix_end, successor
from kvstore.state.machine import Machine
from kvstore.state.views import dumps, inventory
from kvstore.state.views.inventory import Position


class BackupReader:
    """Reads the keys of a backup. Times to live are those at the moment of the backup. `level` is ignored."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    async def pages(self, prefix: bytes) -> AsyncIterator[RangePage]:
        """The strings with `prefix`."""
        after: bytes | None = None
        while True:
            records, count, after = self._machine.range(
                prefix,
                prefix_end(prefix),
                limit=limits.RANGE_LIMIT_DEFAULT,
                after=after,
                bytes_max=limits.SNAPSHOT_CHUNK_BYTES,
            )
            yield RangePage(self._machine.revision, count, records, None)
            if after is None:
                return

    async def count_keys(self, prefix: bytes, *, level: str = "") -> KeyCounts:
        """The number of keys of each kind."""
        return KeyCounts(*inventory.counts(self._machine, prefix, prefix_end(prefix)))

    async def list_keys(
        self,
        prefix: bytes | None = None,
        *,
        key: bytes | None = None,
        start: bytes | None = None,
        end: bytes | None = None,
        level: str = "",
        revision: int | None = None,
    ) -> AsyncIterator[KeyInfo]:
        """The keys of all types."""
        assert revision is None, "a backup is read only at its last revision"
        bounds = _range(prefix, key) if start is None else (Position(start), end)
        for position in inventory.positions(self._machine, *bounds):
            yield inventory.key_info_at(self._machine, position, None)

    async def dump(
        self, prefix: bytes | None = None, *, key: bytes | None = None, level: str = ""
    ) -> AsyncIterator[KeyPart]:
        """The contents of the keys of all types."""
        first, end = _range(prefix, key)
        cursor: dumps.Cursor | None = dumps.Cursor(first)
        copies: dumps.Copies = {}
        while cursor is not None:
            if not cursor.part:
                copies.clear()
            parts, cursor = dumps.page(self._machine, cursor, end, limits.DUMP_ELEMENTS_MAX, copies)
            for part in parts:
                yield part


def _range(prefix: bytes | None, key: bytes | None) -> tuple[Position, bytes | None]:
    if key is not None:
        return Position(key), successor(key)
    return Position(prefix or b""), prefix_end(prefix or b"")
