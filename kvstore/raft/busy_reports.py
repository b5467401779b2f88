"""Busy reports (rule R17): what this node reports during a long turn, and when a peer's report counts.

`kvstore.runtime.busy_reporter` sends them, from another process.
"""

from collections.abc import Callable

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.elections import Elections
from kvstore.raft.leader import Leadership
from kvstore.transport.messages import Busy


class BusyReports:
    """`own` is this node's report, or None while it neither leads nor follows. `on_change` follows each change."""

    def __init__(self, context: Context, elections: Elections) -> None:
        self._context = context
        self._elections = elections
        self.own: Busy | None = None
        self.on_change: Callable[[], None] = lambda: None
        self.accepted_total = 0

    def set_leader(self, leader: str | None) -> None:
        """Update `own` for the current term, in which `leader` leads."""
        report = None if leader is None else Busy(self._context.core.term, leader == self._context.name)
        if report != self.own:
            self.own = report
            self.on_change()

    def receive(self, peer: str, report: Busy, lead: Leadership | None) -> None:
        """Postpone the election if `peer` is this node's leader, or check-quorum if it is its follower."""
        # Without this bound, a node in an endless loop would keep its role for ever.
        oldest_s = self._context.now_s - limits.BUSY_TURN_S_MAX
        if report.is_leader:
            if self._context.core.follows(peer, report.term) and self._elections.leader_message_s >= oldest_s:
                self._elections.on_leader_busy()
                self.accepted_total += 1
        elif lead is not None and lead.term == report.term:
            progress = lead.progress.get(peer)
            if progress is not None and progress.last_message_s >= oldest_s:
                progress.busy_s = self._context.now_s
                progress.excused_until_s = self._context.now_s
                self.accepted_total += 1
