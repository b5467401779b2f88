"""A FIFO lock per key, with releases, timeouts and cancellations in any order."""

import asyncio

import pytest

from kvstore import limits
from kvstore.redis.transactions.key_locks import KeyLocks
from kvstore.redis.wire.error_replies import CommandError


async def test_waiters_acquire_in_fifo_order() -> None:
    locks = KeyLocks(asyncio.get_running_loop())
    order = []

    async def change(name: str, *keys: bytes) -> None:
        async with locks.hold(keys):
            order.append(name)
            await asyncio.sleep(0)

    await asyncio.gather(change("a", b"1", b"2"), change("b", b"2"), change("c", b"2", b"1"), change("d", b"3"))
    assert order[0] == "a"
    assert order.index("b") < order.index("c")
    assert len(locks) == 0


async def test_overlapping_keys_in_any_order_do_not_deadlock() -> None:
    locks = KeyLocks(asyncio.get_running_loop())
    count = 0

    async def change(number: int) -> None:
        nonlocal count
        keys = [b"%d" % (number * step % 5) for step in (3, 1, 2)]
        async with locks.hold(keys):
            await asyncio.sleep(0)
            count += 1

    await asyncio.gather(*(change(number) for number in range(100)))
    assert count == 100
    assert len(locks) == 0


async def test_timed_out_waiter_gets_a_contended_error_and_holds_no_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REDIS_COMMAND_S_MAX", 0.05)
    locks = KeyLocks(asyncio.get_running_loop())

    async with locks.hold([b"b"]):
        with pytest.raises(CommandError) as raised:
            async with locks.hold([b"a", b"b"]):
                pytest.fail("it has got a lock that is held")
        assert raised.value.reply.startswith(b"CONTENDED ")
        async with locks.hold([b"a"]):
            pass
    assert len(locks) == 0


async def test_cancelled_waiter_passes_the_lock_on() -> None:
    locks = KeyLocks(asyncio.get_running_loop())
    entered: list[int] = []

    async def change(number: int) -> None:
        async with locks.hold([b"k"]):
            entered.append(number)

    async with locks.hold([b"k"]):
        tasks = [asyncio.create_task(change(number)) for number in range(3)]
        await asyncio.sleep(0)
        tasks[0].cancel()
    tasks[1].cancel()  # at the moment when it is granted the lock
    await asyncio.gather(*tasks, return_exceptions=True)
    assert entered == [2]
    assert len(locks) == 0
