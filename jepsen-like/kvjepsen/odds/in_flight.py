"""Writes that are in flight at the surviving nodes while others fail.

They are plain puts at QUORUM, as curl sends them: each goes to one node, once, and without an idempotency key. So no
client hides what a failover does to them. Each has a key of its own, whose version says how often it was applied.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import cycle, islice
from typing import Final, NamedTuple

from kvjepsen.odds.results import InFlightCount
from kvjepsen.odds.write import Attempt
from kvstore.util.plurals import plural
from kvstore.util.tasks import Tasks

WRITES_MAX: Final = 1_000  # so that one page of a range has them all

_TIMEOUT_S: Final = 5.0
_CLIENTS: Final = 4
# These arrive after the fault: before it is noticed, during the election, and just after it.
_LATE_WRITES: Final = 4
_LATE_INTERVAL_S: Final = 0.1

PutOnce = Callable[[str, str, float], Awaitable[Attempt]]
"""Sends an unnamed put. Its arguments are the node, the key, and the timeout in seconds."""


class _Write(NamedTuple):
    key: str
    attempt: Attempt
    began_s: float
    ended_s: float


class InFlightWrites:
    """The writes around one fault. They go to the nodes `survivors`, and run in `tasks`."""

    def __init__(self, put_once: PutOnce, survivors: Sequence[str], key_prefix: str, tasks: Tasks) -> None:
        self.prefix = f"{key_prefix}in-flight/"
        self.fault_began_s = 0.0
        self._put_once = put_once
        self._survivors = survivors
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()

        self._clients: list[asyncio.Task[None]] = []
        self._sent = 0
        self._writes: list[_Write] = []
        self._is_injected = False

    async def inject(self, fault: Callable[[], Awaitable[None]], *, after_s: float) -> None:
        """Start writing, and call `fault` `after_s` later. On return, writes are still in flight."""
        nodes = cycle(self._survivors)
        for name in islice(nodes, _CLIENTS):
            self._clients.append(self._tasks.start(self._write_until_injected(name), awaited=True))
        await asyncio.sleep(after_s)

        self.fault_began_s = self._loop.time()
        await fault()
        self._is_injected = True

        for number, name in enumerate(islice(nodes, _LATE_WRITES)):
            self._clients.append(self._tasks.start(self._write_after(name, number * _LATE_INTERVAL_S), awaited=True))

    async def wait(self) -> None:
        """Wait until each write has its outcome."""
        for client in self._clients:
            await client

    def count(self) -> InFlightCount:
        """Count the writes, except those that had ended before the fault."""
        writes = [write for write in self._writes if write.ended_s >= self.fault_began_s]
        errors = Counter(write.attempt.code for write in writes if write.attempt.outcome != "acknowledged")
        longest_s = max((write.ended_s - write.began_s for write in writes), default=0.0)
        return InFlightCount(len(writes), errors.total(), round(longest_s, 3), dict(errors))

    def violations(self, versions: Mapping[str, int]) -> Iterator[str]:
        """Compare each outcome with `versions`, which has the version of every key that begins with `prefix`."""
        for key, attempt, _, _ in self._writes:
            applied = versions.get(key, 0)
            if applied > 1:
                yield f"{key} was sent once, and applied {applied} times"
            elif attempt.outcome == "acknowledged" and not applied:
                yield f"{key} was acknowledged and is gone"
            elif attempt.outcome == "refused" and applied:
                yield f"{key} was refused as not applied, and is there"

    async def _write_until_injected(self, name: str) -> None:
        while not self._is_injected and self._sent < WRITES_MAX - _LATE_WRITES:
            await self._write(name)

    async def _write_after(self, name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await self._write(name)

    async def _write(self, name: str) -> None:
        self._sent += 1
        key = f"{self.prefix}{self._sent}"
        began_s = self._loop.time()
        attempt = await self._put_once(name, key, _TIMEOUT_S)
        self._writes.append(_Write(key, attempt, began_s, self._loop.time()))


def total(counts: Sequence[InFlightCount]) -> InFlightCount:
    """The sum over several faults."""
    errors: Counter[str] = Counter()
    for count in counts:
        errors.update(count.errors)
    longest_s = max((count.longest_wait_s for count in counts), default=0.0)
    return InFlightCount(sum(count.writes for count in counts), errors.total(), longest_s, dict(errors))


def describe(count: InFlightCount) -> str:
    """For example: 8 writes without retries, 0 failed, longest wait 0.21 s."""
    failed = f"{count.failed:,} failed"
    if count.errors:
        failed += f" ({', '.join(sorted(count.errors))})"
    return f"{plural(count.writes, 'write')} without retries, {failed}, longest wait {count.longest_wait_s:.2f} s"
