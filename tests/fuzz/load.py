"""The background load, a watch of every change in the store, and the ledger that both are checked against.

Each write of the load has a unique value. So a change to one of its keys that is missing from the ledger, or is seen
twice, is an unrequested write; an acknowledged write that is never seen was lost.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.client import AsyncClient, WatchEvent
from kvstore.errors import KvError, LocalError

PREFIX: Final = b"load/"
KEYS: Final = 200
BARRIER_KEY: Final = PREFIX + b"barrier"
WATCH_WAIT_S_MAX: Final = 60.0

KeyPredicate = Callable[[bytes], bool]


class Ledger:
    """The requested writes and the observed changes."""

    def __init__(self) -> None:
        self.requested: set[bytes] = set()
        self.acknowledged: set[bytes] = set()
        self.seen: set[bytes] = set()
        self.last: dict[bytes, bytes | None] = {}
        self.fuzzer_changes: Counter[str] = Counter()
        self.unrequested: list[str] = []
        self.unrequested_count = 0
        self.writes = 0
        self.failed: Counter[str] = Counter()
        self.longest_gap_s = 0.0
        self._acknowledged_at: float | None = None
        self.allowed: KeyPredicate = lambda _key: False
        self.phase = "start"

    def record_ack(self, value: bytes, level: str) -> None:
        """Record an acknowledged write. One at level ONE may be superseded by a later write and never be seen."""
        now = time.monotonic()
        if self._acknowledged_at is not None:
            self.longest_gap_s = max(self.longest_gap_s, now - self._acknowledged_at)
        self._acknowledged_at = now
        if level != "one":
            self.acknowledged.add(value)
        self.writes += 1

    def record_event(self, event: WatchEvent) -> None:
        """Record a change in the store."""
        key = event.key
        if not key.startswith(PREFIX):
            self.fuzzer_changes[self.phase] += 1
            # A lease can end in any later phase: each change of leaders restarts it.
            expired = event.record is None and event.previous is not None and event.previous.lease
            if not self.allowed(key) and not expired:
                self._record_unrequested(event, "no write to this key is allowed in this phase")
            return

        value = event.value
        self.last[key] = value
        if value is None:
            self._record_unrequested(event, "the load deletes nothing")
        elif value not in self.requested:
            self._record_unrequested(event, "the load has never written this")
        elif value in self.seen:
            self._record_unrequested(event, "the load wrote this only once")
        else:
            self.seen.add(value)

    def lost(self) -> set[bytes]:
        """Return the values that were acknowledged but never seen."""
        return self.acknowledged - self.seen

    def _record_unrequested(self, event: WatchEvent, reason: str) -> None:
        self.unrequested_count += 1
        if len(self.unrequested) < 20:
            self.unrequested.append(f"{self.phase}: {event.kind} {event.key[:80]!r} at {event.revision}: {reason}")


class Load:
    """Writers at each node, and a watch. `client(endpoints)` creates a client with all permissions."""

    def __init__(
        self, client: Callable[[Sequence[str]], AsyncClient], endpoints: Sequence[str], rate_hz: float
    ) -> None:
        self.ledger = Ledger()
        self._client = client
        self._endpoints = list(endpoints)
        self._pause_s = 2 * len(endpoints) / rate_hz
        self._stop = asyncio.Event()
        self._barrier_seen = asyncio.Condition()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start the load; the watch is established when this returns."""
        established = asyncio.Event()
        self._tasks.append(asyncio.create_task(self._watch(established)))
        await asyncio.wait_for(established.wait(), WATCH_WAIT_S_MAX)
        self._tasks += [asyncio.create_task(self._write(number)) for number in range(2 * len(self._endpoints))]

    async def phase(self, name: str, allowed: KeyPredicate) -> None:
        """Wait until all earlier changes are seen, then begin phase `name`, in which the `allowed` keys may change."""
        await self._barrier()
        self.ledger.phase = name
        self.ledger.allowed = allowed

    async def stop(self) -> None:
        """Stop writing, and wait until the watch has seen all changes."""
        self._stop.set()
        await asyncio.gather(*self._tasks[1:])
        await self._barrier()
        self._tasks[0].cancel()
        await asyncio.gather(self._tasks[0], return_exceptions=True)

    def check(self) -> None:
        """Raise the exception of any task of the load that has failed."""
        for task in self._tasks:
            if task.done() and not self._stop.is_set():
                task.result()

    async def _barrier(self) -> None:
        value = b"barrier %d" % len(self.ledger.requested)
        self.ledger.requested.add(value)
        async with self._client(self._endpoints) as client:
            await client.put(BARRIER_KEY, value, level="all", timeout_s=WATCH_WAIT_S_MAX)
        self.ledger.acknowledged.add(value)

        async with asyncio.timeout(WATCH_WAIT_S_MAX), self._barrier_seen:
            await self._barrier_seen.wait_for(lambda: value in self.ledger.seen)

    async def _watch(self, established: asyncio.Event) -> None:
        async with self._client(self._endpoints) as client, client.watch(prefix=b"", previous=True) as watch:
            established.set()
            async for event in watch:
                self.ledger.record_event(event)
                if event.key == BARRIER_KEY:
                    async with self._barrier_seen:
                        self._barrier_seen.notify_all()

    async def _write(self, number: int) -> None:
        ledger = self.ledger
        rng = random.Random(number)
        first = number % len(self._endpoints)
        async with self._client(self._endpoints[first:] + self._endpoints[:first]) as client:
            count = 0
            while not self._stop.is_set():
                count += 1
                value = b"%d/%d" % (number, count)
                key = PREFIX + b"%d" % rng.randrange(KEYS)
                ledger.requested.add(value)
                level = rng.choices(("quorum", "all", "one"), (8, 1, 1))[0]

                try:
                    await client.put(key, value, level=level)
                except (KvError, LocalError) as error:
                    ledger.failed[getattr(error, "code", type(error).__name__)] += 1
                else:
                    ledger.record_ack(value, level)
                await asyncio.sleep(rng.expovariate(1 / self._pause_s))
