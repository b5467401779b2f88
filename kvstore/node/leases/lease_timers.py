"""The timers of all leases, on one leader in one term (LK2 and LK4 of `kvstore.node.leases.leases`).

One timer of the event loop serves a heap. A renewal only updates a dict; the heap entry is checked at its old time.
Times are in lease time: loop time without the stalls of this process, and without the time of a `hold`.
"""

import asyncio
import heapq
import math
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final

from kvstore import limits
from kvstore.state.machine import MachineOwner
from kvstore.util import slices
from kvstore.util.tasks import Tasks

# How often the leader checks the time while leases exist. A check that is LEASE_STALL_S_MIN late reveals a stall.
LEASE_CHECK_S: Final = 0.2

# The heap is rebuilt when it holds this many more ended leases than live ones.
STALE_HEAP_ENTRIES_MAX: Final = 1_000


class LeaseTimers:
    """Tracks when each lease expires.

    `on_due` is called with a batch of expired leases, and is not called again until `resume` has been called.
    `clock_ms` returns the current value of the expiry clock. Leases do not expire while they are in `renewing`, or
    while their renewal may be unread at one of the `busy_followers` (`Engine.busy_peers`).
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        state: MachineOwner,
        clock_ms: Callable[[], int],
        on_due: Callable[[list[int]], None],
        renewing: Container[int] = (),
        busy_followers: Callable[[], Mapping[str, float]] = dict,
    ) -> None:
        self._renewing = renewing
        self._busy_followers = busy_followers
        self._loop = loop
        self._state = state
        self._clock_ms = clock_ms
        self._on_due = on_due

        self._expires_at: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []  # (time of the next check, lease)
        self._next_id = state.machine.leases.next_id  # as of the last `on_granted`
        self._credits = state.machine.deadlines.credits  # changes when a downtime is subtracted from the checkpoints
        self._was_held = False  # since the checkpoints were last read

        # The long turns of followers: when the earliest began, and when one was last seen.
        self._unread_since = -math.inf
        self._last_busy_at = -math.inf

        self._stalled_s = 0.0  # loop time minus lease time
        self._held_at: float | None = None  # the lease time, while it stands still
        self._timer: asyncio.TimerHandle | None = None
        self._armed_at = 0.0  # when the timer was set, in loop time
        self._timer_at = 0.0  # when it is due
        self._paused = False  # from a call of `on_due` until `resume`

        self.without_checkpoint: list[int] = []
        """Long leases that lacked a checkpoint when their timers started."""
        self._tasks = Tasks("lease timers", loop, essential=True)
        self._loading = self._tasks.start(self._start_timers_gradually(list(state.machine.leases)))

    def __len__(self) -> int:
        return len(self._heap)

    def on_granted(self) -> None:
        """Start the timers of leases that were granted since the last call."""
        leases = self._state.machine.leases
        self._start_timers(leases.granted_since(self._next_id))
        self._next_id = leases.next_id
        # A long lease that ends early stays in the heap until its old time.
        if len(self._heap) > 2 * len(leases) + STALE_HEAP_ENTRIES_MAX and self._loading.done():
            self._rebuild_heap()

    def renew(self, lease: int, seconds: float) -> None:
        """Set `lease` to expire in `seconds`."""
        deadline = self._now() + seconds
        # A later deadline needs no new entry in the heap: `_pop_expired_leases` finds it at the old time.
        if deadline < self._expires_at.get(lease, float("inf")):
            heapq.heappush(self._heap, (deadline, lease))
        self._expires_at[lease] = deadline
        self._schedule_timer()

    def remaining_s(self, lease: int) -> float:
        """The remaining time of an existing lease."""
        expires_at = self._expires_at.get(lease)
        return self._initial_s(lease) if expires_at is None else max(expires_at - self._now(), 0.0)

    def resume(self) -> None:
        """Allow the next call of `on_due`, now that the last batch has been handled."""
        self._paused = False
        self._schedule_timer()

    def hold(self) -> None:
        """Stop the lease clock, so that no lease expires until `release` is called."""
        self._held_at = self._now()

    def release(self) -> None:
        """Start the lease clock again. If it was held from the beginning, each lease has the time of rule LK2."""
        held_at = self._held_at
        assert held_at is not None
        self._held_at = None
        held_s = self._now() - held_at
        self._stalled_s += held_s
        self._was_held = True
        self._schedule_timer()

    def advance(self, seconds: float) -> None:
        """Move the lease clock forward by `seconds`."""
        self._stalled_s -= seconds
        self._schedule_timer()

    def close(self) -> None:
        """Cancel the timer."""
        self._loading.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def _initial_s(self, lease: int) -> float:
        """The number of seconds with which the timer of `lease` starts.

        This is the remaining time according to the lease's replicated checkpoint, but at least the smaller of its TTL
        and LONG_LEASE_MS (rule LK2).
        """
        machine = self._state.machine
        least_ms = min(machine.leases.ttl_ms(lease) or 0, limits.LONG_LEASE_MS)
        checkpoint_ms = machine.leases.remaining_ms(lease, self._clock_ms()) or 0
        return max(checkpoint_ms, least_ms) / 1000

    def _start_timers(self, leases: Iterable[int]) -> None:
        machine = self._state.machine
        now = self._now()
        for lease in leases:
            ttl_ms = machine.leases.ttl_ms(lease)
            if ttl_ms is None:  # the lease has ended
                self._expires_at.pop(lease, None)
                continue
            if lease not in self._expires_at and machine.deadlines.ends_on_time(lease):
                continue  # it needs a timer only from its first keepalive on (LK7)

            # One more millisecond, because a checkpoint is rounded down.
            initial_deadline = now + self._initial_s(lease) + 0.001
            # A timer that is running already can only get shorter here.
            deadline = min(self._expires_at.get(lease, initial_deadline), initial_deadline)
            self._expires_at[lease] = deadline
            heapq.heappush(self._heap, (deadline, lease))
            if ttl_ms > limits.LONG_LEASE_MS and machine.deadlines.leases.get(lease) is None:
                self.without_checkpoint.append(lease)
        self._schedule_timer()

    async def _start_timers_gradually(self, leases: list[int]) -> None:
        async for part in slices.split(leases):
            self._start_timers(part)

    def _rebuild_heap(self) -> None:
        """Rebuild the timer heap incrementally, dropping ended leases and using the latest checkpoints."""
        self._heap = []
        self.without_checkpoint = []
        self._loading = self._tasks.start(self._start_timers_gradually(list(self._expires_at)))

    def _now(self) -> float:
        """The loop time, minus the time for which this process was stalled (rule LK4).

        A timer that is very late indicates a stall. The stall is assumed to have begun halfway between the time at
        which the timer was set and the time at which it was due.
        """
        if self._held_at is not None:
            return self._held_at

        now = self._loop.time()
        if self._timer is not None and now - self._timer_at > limits.LEASE_STALL_S_MIN:
            stall_began = (self._armed_at + self._timer_at) / 2
            self._stalled_s += now - stall_began
            # The next call must not count this stall again.
            self._armed_at = now
            self._timer_at = now
        return now - self._stalled_s

    def _schedule_timer(self) -> None:
        if not self._expires_at:
            return

        now = self._now()
        wait_s = LEASE_CHECK_S
        if self._heap and not self._paused:
            next_check, _ = self._heap[0]
            wait_s = min(max(next_check - now, 0.0), wait_s)

        armed_at = self._loop.time()
        if self._timer is not None:
            if self._timer_at <= armed_at + wait_s + 0.001:
                return  # the running timer is early enough, to within a millisecond
            self._timer.cancel()
        self._armed_at = armed_at
        self._timer_at = armed_at + wait_s
        self._timer = self._loop.call_later(wait_s, self._on_timer)

    def _on_timer(self) -> None:
        now = self._now()
        self._timer = None

        credits = self._state.machine.deadlines.credits
        if (self._was_held or self._credits != credits) and self._loading.done():
            # By their checkpoints, which run on during a hold, long leases may now be due earlier.
            self._credits = credits
            self._was_held = False
            self._rebuild_heap()

        if not self._paused and (due := self._pop_expired_leases(now)):
            self._paused = True
            self._on_due(due)
        self._schedule_timer()

    def _renewals_read_until(self, now: float) -> float:
        """The time up to which the followers have read their clients' renewals; infinite if none is in a long turn."""
        if busy := self._busy_followers():
            self._unread_since = now - max(busy.values())
            self._last_busy_at = now
        # After its turn, a follower gets at least one more interval to forward them.
        return self._unread_since if now - self._last_busy_at < 2 * LEASE_CHECK_S else math.inf

    def _pop_expired_leases(self, now: float) -> list[int]:
        """Remove and return the leases that are due, as many as one log entry may expire."""
        leases = self._state.machine.leases
        heap = self._heap
        due_until = now + 1e-6  # allows for rounding errors
        read_until = self._renewals_read_until(now)

        due: list[int] = []
        key_count = 0
        for _ in range(limits.LEASES_EXPIRED_AT_ONCE_MAX):
            if not heap or key_count > limits.LEASE_KEYS_EXPIRED_AT_ONCE_MAX:
                break
            next_check, _ = heap[0]
            if next_check > due_until:
                break

            _, lease = heapq.heappop(heap)
            expires_at = self._expires_at.get(lease)
            if expires_at is None:
                continue  # its timer has ended already

            if expires_at > due_until and lease in leases:
                heapq.heappush(heap, (expires_at, lease))  # it was renewed
            elif lease in self._renewing or read_until < expires_at <= due_until:
                heapq.heappush(heap, (now + LEASE_CHECK_S, lease))  # a renewal may be waiting (LK6)
            else:
                del self._expires_at[lease]
                if lease in leases:
                    due.append(lease)
                    key_count += leases.count(lease)
        return due
