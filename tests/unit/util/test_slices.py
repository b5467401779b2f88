"""Work that is split into slices shares one budget in each iteration of the event loop."""

import asyncio
import gc
import weakref
from collections import Counter

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.testing.loop import SimLoop, VirtualTime
from kvstore.util import slices
from tests.support.turns import TurnMeter

TURN_ITEMS = limits.TURN_ITEMS_MAX
SLICE_ITEMS = limits.SLICE_ITEMS_MAX


class TurnCounter:
    """Adds up the work done in each iteration of the running event loop, independently of the budget under test."""

    def __init__(self):
        self.now = 0
        self.work = Counter()
        self._tick()

    def _tick(self):
        self.now += 1
        self._handle = asyncio.get_running_loop().call_soon(self._tick)

    def record(self, items):
        self.work[self.now] += items

    def longest(self):
        self._handle.cancel()
        return max(self.work.values())


async def test_requests_that_are_ready_together_share_one_budget():
    turns = TurnCounter()
    results = await asyncio.gather(*(slices.each(lambda n: turns.record(1) or n, range(2_000)) for _ in range(30)))
    assert results == [list(range(2_000))] * 30
    assert turns.longest() <= TURN_ITEMS + SLICE_ITEMS


async def test_work_that_costs_more_than_announced_postpones_the_rest_in_order():
    turns = TurnCounter()
    order = []

    async def work(number):
        await slices.take()
        order.append(number)
        turns.record(TURN_ITEMS)
        slices.spend(TURN_ITEMS)

    await asyncio.gather(*map(work, range(20)))
    assert order == list(range(20))
    assert turns.longest() == TURN_ITEMS


async def test_bytes_count_against_the_item_budget():
    value = bytes(SLICE_ITEMS * limits.SLICE_ITEM_BYTES // 2)
    with TurnMeter() as meter:
        parts = [len(part) async for part in slices.split([value] * 21, size=len)]
    assert parts == [2] * 10 + [1]
    assert meter.total == 21 * (1 + SLICE_ITEMS // 2)
    assert meter.within_budget


async def test_element_larger_than_the_budget_still_runs():
    assert await slices.each(str, [1, 2], weight=10 * TURN_ITEMS) == ["1", "2"]


async def test_small_work_bypasses_queued_large_work():
    large = [asyncio.ensure_future(slices.take(TURN_ITEMS)) for _ in range(50)]
    for _ in range(3):
        await asyncio.sleep(0)
    await slices.take(1)
    assert sum(task.done() for task in large) < 10
    await asyncio.gather(*large)


async def test_queue_advances_while_unsliced_work_spends_every_budget():
    slices.spend(TURN_ITEMS)
    waiting = asyncio.gather(*(slices.take(SLICE_ITEMS) for _ in range(5)))
    for _ in range(20):
        slices.spend(TURN_ITEMS)
        await asyncio.sleep(0)
    assert waiting.done()


async def test_cancelled_waiter_leaves_the_queue():
    tasks = [asyncio.ensure_future(slices.take(TURN_ITEMS)) for _ in range(4)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert [task.cancelled() for task in tasks] == [False, True, False, False]


async def test_callbacks_run_at_once_until_the_budget_is_spent():
    called = []
    for number in range(12):
        slices.call(lambda number=number: called.append(number), TURN_ITEMS // 4)
    assert called == [0, 1, 2, 3]

    await slices.take(TURN_ITEMS)
    assert called == list(range(12))


async def test_sliced_iteration_stops_at_its_deadline():
    with pytest.raises(DeadlineExceeded):
        await slices.each(str, range(2 * SLICE_ITEMS), until=asyncio.get_running_loop().time())


def test_each_simulated_node_has_its_own_budget_which_ends_with_its_loop():
    time = VirtualTime()
    loops = [SimLoop(time), SimLoop(time)]
    called = []
    for loop in loops:
        loop.call_soon(slices.call, lambda: called.append(time.steps), TURN_ITEMS)

    time.run(lambda: len(called) == 2, 1.0)
    assert called == [1, 2]

    time.stop()
    references = [weakref.ref(loop) for loop in loops]
    del loops, loop
    gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.parametrize("size", [1, 3, 100])
async def test_chunks_concatenate_the_pieces(size):
    pieces = [b"", b"a", b"bcdefg", b"", b"hi", b""]
    chunks = [chunk async for chunk in slices.chunks(pieces, size)]
    assert b"".join(chunks) == b"abcdefghi"
    assert all(len(chunk) == size for chunk in chunks[:-1])


async def test_abandoned_work_stops_but_a_task_that_it_has_started_goes_on():
    done = []
    with slices.stop_when(lambda: bool(done)):
        shared = asyncio.create_task(slices.each(str, range(10 * TURN_ITEMS)))
        with pytest.raises(DeadlineExceeded):
            await slices.each(done.append, range(10 * TURN_ITEMS))
        assert len(await shared) == 10 * TURN_ITEMS
    assert len(done) == TURN_ITEMS

    assert len(await slices.each(str, range(3 * TURN_ITEMS))) == 3 * TURN_ITEMS
