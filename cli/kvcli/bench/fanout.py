"""The load of `kv bench watch`: many watches on the same keys, spread over the nodes, while clients write.

Each value carries a timestamp and a sequence number. Event latency runs from that timestamp until a watch receives the
event, so it includes the write. A marker is written after the last put. A watch that has received the marker must have
received every acknowledged put; any other is counted as missing.
"""

import asyncio
import struct
import time
from array import array
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

import numpy

from kvcli.bench.load import Run, Show
from kvcli.bench.plan import STAMP_BYTES, Operation
from kvcli.bench.protocols import Caller
from kvcli.bench.tally import Tally
from kvstore.client import AsyncClient, AsyncWatch
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

MISSING: Final = ("event_missing", None)
LATE: Final = ("event_not_in_time", None)

_STAMP: Final = struct.Struct("<dq")  # the start of each value: its timestamp and sequence number
_MARKER: Final = -1  # the sequence number of the marker
_DRAIN_S: Final = 10.0

assert _STAMP.size == STAMP_BYTES


class FanOut(Run):
    """A `Run` with watches. Each event at each watch counts as one operation."""

    def _new_tally(self) -> Tally:
        return Tally(["event", "put"], headline=["event"])

    async def measure(self, show_progress: Show | None = None) -> None:
        self._last_sequence = 0
        self._phase_tally = self.tally  # during the warm-up, that of the warm-up
        self._acknowledged = array("q")  # the sequence numbers of this phase's puts
        self._watchers = [_Watcher(self) for _ in range(self.plan.watches)]

        endpoints = self.plan.endpoints
        async with AsyncExitStack() as stack:
            # Each client prefers a different node.
            clients = [
                await stack.enter_async_context(
                    AsyncClient(
                        endpoints[first:] + endpoints[:first],
                        timeout_s=self.plan.timeout_s,
                        tls=self.plan.tls,
                        **self.plan.credentials._asdict(),
                    )
                )
                for first in range(len(endpoints))
            ]
            self._clients = clients

            prefix = self.plan.stem.encode()
            for index, watcher in enumerate(self._watchers):
                watch = clients[index % len(clients)].watch(prefix=prefix)
                await stack.enter_async_context(watch)
                stack.callback(watcher.follow(watch).cancel)
            await super().measure(show_progress)

    async def _single(
        self, caller: Caller, tally: Tally, next_operation: Callable[[], Operation], next_key: Callable[[], int]
    ) -> None:
        self._last_sequence += 1
        sequence = self._last_sequence
        key = self._key_names[next_key()]
        started_at = time.monotonic()
        await caller.put(key, _STAMP.pack(started_at, sequence) + self._value[STAMP_BYTES:])
        tally.record_success("put", started_at, time.monotonic())
        self._acknowledged.append(sequence)

    def on_event(self, started_at: float, now: float) -> None:
        """Record the arrival of an event."""
        self._phase_tally.record_success("event", started_at, now)

    def _on_phase_start(self, tally: Tally) -> None:
        self._phase_tally = tally
        self._acknowledged = array("q")
        for watcher in self._watchers:
            watcher.start_phase()

    async def _drain(self, tally: Tally) -> None:
        """Write the marker, wait until every watch has received it, and count missing events."""
        marker = f"{self.plan.stem}end".encode()
        try:
            await self._clients[0].put(marker, _STAMP.pack(0.0, _MARKER))
            with suppress(TimeoutError):
                async with asyncio.timeout(_DRAIN_S):
                    await asyncio.gather(*(watcher.at_marker.wait() for watcher in self._watchers))
            await self._clients[0].delete(marker)
        except (KvError, LocalError) as error:
            tally.failed(error)

        for watcher in self._watchers:
            absent = len(numpy.setdiff1d(self._acknowledged, watcher.seen))
            if absent:
                tally.errors[MISSING if watcher.at_marker.is_set() else LATE] += absent
            if watcher.failed is not None:
                tally.failed(watcher.failed)


class _Watcher:
    """One watch, and the sequence numbers it has received in this phase."""

    def __init__(self, run: FanOut) -> None:
        self.seen = array("q")
        self.at_marker = asyncio.Event()
        self.failed: KvError | LocalError | None = None
        self._run = run
        self._tasks = Tasks("watcher")

    def start_phase(self) -> None:
        """Start a new phase."""
        self.seen = array("q")
        self.at_marker.clear()

    def follow(self, watch: AsyncWatch) -> asyncio.Task[None]:
        """Consume events until the task is cancelled."""
        return self._tasks.start(self._follow(watch))

    async def _follow(self, watch: AsyncWatch) -> None:
        try:
            async for event in watch:
                value = event.value
                if value is None:
                    continue
                started_at, number = _STAMP.unpack_from(value)
                if number == _MARKER:
                    self.at_marker.set()
                    continue
                self.seen.append(number)
                self._run.on_event(started_at, time.monotonic())
        except (KvError, LocalError) as error:
            self.failed = error
