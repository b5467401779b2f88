"""A blocking call in a thread finishes before the task that awaits it does."""

import asyncio
import threading

import pytest

from kvjepsen.run.observer import in_thread


async def test_cancelled_call_waits_for_its_thread() -> None:
    started = threading.Event()
    release = threading.Event()
    ended = threading.Event()

    def work() -> None:
        started.set()
        release.wait(10)
        ended.set()

    task = asyncio.create_task(in_thread(work))
    await asyncio.to_thread(started.wait, 10)

    task.cancel()
    asyncio.get_running_loop().call_later(0.05, release.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended.is_set()


async def test_results_and_errors_propagate() -> None:
    assert await in_thread(int, "7") == 7
    with pytest.raises(ValueError, match="seven"):
        await in_thread(int, "seven")
