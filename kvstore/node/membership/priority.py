"""Moves leadership to the healthy voter with the highest `leader_priority`.

Members report their priorities in their handshakes. A priority is a preference and never a condition: every voter can
lead, so priorities do not reduce availability. They also order elections (`kvstore.raft.elections`).
"""

import asyncio
from typing import Final

import structlog

from kvstore.node.base.alarms import Alarms
from kvstore.node.membership.peer_poll import PeerPoll
from kvstore.raft.leader import Leadership
from kvstore.raft.node import RaftNode

# A voter with a higher priority gets the leadership once it has been healthy for so long; the longest pause between two
# such handovers.
PRIORITY_SETTLE_S: Final = 5.0
PRIORITY_PAUSE_S_MAX: Final = 300.0

log = structlog.get_logger()

CHECK_EVERY_S: Final = 0.5


class PriorityHandover:
    """Transfers leadership from this node to a healthy voter whose priority is above this node's `priority`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, engine: RaftNode, alarms: Alarms, peers: PeerPoll, priority: int
    ) -> None:
        self._loop = loop
        self._engine = engine
        self._alarms = alarms
        self._peers = peers
        self._priority = priority
        self._timer: asyncio.TimerHandle | None = None
        self._healthy_since_s: dict[str, float] = {}
        self._attempted_s = float("-inf")
        self._pause_s = 0.0  # after the last attempt
        self._probed_s = float("-inf")

    def start(self) -> None:
        """Schedule the next check."""
        self._timer = self._loop.call_later(CHECK_EVERY_S, self._hand_over_if_due)

    def close(self) -> None:
        """Stop the checks."""
        if self._timer is not None:
            self._timer.cancel()

    def _hand_over_if_due(self) -> None:
        self.start()
        now_s, lead = self._loop.time(), self._engine.leadership
        candidates = {} if lead is None else self._candidates(lead)
        self._healthy_since_s = {name: self._healthy_since_s.get(name, now_s) for name in candidates}
        settled = [name for name, since_s in self._healthy_since_s.items() if now_s - since_s >= PRIORITY_SETTLE_S]
        if settled and now_s >= self._attempted_s + self._pause_s:
            self._hand_over(max(settled, key=candidates.__getitem__), now_s)
        elif lead is not None and now_s >= self._probed_s + PRIORITY_SETTLE_S:
            self._probe_slow_disks(lead, now_s)

    def _probe_slow_disks(self, lead: Leadership, now_s: float) -> None:
        """Append an empty entry if a preferred voter's disk was slow. An idle cluster would not see it recover."""
        if any(lead.progress[name].last_sync_was_slow for name in self._preferred_voters(lead)):
            self._probed_s = now_s
            self._engine.probe()

    def _preferred_voters(self, lead: Leadership) -> dict[str, int]:
        """A map from name to leader priority, for the connected voters whose priority is higher than this node's."""
        return {
            name: peer.priority
            for name in lead.peers
            if (peer := self._engine.peer(name)) is not None and peer.priority > self._priority
        }

    def _candidates(self, lead: Leadership) -> dict[str, int]:
        """The preferred voters that are healthy."""
        engine = self._engine
        unfit = {alarm.node for alarm in self._alarms} | engine.backlogs().keys() | self._peers.unhealthy
        return {
            name: priority
            for name, priority in self._preferred_voters(lead).items()
            if engine.is_responsive(name) and lead.progress[name].room and lead.is_prompt(name) and name not in unfit
        }

    def _hand_over(self, target: str, now_s: float) -> None:
        """Start a leadership transfer to `target`, and set the delay before the next attempt.

        The delay grows exponentially, because each attempt pauses writes and may fail.
        """
        repeated = now_s - self._attempted_s < 2 * PRIORITY_PAUSE_S_MAX
        self._pause_s = min(2 * self._pause_s, PRIORITY_PAUSE_S_MAX) if repeated else PRIORITY_SETTLE_S
        self._attempted_s = now_s
        log.info("priority_handover", to=target)
        self._engine.transfer(target, lambda _error: None)
