"""The disk's thread: a bounded wait for its work, and the durations by which `kv doctor` judges a disk."""

import asyncio
import threading
from contextlib import closing

from kvstore.storage.disk import LATEST_SYNCS_MAX, LATEST_SYNCS_S_MAX, DiskThread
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


class ManualClock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s

    def advance(self, seconds: float) -> None:
        self.now_s += seconds


async def test_busy_event_loop_does_not_count_as_sync_time() -> None:
    clock = ManualClock()
    durations: list[float] = []
    with closing(DiskThread(asyncio.get_running_loop(), durations.append, clock)) as disk:
        disk.start(lambda: clock.advance(0.25), lambda _error: None)
        with disk._busy:  # the sync has ended, and the loop has not seen that yet
            clock.advance(2.0)
        assert disk.longest_recent_sync_s() == 0.25

        await eventually(lambda: durations)
        assert durations == [0.25]
        assert disk.longest_recent_sync_s() == 0.25


async def test_slow_sync_counts_until_it_is_no_longer_recent() -> None:
    clock = ManualClock()
    with closing(DiskThread(asyncio.get_running_loop(), monotonic=clock)) as disk:

        def longest_after(count: int, seconds: float) -> float:
            for _ in range(count):
                disk.start_and_wait(lambda: clock.advance(seconds), lambda _error: None, PATIENCE_S)
            return disk.longest_recent_sync_s()

        assert longest_after(count=1, seconds=1.0) == 1.0
        assert longest_after(LATEST_SYNCS_MAX - 1, seconds=0.0) == 1.0
        assert longest_after(count=1, seconds=0.5) == 0.5

        clock.advance(LATEST_SYNCS_S_MAX + 1)
        assert disk.longest_recent_sync_s() == 0.0


async def test_running_sync_counts_toward_the_longest_sync() -> None:
    clock = ManualClock()
    release = threading.Event()

    def hang() -> None:
        clock.advance(990.0)
        release.wait(PATIENCE_S)

    with closing(DiskThread(asyncio.get_running_loop(), monotonic=clock)) as disk:
        disk.start(hang, lambda _error: None)
        await eventually(lambda: disk.longest_recent_sync_s() == 990.0)
        release.set()
