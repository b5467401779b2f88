"""Records in the log how far the wall clocks are ahead of the expiry clock.

The expiry clock stands still while the cluster is down, so the growth of that offset is the length of the downtime (D5
of `kvstore.state.lifetimes.expiry_deadlines`). An expiry cannot be undone. Therefore the leader records the offset only
while a majority of all voters agrees with its wall clock: any majority includes a right clock, if only a minority is
wrong. Log time would not do, because it also follows the median of the voters that happen to respond.
"""

import asyncio
from typing import Any

from kvstore import limits
from kvstore.model import commands
from kvstore.model.features import CONFIRMED_DOWNTIME
from kvstore.node.admission.proposals import Proposals
from kvstore.node.base.context import NodeContext
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.clocks.log_clock import SteadyClock


class WallOffset:
    """Proposes the offset after each downtime, and whenever it has changed.

    `is_proposed` is set until the outcome of such a proposal is known.
    """

    def __init__(self, context: NodeContext, proposals: Proposals, wall: SteadyClock, clock: ExpiryClock) -> None:
        self._state = context.state
        self._proposals = proposals
        self._wall = wall
        self._clock = clock
        self.is_proposed = False

    def on_wall_clock_confirmed(self) -> None:
        """Call it on the leader, while a majority of all voters agrees with its system time."""
        if self.is_proposed or self._clock.is_asking:
            return
        if self._state.machine.feature_level < CONFIRMED_DOWNTIME:
            return  # the first leader after an upgrade with a full stop has not applied its rise of the level yet

        offset_ms = self._wall.wall_ms() - self._clock.now_ms()
        if self._wall.is_ignoring_jump:
            return  # the majority has confirmed the system time, which the steady clock does not show yet

        if not self._is_recorded(offset_ms):
            self.is_proposed = True
            self._proposals.add(commands.ConfirmOffset(offset_ms)).add_done_callback(self._on_outcome)

    def _is_recorded(self, offset_ms: int) -> bool:
        recorded_ms = self._state.machine.deadlines.confirmed_offset_ms
        if recorded_ms is None or self._clock.has_unrecorded_downtime:
            return False
        return abs(offset_ms - recorded_ms) <= limits.WALL_OFFSET_ERROR_MS_MAX

    def _on_outcome(self, proposal: asyncio.Future[Any]) -> None:
        self.is_proposed = False
        if not proposal.cancelled():
            proposal.exception()  # after a failure, the next comparison of the clocks proposes again
