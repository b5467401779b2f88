"""Timeouts of waiting requests, and waits for an applied index.

One timer serves all deadlines, because a timer for each request would cost more than the request. Waiters are grouped
into time buckets. When a bucket is due, the waiters still in it time out. A waiter is a future or a `Pending`.
"""

import asyncio
import copy
import heapq
from typing import Any, Final

from kvstore.errors import DeadlineExceeded

_SWEEP_INTERVAL_S_MAX: Final = 1.0  # empty buckets are dropped at least this often
_TIMER_RESOLUTION_S: Final = 0.001  # a timer may fire this early


class Expired(Exception):
    """The deadline passed before the future was done."""


class RequestTimeouts:
    """Fails futures at their deadline, at most `bucket_s` late."""

    def __init__(self, loop: asyncio.AbstractEventLoop, bucket_s: float = 0.05) -> None:
        self.loop = loop
        self._bucket_s = bucket_s
        # In order of arrival, so that they also fail in that order.
        self._buckets: dict[int, dict[Any, None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    def add_waiter(self, waiting: Any, deadline: float) -> dict[Any, None]:
        """Register a deadline: `waiting` fails with Expired at `deadline`.

        Returns the time bucket that holds it. The caller cancels the deadline by removing `waiting` from that bucket.
        """
        number = int(deadline / self._bucket_s) + 1  # rounded up, so that nothing times out early
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = {}
            self._buckets[number] = bucket
            self._schedule_sweep(number)
        bucket[waiting] = None
        return bucket

    def _schedule_sweep(self, number: int) -> None:
        """Set the timer so that it fires no later than the deadline of the time bucket `number`.

        If that deadline has already passed, the timer is set `bucket_s` from now. This short grace period usually lets
        a request that is almost complete finish instead of timing out.
        """
        due = number * self._bucket_s
        now = self.loop.time()
        if due <= now:
            due = now + self._bucket_s

        if self._timer is not None:
            if self._timer_at <= due:
                return
            self._timer.cancel()
        self._timer_at = min(due, now + _SWEEP_INTERVAL_S_MAX)
        self._timer = self.loop.call_later(self._timer_at - now + _TIMER_RESOLUTION_S, self._sweep)

    async def wait(self, future: asyncio.Future[Any], deadline: float) -> Any:
        """Await `future` and return its result. Raises Expired if it is not done by `deadline`."""
        bucket = self.add_waiter(future, deadline)
        try:
            return await future
        except Exception as error:
            # The callers' frames hold the future, and the future its exception. With those frames in its traceback that
            # is a reference cycle, which would keep the values of a failed write until the next full collection.
            raise copy.copy(error.with_traceback(None)) from None
        finally:
            bucket.pop(future, None)

    def _sweep(self) -> None:
        self._timer = None
        current_bucket = int(self.loop.time() / self._bucket_s)
        for number in [number for number, bucket in self._buckets.items() if number <= current_bucket or not bucket]:
            for future in list(self._buckets.pop(number)):
                if not future.done():
                    future.set_exception(Expired())

        if self._buckets:
            self._schedule_sweep(min(self._buckets))

    def close(self) -> None:
        """Forget all deadlines."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._buckets.clear()


NOT_CAUGHT_UP_DETAIL: Final = "this node did not catch up in time"


class AppliedWaits:
    """Futures that wait until the state machine has applied an index, or reached a revision."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, Any]] = []
        """A heap of (position, sequence number, future)."""
        self._count = 0  # the last sequence number; these break ties, because futures cannot be compared
        self._forgotten = 0  # the calls of `forget` since the heap was last cleaned

    def add(self, position: int, future: Any) -> None:
        """Register `future` (a future or a `Pending`) to be completed when the index or revision reaches `position`."""
        self._count += 1
        heapq.heappush(self.waiting, (position, self._count, future))

    async def wait(self, deadlines: RequestTimeouts, position: int, deadline: float) -> None:
        """Wait until the applied index or revision reaches `position`. Raises Expired at `deadline`."""
        future: asyncio.Future[None] = deadlines.loop.create_future()
        self.add(position, future)
        try:
            await deadlines.wait(future, deadline)
        except Expired:
            self.forget()
            raise

    async def catch_up(self, deadlines: RequestTimeouts, wanted: int, present: int, deadline: float) -> None:
        """Wait until the applied index or revision has advanced from `present` to `wanted`. Raises DeadlineExceeded."""
        if wanted > present:
            try:
                await self.wait(deadlines, wanted, deadline)
            except Expired:
                raise DeadlineExceeded(NOT_CAUGHT_UP_DETAIL, read=True) from None

    def __len__(self) -> int:
        return len(self.waiting)

    def forget(self) -> None:
        """Note that one waiter has timed out.

        Timed-out waiters stay in the heap until they make up more than half of it, and are then removed together.
        """
        self._forgotten += 1
        if 2 * self._forgotten > len(self.waiting):
            self.waiting = [
                (position, number, future) for position, number, future in self.waiting if not future.done()
            ]
            heapq.heapify(self.waiting)
            self._forgotten = 0

    def reached(self, position: int) -> None:
        """Complete every waiter whose index or revision is at most `position`."""
        while self.waiting and self.waiting[0][0] <= position:
            _, _, future = heapq.heappop(self.waiting)
            if not future.done():
                future.set_result(None)
