"""After an outage, the leader serves clients only once the keys that expired meanwhile are deleted.

Reads at QUORUM and ALL wait, and so do all writes of clients, because a write can read too: GETDEL, INCR, SET NX. The
barrier proposes nothing itself. At a new leader it waits, in this order:

1. for the voters' estimates of the expiry clock, and for the log of earlier terms to be applied;
2. after a downtime, for a majority to confirm its length (`kvstore.node.clocks.wall_offset`);
3. for `KeyExpiry` to delete the keys that came due in the outage. No new key can prolong this step.

Step 3 takes time in proportion to the number of keys, so keepalives wait only for the first two. A stall of the leader
is an outage too, and needs only step 3.

Under load, expiry can lag without any outage. Such a backlog closes the barrier neither at an ordinary failover, nor at
a stall.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

import structlog

from kvstore import limits
from kvstore.model.member_health import AWAITS_EXPIRY
from kvstore.node.admission.feature_level import FeatureLevel
from kvstore.node.admission.proposals import Proposals
from kvstore.node.base.alarms import EXPIRY_BACKLOG, Alarm, Alarms
from kvstore.node.base.context import NodeContext
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.clocks.wall_offset import WallOffset
from kvstore.util.tasks import Tasks

log = structlog.get_logger()

_POLL_S: Final = 0.005
# If a downtime is still unconfirmed after so long, an earlier leader has waited in vain, and has served clients since.
_RECENT_DOWNTIME_MS_MAX: Final = 10_000
# Deleting a few keys needs no operator. The alarm is raised once step 3 has lasted so long.
_ALARM_AFTER_S: Final = 1.0
# The leader notes the time at this interval, and so sees a stall.
_TICK_S: Final = 0.1


class _DisksFull(Exception):
    """The disks have no room even for the entries that delete keys."""


class ExpiryBarrier:
    """Holds back the requests of clients at the leader.

    The task `closed` is set until they may proceed, and the future `measuring` during steps 1 and 2. Both are cancelled
    if the leadership ends.
    """

    def __init__(
        self,
        context: NodeContext,
        proposals: Proposals,
        feature_level: FeatureLevel,
        clock: ExpiryClock,
        wall_offset: WallOffset,
        monotonic: Callable[[], float],
        alarms: Alarms,
    ) -> None:
        self._context = context
        self._state = context.state
        self._proposals = proposals
        self._feature_level = feature_level
        self._clock = clock
        self._wall_offset = wall_offset
        self._monotonic = monotonic
        self._alarms = alarms

        self._tasks = Tasks("expiry barrier", context.loop, essential=True)
        self.closed: asyncio.Task[None] | None = None
        self.measuring: asyncio.Future[None] | None = None

        self._tick: asyncio.TimerHandle | None = None
        self._last_tick_ms = 0  # on the expiry clock
        self._stalled_at_s = math.inf  # if no tick has run by then, the process has stalled

    @property
    def reason(self) -> str | None:
        """What the requests wait for, in words for a client; None while the barrier is open."""
        return self._proposals.held_reason

    def is_closed(self) -> bool:
        """Whether a request must wait for `closed`.

        After a stall, the event loop may handle requests before its timers. So a request looks for the stall itself.
        """
        if self._monotonic() >= self._stalled_at_s:
            self._on_tick()
        return self.closed is not None

    def leadership_changed(self) -> None:
        """Call it after the expiry clock has been taken over or given up."""
        self.stop()
        if not self._context.engine.leads:
            return

        self._schedule_tick()
        if self._may_have_overdue_keys():
            self.measuring = self._context.loop.create_future()
            self._proposals.held_reason = f"{AWAITS_EXPIRY}: the new leader is finding out which they are"
            self.closed = self._tasks.start(self._open_after_expiry())

    def stop(self) -> None:
        """Stop waiting, and looking for stalls."""
        self._tasks.cancel()
        self._reset()
        if self._tick is not None:
            self._tick.cancel()
        self._stalled_at_s = math.inf

    def _reset(self) -> None:
        if self.measuring is not None:
            self.measuring.cancel()
        self.measuring = None
        self.closed = None
        self._proposals.held_reason = None
        self._alarms.clear(EXPIRY_BACKLOG, self._context.engine.name)

    # -- when it closes

    def _may_have_overdue_keys(self) -> bool:
        if self._clock.is_asking or self._clock.inherits_outage:
            return True

        deadlines = self._state.machine.deadlines
        if self._is_downtime_unconfirmed() and self._clock.now_ms() - deadlines.resumed_at_ms < _RECENT_DOWNTIME_MS_MAX:
            return True
        return deadlines.find_earliest() < self._outage_end_ms()

    def _outage_end_ms(self) -> int:
        """The reading of the expiry clock at which the last outage ended; 0 if none is known."""
        deadlines = self._state.machine.deadlines
        now_ms = self._clock.now_ms()
        long_ago_ms = now_ms - limits.OUTAGE_MS_MIN

        # An idle leader appends no entries either. But it still sends its clock, and leaves no key overdue.
        received_ms = self._clock.last_received_ms
        was_idle = long_ago_ms <= received_ms <= deadlines.find_earliest() + limits.EXPIRY_PROPOSED_WITHIN_MS
        if self._clock.last_logged_ms < long_ago_ms and not was_idle:
            return now_ms

        # An earlier leader may have been replaced before it had deleted the keys from its outage.
        return max(self._clock.gap_end_ms, deadlines.resumed_at_ms if deadlines.downtime_pending else 0)

    def _is_downtime_unconfirmed(self) -> bool:
        deadlines = self._state.machine.deadlines
        return deadlines.downtime_pending and deadlines.confirmed_offset_ms is None

    def _schedule_tick(self) -> None:
        if self._tick is not None:
            self._tick.cancel()
        self._tick = self._context.loop.call_later(_TICK_S, self._on_tick)
        self._last_tick_ms = self._clock.now_ms()
        self._stalled_at_s = self._monotonic() + limits.OUTAGE_MS_MIN / 1000

    def _on_tick(self) -> None:
        """Close the barrier if the process has stalled, and the first of the due keys came due meanwhile."""
        if self._monotonic() >= self._stalled_at_s and self.closed is None:
            now_ms = self._clock.now_ms()
            if self._clock.has_backlog_from(self._last_tick_ms, now_ms):
                self._report_keys_left(now_ms)
                self.closed = self._tasks.start(self._open_after_expiry(now_ms))
        self._schedule_tick()

    # -- when it opens

    async def _open_after_expiry(self, outage_end_ms: int | None = None) -> None:
        """Take the three steps, or only the last if the end of the outage is known."""
        try:
            if outage_end_ms is None:
                outage_end_ms = await self._measure_outage()
            await self._wait_for_deletions(outage_end_ms)
        except _DisksFull:
            log.warning("expiry_stalled", reason="the disks are full, so reads can show keys that have expired")

        self._reset()
        self._proposals.release_held()

    async def _measure_outage(self) -> int:
        """Steps 1 and 2. Returns the end of the outage."""
        await self._clock.settled()
        await self._wait_until(self._is_log_applied)
        await self._wait_for_confirmation()

        assert self.measuring is not None
        self.measuring.set_result(None)
        self.measuring = None
        return self._outage_end_ms()

    def _is_log_applied(self) -> bool:
        """Whether the state has every deadline of earlier terms, and shows a downtime that matters to them."""
        machine = self._state.machine
        is_downtime_missing = self._clock.has_unrecorded_downtime and len(machine.deadlines) > 0
        return machine.applied_term == self._context.engine.term and not is_downtime_missing

    async def _wait_for_confirmation(self) -> None:
        """Wait until the downtime counts. If the voters' clocks disagree, the cluster must serve all the same."""
        deadline = self._context.deadline_in(limits.DOWNTIME_CONFIRMATION_S_MAX)

        def has_timed_out() -> bool:
            is_committing = self._wall_offset.is_proposed or self._feature_level.is_rising
            return self._context.loop.time() >= deadline and not is_committing

        await self._wait_until(lambda: not self._is_downtime_unconfirmed() or has_timed_out())
        if self._is_downtime_unconfirmed():
            log.warning("downtime_unconfirmed", reason="no majority of the voters agrees on the time")

    async def _wait_for_deletions(self, outage_end_ms: int) -> None:
        """Step 3."""
        count = self._report_keys_left(outage_end_ms)
        if not count:
            return

        log.info("deleting_expired_keys", keys=count, reason="requests at quorum and all wait until they are deleted")
        now_s = self._context.loop.time
        began_s = now_s()

        def are_all_deleted() -> bool:
            return not self._report_keys_left(outage_end_ms, raises_alarm=now_s() - began_s >= _ALARM_AFTER_S)

        await self._wait_until(are_all_deleted)
        log.info("expired_keys_deleted", keys=count, seconds=round(now_s() - began_s, 3))

    def _report_keys_left(self, outage_end_ms: int, *, raises_alarm: bool = False) -> int:
        """Count the keys that are left from the outage, and put that number into `reason`."""
        count = self._state.machine.deadlines.count_due(outage_end_ms)
        reason = f"{AWAITS_EXPIRY}: {count:,} left"
        self._proposals.held_reason = reason
        if raises_alarm:
            self._alarms.set(Alarm(EXPIRY_BACKLOG, self._context.engine.name, reason))
        return count

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Raises _DisksFull instead of waiting for ever. Slow disks are waited for."""
        applied_index = -1
        stalled_at = 0.0
        while not condition():
            if self._state.machine.applied_index != applied_index:
                applied_index = self._state.machine.applied_index
                stalled_at = self._context.deadline_in(limits.EXPIRY_RETRY_S)
            elif self._context.engine.storage_full() and self._context.loop.time() >= stalled_at:
                raise _DisksFull
            await asyncio.sleep(_POLL_S)
