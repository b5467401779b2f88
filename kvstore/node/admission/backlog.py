"""The work that a leader has appended but not applied yet, and the expensive writes that wait until it has shrunk.

Entries are applied in order, so every later write and every quorum read waits for all work that is in the log. Writes
therefore wait here instead, where cheap ones can pass them and where they can still be refused. Work is counted in
changes of keys or elements (`Machine.estimate_changes`).

The order is that of fair queueing: a write is next if it would finish first while all waiting writes were worked on in
equal shares. So a smaller write passes larger ones, but not forever.
"""

import asyncio
import heapq
import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Final

from kvstore import write_failures
from kvstore.node.store import Pending

UNAPPLIED_CHANGES_MAX: Final = 32_768
"""About half a second of the most expensive kind of change, that of a key."""

_CHEAP_CHANGES_MAX: Final = 16
# A write is refused when it has waited for this share of its time. Appended later, it might time out with an unknown
# outcome, and a refusal might reach a follower too late.
_WAIT_SHARE_MAX: Final = 0.75
_REFUSAL_DETAIL: Final = "the leader is busy with other expensive writes; send it again later"


def is_expensive(changes: int, operations: int) -> bool:
    """Whether a request is much more work than its number of operations, which is bounded elsewhere."""
    return changes > _CHEAP_CHANGES_MAX * operations


class Backlog:
    """The backlog of one leadership."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.unapplied_changes = 0
        self.unapplied_revocations: Counter[int] = Counter()  # by lease
        self.waiting: dict[Pending, asyncio.TimerHandle] = {}
        """The writes that are held back, each with the timer that refuses it."""
        self._heap: list[tuple[float, int, int, Pending]] = []
        """(virtual time at which it would finish, arrival number, changes, write). Withdrawn writes may linger."""
        self._arrivals = itertools.count()
        self._virtual_time = 0.0
        """The changes that a write would have had done by now, had it been sharing the work from the start."""

    @property
    def has_room(self) -> bool:
        """Whether the log takes another expensive write, of any size."""
        return self.unapplied_changes < UNAPPLIED_CHANGES_MAX

    def hold(self, pending: Pending, changes: int) -> None:
        """Hold a write back until `release` yields it, or it is refused."""
        wait_s = _WAIT_SHARE_MAX * (pending.deadline - self._loop.time())
        self.waiting[pending] = self._loop.call_later(wait_s, self._refuse, pending)
        heapq.heappush(self._heap, (self._virtual_time + changes, next(self._arrivals), changes, pending))

    def release(self) -> Iterator[Pending]:
        """Remove and yield the next writes, as many as the log has room for."""
        room = UNAPPLIED_CHANGES_MAX - self.unapplied_changes
        while room > 0 and self.waiting:
            _, _, changes, pending = heapq.heappop(self._heap)
            waiting_count = len(self.waiting)
            if self.withdraw(pending):
                self._virtual_time += changes / waiting_count
                room -= changes
                yield pending

    def withdraw(self, pending: Pending) -> bool:
        """Remove a write. False if it was not waiting."""
        timer = self.waiting.pop(pending, None)
        if timer is None:
            return False

        timer.cancel()
        if len(self._heap) > 2 * len(self.waiting):  # so that withdrawn writes do not keep their values in memory
            self._heap = sorted(item for item in self._heap if item[-1] in self.waiting)
        return True

    def withdraw_all(self) -> list[Pending]:
        """Remove and return all writes."""
        return [*filter(self.withdraw, list(self.waiting))]

    def _refuse(self, pending: Pending) -> None:
        self.withdraw(pending)
        pending.set_exception(write_failures.error(write_failures.NOT_TAKEN, _REFUSAL_DETAIL))
