"""The disk's thread: a bounded wait for its work, after which the event loop goes on."""

import asyncio
import threading
from contextlib import closing

from kvstore.storage.disk import DiskThread
from tests.support.steady import PATIENCE_S, eventually


async def test_work_that_ends_within_the_wait_is_done_on_return() -> None:
    results: list[OSError | None] = []
    failure = OSError("no disk")

    def fail() -> None:
        raise failure

    with closing(DiskThread(asyncio.get_running_loop())) as disk:
        disk.start_and_wait(lambda: None, results.append, PATIENCE_S)
        disk.start_and_wait(fail, results.append, PATIENCE_S)
        assert results == [None, failure]


async def test_work_that_hangs_is_done_later() -> None:
    results: list[OSError | None] = []
    release = threading.Event()
    with closing(DiskThread(asyncio.get_running_loop())) as disk:
        disk.start_and_wait(lambda: release.wait(PATIENCE_S), results.append, 0.001)
        assert results == []
        release.set()
        await eventually(lambda: results == [None])
