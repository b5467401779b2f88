"""Reports reads of cached keys through the log, so that every member counts them as uses (`eviction_policies`).

Only a key that is halfway to its eviction is reported, so a popular key costs about two reports while the cache turns
over once, and a cache without writes soon costs none. Reads never wait for a report, and a lost one is not repeated.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands, steps
from kvstore.model.primitives import Level
from kvstore.model.results import Record
from kvstore.node.store import NodeStore
from kvstore.state.base.databases import database_of
from kvstore.util.request_context import detach_from_client
from kvstore.util.tasks import Tasks

# Reads are collected for this time, and then reported in batches of this size.
REDIS_TOUCH_DELAY_S: Final = 0.01
REDIS_TOUCHED_KEYS_MAX: Final = 500


class CacheReads:
    """The reads of one process's Redis clients that have yet to be reported."""

    def __init__(self, store: NodeStore, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._keys: dict[bytes, None] = {}
        self._tasks = Tasks("cache reads", loop)

    def reader(self) -> Callable[[bytes, Level], Record | None]:
        """`NodeStore.record_now`, or, while any database evicts, a version of it that notes each read."""
        return self._read if self._store.machine.contents.caches else self._store.record_now

    def close(self) -> None:
        """Drop what has not been reported."""
        self._tasks.cancel()

    def _read(self, key: bytes, level: Level) -> Record | None:
        cache = self._store.machine.contents.caches.get(database_of(key))
        if cache is not None and cache.is_cold(key) and len(self._keys) < REDIS_TOUCHED_KEYS_MAX:
            self._keys[key] = None
            self._tasks.start_unless_running(self._report)
        return self._store.record_now(key, level)

    async def _report(self) -> None:
        detach_from_client()
        while self._keys:
            await asyncio.sleep(REDIS_TOUCH_DELAY_S)
            keys = tuple(self._keys)
            self._keys = {}

            auth = self._store.auth
            batch = commands.atomic_batch((), [steps.Touch(keys)])
            op = commands.checked(batch, auth.revision if auth.enabled else 0)
            with suppress(KvError):
                await self._store.write(op, timeout_s=limits.REDIS_COMMAND_S_MAX)
