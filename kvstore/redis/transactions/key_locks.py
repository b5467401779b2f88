"""First-come, first-served locks on keys, among the clients of this node.

Correctness comes from the comparisons in each command's transaction. The locks only avoid conflicts: without them, the
clients of one node would make each other's comparisons fail.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.redis.wire.error_replies import CommandError


class KeyLocks:
    """A queue for each key that is being changed. Bounded by the connections: one command each."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._queues: dict[bytes, deque[asyncio.Future[None]]] = {}

    def __len__(self) -> int:
        return len(self._queues)

    def is_held(self, key: bytes) -> bool:
        """Whether a command holds the lock of `key`."""
        return key in self._queues

    @asynccontextmanager
    async def hold(self, keys: Iterable[bytes]) -> AsyncIterator[None]:
        """Hold the locks of `keys`. Raises CommandError if they are busy for too long."""
        held: list[bytes] = []
        deadline = self._loop.time() + limits.REDIS_COMMAND_S_MAX
        try:
            try:
                # All take them in one order, to avoid deadlocks.
                for key in sorted(set(keys)):
                    await self._take(key, deadline)
                    held.append(key)
            except TimeoutError:
                raise CommandError(
                    "a key was busy for too long; nothing was applied", "CONTENDED", Overloaded
                ) from None
            yield
        finally:
            for key in held:
                self._give(key)

    async def _take(self, key: bytes, deadline: float) -> None:
        queue = self._queues.get(key)
        if queue is None:
            self._queues[key] = deque()
            return

        turn: asyncio.Future[None] = self._loop.create_future()
        queue.append(turn)
        try:
            async with asyncio.timeout_at(deadline):
                await turn
        except BaseException:
            if turn.done() and not turn.cancelled():
                self._give(key)  # its turn has just come
            else:
                with suppress(ValueError):  # it may have been passed over already
                    queue.remove(turn)
            raise

    def _give(self, key: bytes) -> None:
        """Pass the lock to the next command that still waits for it, or free it."""
        queue = self._queues[key]
        while queue:
            turn = queue.popleft()
            if not turn.done():
                turn.set_result(None)
                return
        del self._queues[key]
