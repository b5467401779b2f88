"""The simulated loop: it runs inside a real one, and a kill leaves no coroutine for the garbage collector to close."""

import asyncio
import inspect
from contextvars import ContextVar

from kvstore.testing.loop import SimLoop, VirtualTime

VARIABLE = ContextVar("variable")


def test_kill_runs_the_cleanup_of_a_task_in_its_context_even_if_it_awaits():
    loop = SimLoop(VirtualTime())
    seen = []

    async def work():
        VARIABLE.set("of the task")
        try:
            try:
                await loop.create_future()
            finally:
                await loop.create_future()
        finally:
            seen.append(VARIABLE.get(None))

    task = loop.create_task(work())
    loop.run_until_complete(asyncio.sleep(0))

    loop.kill()

    assert seen == ["of the task"]
    assert inspect.getcoroutinestate(task.get_coro()) == inspect.CORO_CLOSED


def test_kill_closes_tasks_that_bypassed_create_task_in_the_order_of_their_creation():
    loop = SimLoop(VirtualTime())
    closed = []

    async def work(number):
        try:
            await loop.create_future()
        finally:
            closed.append(number)

    async def start_as_aiohttp_does():
        return [asyncio.Task(work(number), loop=loop, eager_start=True) for number in range(120)]

    tasks = loop.run_until_complete(start_as_aiohttp_does())

    loop.kill()

    assert closed == list(range(len(tasks)))


def test_kill_closes_a_task_that_a_pause_kept_from_starting():
    time = VirtualTime()
    loop = SimLoop(time)
    coroutine = asyncio.sleep(0)
    loop.create_task(coroutine)
    loop.pause()
    SimLoop(time).run_until_complete(asyncio.sleep(1))

    loop.kill()

    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED


def test_simulation_can_run_inside_a_task_of_a_real_loop() -> None:
    async def simulate() -> None:
        outer_task = asyncio.current_task()
        loop = SimLoop(VirtualTime())
        assert loop.run_until_complete(asyncio.sleep(60, "slept")) == "slept"
        assert asyncio.current_task() is outer_task

    asyncio.run(simulate())
