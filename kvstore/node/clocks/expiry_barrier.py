"""After an outage, a new leader serves clients only once the keys that expired meanwhile are deleted.

Reads at QUORUM and ALL wait, and so do all writes of clients, because a write can read too: GETDEL, INCR, SET NX. The
barrier proposes nothing itself. It waits, in this order:

1. for the voters' estimates of the expiry clock, and for the log of earlier terms to be applied;
2. after a downtime, for a majority to confirm its length (`kvstore.node.clocks.wall_offset`);
3. for `KeyExpiry` to delete the keys that are due by then. No new key can prolong this step.

An ordinary failover is too short to leave a key overdue, and has no barrier.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from kvstore import limits
from kvstore.model.features import CONFIRMED_DOWNTIME
from kvstore.node.admission.feature_level import FeatureLevel
from kvstore.node.admission.proposals import Proposals
from kvstore.node.base.context import NodeContext
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.clocks.wall_offset import WallOffset
from kvstore.util.tasks import Tasks

log = structlog.get_logger()

_POLL_S: Final = 0.005
# If a downtime is still unconfirmed after so long, an earlier leader has waited in vain, and has served clients since.
_RECENT_DOWNTIME_MS_MAX: Final = 10_000


class _DisksFull(Exception):
    """The disks have no room even for the entries that delete keys."""


class ExpiryBarrier:
    """Holds back the requests of clients at a new leader. The task `closed` is set until they may proceed."""

    def __init__(
        self,
        context: NodeContext,
        proposals: Proposals,
        feature_level: FeatureLevel,
        clock: ExpiryClock,
        wall_offset: WallOffset,
    ) -> None:
        self._context = context
        self._state = context.state
        self._proposals = proposals
        self._feature_level = feature_level
        self._clock = clock
        self._wall_offset = wall_offset
        self._tasks = Tasks("expiry barrier", context.loop, essential=True)
        self.closed: asyncio.Task[None] | None = None

    def leadership_changed(self) -> None:
        """Call it after the expiry clock has been taken over or given up."""
        self.close()
        if self._context.engine.leads and self._may_have_overdue_keys():
            self.closed = self._tasks.start(self._open_after_expiry())

    def close(self) -> None:
        """Stop waiting."""
        self._tasks.cancel()
        self.closed = None

    def _may_have_overdue_keys(self) -> bool:
        if self._clock.is_asking or self._clock.inherits_outage:
            return True

        deadlines = self._state.machine.deadlines
        now_ms = self._clock.now_ms()
        if self._is_downtime_unconfirmed() and now_ms - deadlines.resumed_at_ms < _RECENT_DOWNTIME_MS_MAX:
            return True

        # Under load, expiry can lag without any outage. That backlog must not prolong a failover.
        overdue_ms = now_ms - limits.OUTAGE_MS_MIN
        may_follow_outage = deadlines.downtime_pending or deadlines.clock_ms < overdue_ms
        return may_follow_outage and deadlines.find_earliest() < overdue_ms

    def _is_downtime_unconfirmed(self) -> bool:
        machine = self._state.machine
        can_confirm = machine.feature_level >= CONFIRMED_DOWNTIME or self._feature_level.is_rising
        return can_confirm and machine.deadlines.downtime_pending and machine.deadlines.confirmed_offset_ms is None

    async def _open_after_expiry(self) -> None:
        try:
            await self._clock.settled()
            await self._wait_until(self._is_log_applied)
            await self._wait_for_confirmation()

            due_ms = self._clock.now_ms()
            await self._wait_until(lambda: self._state.machine.deadlines.find_earliest() >= due_ms)
        except _DisksFull:
            log.warning("expiry_stalled", reason="the disks are full, so reads can show keys that have expired")

        self.closed = None
        self._proposals.release_held()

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
