"""Lists and sorted sets as queues: clients that block until there is an element, and the elements handed out to them.

A blocked client costs no log entry. It waits at its own node, first come, first served. When elements are applied, each
node wakes one client per element, but at most QUEUE_WOKEN_MAX per queue at a time. A client whose pop finds nothing
keeps its place.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model.steps import Release, Return
from kvstore.node import queries
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from kvstore.node.datatypes.blocking import Interruptible, uninterrupted
from kvstore.node.store import NodeStore
from kvstore.util import slices
from kvstore.util.request_context import detach_from_client
from kvstore.util.tasks import Tasks

# Blocked clients of one queue whose pops are in flight together.
QUEUE_WOKEN_MAX: Final = 128


_POP_COST_ITEMS: Final = 32


class _Waiter:
    """A client in a blocking pop. Once the future `woken` is done, the client is expected to pop one element."""

    __slots__ = ("kind", "woken")

    def __init__(self, kind: int, woken: asyncio.Future[None]) -> None:
        self.kind = kind
        self.woken = woken


class Waiters:
    """The clients of this node that are blocked in a pop. There is at most one for each connection."""

    def __init__(self, store: NodeStore, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._loop = loop
        self._queues: dict[bytes, dict[_Waiter, None]] = {}
        self.blocked = 0
        # `filled` is None after a snapshot, which may have filled any queue.
        store.on_collections_changed(lambda filled, _: self._wake(list(self._queues) if filled is None else filled))

    async def block[T](
        self,
        names: Sequence[bytes],
        kind: int,
        attempt: Callable[[], Awaitable[T | None]],
        *,
        wait_s: float,
        timeout_s: float,
        interruptible: Interruptible = uninterrupted,
    ) -> T | None:
        """Wait until one of the queues `names` has an element, then call `attempt` to pop it, and return the result.

        If `attempt` returns None, the wait continues. Returns None if nothing was popped within `wait_s`. `timeout_s`
        limits each read of the store. Raises KvError. It is for `interruptible` to end the wait if the node
        cannot serve.
        """
        deadline = self._loop.time() + wait_s
        waiter = _Waiter(kind, self._loop.create_future())
        for name in names:
            self._queues.setdefault(name, {})[waiter] = None
        self.blocked += 1

        try:
            while (left_s := deadline - self._loop.time()) > 0:
                self._wake(names)
                if not await interruptible(self._wait_until_woken(waiter, left_s)):
                    break
                if (result := await attempt()) is not None:
                    return result
                # Catch up, so that an element that another node has taken does not wake this client again.
                await self._store.view(queries.revision(), timeout_s=timeout_s)
                waiter.woken = self._loop.create_future()
            return None
        finally:
            self.blocked -= 1
            for name in dict.fromkeys(names):
                del self._queues[name][waiter]
                if not self._queues[name]:
                    del self._queues[name]
            self._wake(names)

    @staticmethod
    async def _wait_until_woken(waiter: _Waiter, timeout_s: float) -> bool:
        if not waiter.woken.done():
            await asyncio.wait([waiter.woken], timeout=None if math.isinf(timeout_s) else timeout_s)
        if not waiter.woken.done():
            return False
        await slices.take(_POP_COST_ITEMS)
        return True

    def _wake(self, names: Iterable[bytes]) -> None:
        for name in names:
            queue = self._queues.get(name)
            collection = self._store.machine.collections.get(name) if queue else None
            if not queue or collection is None:
                continue

            unclaimed = min(len(collection), QUEUE_WOKEN_MAX)
            for waiter in queue:
                if waiter.kind != collection.kind:
                    continue
                if not waiter.woken.done():
                    waiter.woken.set_result(None)
                # A client that was woken earlier counts too: its pop is still to come.
                unclaimed -= 1
                if not unclaimed:
                    break


class Handouts:
    """Reports to the cluster whether popped elements have reached their clients.

    The store keeps a popped element, called a hand-out, until its delivery is confirmed. This class drops delivered
    elements and requeues undelivered ones, in the background and in batches. If that keeps failing, the elements
    return to their queue when the hand-out's lease ends.
    """

    def __init__(self, writer: AtomicBatchWriter, loop: asyncio.AbstractEventLoop) -> None:
        self._writer = writer
        self._loop = loop
        self._unsettled: dict[type[Release | Return], list[int]] = {Release: [], Return: []}
        self._tasks = Tasks("handouts", loop)
        self._task: asyncio.Task[None] | None = None

    def settle(self, handouts: Iterable[int], *, received: bool) -> None:
        """Drop the popped elements with the ids `handouts` if the client has `received` them, else requeue them."""
        self._unsettled[Release if received else Return] += handouts
        if self._task is None:
            self._task = self._tasks.start(self._write_pending_outcomes())

    async def close(self, timeout_s: float) -> None:
        """Wait at most `timeout_s` until all outcomes that were passed to `settle` have been written."""
        if self._task is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._task, timeout_s)

    async def _write_pending_outcomes(self) -> None:
        detach_from_client()
        try:
            while steps := [kind((), tuple(ids)) for kind, ids in self._unsettled.items() if ids]:
                self._unsettled = {Release: [], Return: []}
                if not await self._try_write_steps(steps):
                    await asyncio.sleep(limits.ATOMIC_BATCH_RETRY_S)
        finally:
            self._task = None

    async def _try_write_steps(self, steps: list[Release | Return]) -> bool:
        writer = self._writer
        try:
            await writer.write((), steps, auth_revision=writer.auth_revision, timeout_s=limits.HANDOUT_WRITE_S_MAX)
        except KvError:
            # Repeating is harmless. Nothing is popped while this fails, so the backlog does not grow.
            for step in steps:
                self._unsettled[type(step)] += step.handouts
            return False
        return True
