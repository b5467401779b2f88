import asyncio

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.redis.patterns import Slices


async def test_one_slice_in_a_turn_of_the_loop_whoever_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_SLICE_S_MAX", 0.0)
    slices = Slices(asyncio.get_running_loop())
    turns: list[int] = []
    seen = 0

    async def count() -> None:
        nonlocal seen
        while True:
            seen += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    asked = [slices.each(lambda item: turns.append(seen) or item, range(20)) for _ in range(5)]
    assert await asyncio.gather(*asked) == [list(range(20))] * 5
    counting.cancel()
    assert len(turns) == len(set(turns)) == 100


async def test_what_is_short_waits_for_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_SLICE_S_MAX", 60.0)  # however busy the machine is
    slices = Slices(asyncio.get_running_loop())
    each = slices.each(str, (1, 2))
    with pytest.raises(StopIteration) as done:
        each.send(None)
    assert done.value.value == ["1", "2"]


async def test_it_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_SLICE_S_MAX", 0.0)
    loop = asyncio.get_running_loop()
    slices = Slices(loop)
    with pytest.raises(DeadlineExceeded):
        await slices.each(str, range(10), loop.time())
    assert await slices.each(str, (1,)) == ["1"]
