"""Long work in slices, so that every turn of the event loop is short and consensus runs between them.

    async for part in slices.split(records, size=record_bytes):
        transport.write(encode(part))

SL1. An event loop has one budget of `TURN_ITEMS_MAX` items for each turn. All sliced work shares it, so the length of a
     turn does not depend on how many requests are ready together.
SL2. An item is a few microseconds of work, such as encoding a small record; `SLICE_ITEM_BYTES` bytes count as one more.
     No clock is read, so a simulation is deterministic.
SL3. Work that finds the budget spent waits in a FIFO queue. The head of the queue runs in every turn, whatever it
     costs.
SL4. Small work passes the queue while half of the budget is left, so a small reply does not wait behind large ones.
SL5. A read whose client has gone stops when it leaves the queue (`stop_when`). Otherwise an overloaded node would spend
     all its time on requests that have timed out.

A piece of work is never interrupted: the last piece of a turn can overdraw the budget.

Any new work whose size a client controls must run in slices, and needs a row in jepsen-like/kvjepsen/overload/.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

from kvstore import limits
from kvstore.errors import DeadlineExceeded

# Waking a waiter is work too. Counting it bounds the number that one turn wakes.
_WAKE_ITEMS: Final = 8
WRITE_ITEMS: Final = 8
"""The cost of a write to a socket, in addition to its bytes."""


async def take(items: int = 1, size: int = 0) -> None:
    """Wait until work of `items` items and `size` bytes may run, and charge it. Suspends only if it must."""
    budget = _budget()
    cost = _cost(items, size)
    if not budget.admits(cost):
        await budget.wait(cost)
    budget.spend(cost)


@contextmanager
def stop_when(is_abandoned: Callable[[], bool]) -> Iterator[None]:
    """In the block, sliced work that has had to wait raises DeadlineExceeded if `is_abandoned()`.

    This applies to the current task only: a task that it starts may serve other clients too. Of nested blocks, the
    innermost counts.
    """
    conditions = _budget().stop_conditions
    task = asyncio.current_task()
    outer = conditions.get(task)
    conditions[task] = is_abandoned
    try:
        yield
    finally:
        if outer is None:
            del conditions[task]
        else:
            conditions[task] = outer


def spend(items: int, size: int = 0) -> None:
    """Charge work that cannot wait, or whose cost is known only afterwards. Other work then waits for the next turn."""
    _budget().spend(_cost(items, size))


async def pause(items: int) -> None:
    """Charge a pass over `items` items that could not be sliced. After a long one, wait for room before going on."""
    if items > limits.SLICE_SMALL_ITEMS_MAX:
        spend(items)
        await take()


def call(callback: Callable[[], object], items: int = 1) -> None:
    """`take` for code without a task: run `callback` now if there is room, otherwise in a later turn."""
    budget = _budget()
    if budget.admits(items):
        budget.spend(items)
        callback()
    else:
        budget.defer(callback, items)


async def split[T](
    items: Iterable[T], *, weight: int = 1, size: Callable[[T], int] | None = None
) -> AsyncIterator[list[T]]:
    """Yield `items` in slices, each already charged. An element counts as `weight` items plus `size(element)` bytes.

    Other work runs between two slices, so `items` must not be a live view of the state.
    """
    rest = iter(items)
    while True:
        part, part_bytes = _next_slice(rest, weight, size)
        if not part:
            return
        await take(weight * len(part), part_bytes)
        yield part


async def each[T, U](
    function: Callable[[T], U],
    items: Iterable[T],
    *,
    weight: int = 1,
    size: Callable[[T], int] | None = None,
    until: float = math.inf,
) -> list[U]:
    """`list(map(function, items))` in slices; see `split`. Raises DeadlineExceeded at loop time `until`."""
    results: list[U] = []
    now = asyncio.get_running_loop().time
    async for part in split(items, weight=weight, size=size):
        if results and now() >= until:  # the first slice is always processed
            raise DeadlineExceeded("the request takes too long: ask for less at a time", read=True)
        results += map(function, part)
    return results


async def chunks(pieces: Sequence[bytes], size: int) -> AsyncIterator[bytes]:
    """Yield the concatenation of `pieces` in chunks of at most `size` bytes, each charged as a write to a socket. Only
    one chunk is copied at a time, so many connections can send the same pieces.
    """
    bytes_left = sum(map(len, pieces))
    piece_index = 0
    offset = 0  # within the current piece
    while bytes_left:
        room = min(size, bytes_left)
        bytes_left -= room
        await take(WRITE_ITEMS, room)

        chunk = []
        while room:
            piece = pieces[piece_index]
            part = piece[offset : offset + room]
            chunk.append(part)
            room -= len(part)
            offset += len(part)
            if offset == len(piece):
                piece_index += 1
                offset = 0
        yield b"".join(chunk)


def _cost(items: int, size: int) -> int:
    return items + size // limits.SLICE_ITEM_BYTES


def _next_slice[T](rest: Iterator[T], weight: int, size: Callable[[T], int] | None) -> tuple[list[T], int]:
    """The next slice and its size in bytes. It has at least one element unless `rest` is exhausted."""
    if size is None:
        return list(islice(rest, max(1, limits.SLICE_ITEMS_MAX // weight))), 0

    part: list[T] = []
    part_bytes = 0
    # Items are converted to bytes (SL2), so that weights and sizes count against one limit.
    weight_bytes = weight * limits.SLICE_ITEM_BYTES
    room = limits.SLICE_ITEMS_MAX * limits.SLICE_ITEM_BYTES
    for element in rest:
        part.append(element)
        part_bytes += size(element)
        room -= weight_bytes
        if part_bytes >= room:
            break
    return part, part_bytes


class _Waiter:
    """Work in the queue. `wake` schedules its next attempt, and `is_head` lets that attempt overdraw the budget."""

    __slots__ = ("is_head", "items", "wake")

    wake: Callable[[], object]

    def __init__(self, items: int) -> None:
        self.items = items
        self.is_head = False


class Budget:
    """The budget of one event loop. It holds no reference to the loop, so that both can be collected."""

    def __init__(self) -> None:
        self.spent = 0
        """Items charged in this turn."""
        self.stop_conditions: dict[object, Callable[[], bool]] = {}
        """By task; see `stop_when`."""
        self._queue: OrderedDict[_Waiter, None] = OrderedDict()
        self._renewal_scheduled = False

    def admits(self, items: int) -> bool:
        """Whether new work may run at once (SL3, SL4)."""
        if not self._queue:
            return self.spent < limits.TURN_ITEMS_MAX
        return items <= limits.SLICE_SMALL_ITEMS_MAX and 2 * self.spent < limits.TURN_ITEMS_MAX

    def spend(self, items: int) -> None:
        """Charge `items` to this turn."""
        self.spent += items
        self._schedule_renewal()

    async def wait(self, items: int) -> None:
        """Wait in the queue until work of `items` may run. Raises DeadlineExceeded (SL5)."""
        is_abandoned = self.stop_conditions.get(asyncio.current_task())
        waiter = self._enqueue(items)
        try:
            while True:
                woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                waiter.wake = partial(_resolve, woken)
                await woken
                if is_abandoned is not None and is_abandoned():
                    raise DeadlineExceeded("the read was abandoned while it waited for its turn", read=True)
                if self._may_run(waiter):
                    return
        finally:
            del self._queue[waiter]

    def defer(self, callback: Callable[[], object], items: int) -> None:
        """Queue `callback`."""
        waiter = self._enqueue(items)
        waiter.wake = partial(asyncio.get_running_loop().call_soon, self._attempt, waiter, callback)

    def _attempt(self, waiter: _Waiter, callback: Callable[[], object]) -> None:
        if self._may_run(waiter):
            del self._queue[waiter]
            del waiter.wake  # it refers to the waiter, which would be a reference cycle
            self.spend(waiter.items)
            callback()

    def _enqueue(self, items: int) -> _Waiter:
        waiter = _Waiter(items)
        self._queue[waiter] = None
        self._schedule_renewal()
        return waiter

    def _may_run(self, waiter: _Waiter) -> bool:
        """Whether a woken waiter may run. If earlier work has cost more than announced, it waits for the next turn."""
        return waiter.is_head or self.spent < limits.TURN_ITEMS_MAX

    def _schedule_renewal(self) -> None:
        if not self._renewal_scheduled:
            self._renewal_scheduled = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        """Begin a turn. The waiters that it wakes run before the next renewal, which is scheduled after them."""
        self.spent = 0
        self._renewal_scheduled = False

        planned_items = 0
        for waiter in self._queue:
            waiter.is_head = not planned_items  # true only for the first
            waiter.wake()
            planned_items += max(waiter.items, _WAKE_ITEMS)
            if planned_items >= limits.TURN_ITEMS_MAX:
                break
        if self._queue:
            self._schedule_renewal()


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


_BUDGETS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Budget]] = WeakKeyDictionary()


def _budget() -> Budget:
    loop = asyncio.get_running_loop()
    budget = _BUDGETS.get(loop)
    if budget is None:
        budget = Budget()
        _BUDGETS[loop] = budget
    return budget
