"""The strings under a prefix, kept current for `kv watch --state`."""

import asyncio
import json
import os
from collections.abc import AsyncIterator

from kvcli import output
from kvcli.transfer.exporter import is_lock
from kvstore.client import AsyncClient
from kvstore.client._calls.lock_queue import is_done_record
from kvstore.client.mirror import AsyncMirror
from kvstore.client.results import key_json, text_json
from kvstore.model.results import Record


class PrefixState(AsyncMirror[tuple[bytes, Record]]):
    """A mirror of keys with their records, without those that hold or wait for a lock, or record its runs."""

    def __init__(self, client: AsyncClient, prefix: bytes) -> None:
        super().__init__(client, prefix, lambda key, record: (key, record))

    async def versions(self) -> AsyncIterator[tuple[int, bytes]]:
        """The revision and the lines of the current state, and then of the newest one whenever it has changed."""
        changed = asyncio.Event()
        self.on_change(lambda _names: changed.set())

        delivered = None
        while True:
            changed.clear()
            entries = self.snapshot()
            if entries != delivered:  # the callback also runs for the keys of locks
                delivered = entries
                yield self.revision, b"".join(_line(key, record.value) for key, record in sorted(entries.values()))
            await changed.wait()

    def _name(self, key: bytes) -> str:
        return os.fsdecode(key)  # the usual name can be the same for two keys, if one is not UTF-8

    def _ignores(self, key: bytes, record: Record) -> bool:
        return is_lock(key, record.lease) or is_done_record(key, record, self._prefix)

    def _warn(self, message: str) -> None:
        output.message(message)


def _line(key: bytes, value: bytes) -> bytes:
    return json.dumps(key_json(key) | text_json("value", value), ensure_ascii=False).encode() + b"\n"
