"""The fence keeps a node from serving its data directory. Clients are then sent to another node, and an alarm gives the
reason. There are four reasons:

- It has diverged: it has committed entries that the cluster has not (rule R12 of `kvstore.raft.rules`), or its data
  differs from a majority's (`kvstore.node.health.divergence`). The data is kept for inspection but not served, until
  the member is replaced.
- A copy of its directory was started later, and peers that are connected to that process refuse this one. The fence
  lasts as long as they refuse it.
- It was removed from the cluster (`kvstore.node.membership.removal`), until it is added again.
- A restored cluster has replaced its cluster (`kvstore.node.lineage`), until an operator lifts the fence.
"""

import asyncio
from typing import Final

import structlog

from kvstore.errors import NotAVoter
from kvstore.limits import PEER_SILENCE_S_MAX
from kvstore.model.member_health import REMOVED_FROM_CLUSTER
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import DIVERGENCE, DUPLICATE_PROCESS, FENCED, REMOVED, Alarm, Alarms

log = structlog.get_logger()


DIVERGENCE_ADVICE: Final = (
    "This node no longer serves requests, and may hold acknowledged writes that the cluster lacks. "
    "Keep its directory, and replace the member: docs/runbooks/diverged-member.md"
)


class Fence:
    """Holds the reason why this node must not serve requests, if there is one.

    It also raises an alarm when two processes use the same member's data directory. Peers refuse the connections of the
    older process, and the alarm is cleared some time after the last such refusal.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, alarms: Alarms) -> None:
        self._name = name
        self._loop = loop
        self._alarms = alarms
        self._diverged: str | None = None
        self._duplicates: dict[str, tuple[str, asyncio.TimerHandle]] = {}
        """For each member that runs twice: the alarm's detail, and the timer that clears it."""
        self._refused_by = ""
        self._replaced: str | None = None
        self.removed: str | None = None
        self.reason: str | None = None
        """Why this node must not serve, or None."""
        self.bars_consensus = False
        """Whether it must not take part in Raft either. A removed node does, so that it can be added again."""

    def _update_reason(self) -> None:
        duplicate = self._duplicates.get(self._name)
        self.reason = self._replaced or self._diverged or self.removed or (None if duplicate is None else duplicate[0])
        self.bars_consensus = bool(self._replaced or self._diverged or duplicate)

    def refusal(self, *, read: bool, level: Level | None = None) -> NotAVoter | None:
        """The error with which to refuse a request if this node is fenced (barred from serving); otherwise None."""
        reason = self.reason
        return None if reason is None else NotAVoter(f"{reason}: ask another node", read=read, level=level)

    def check(self, *, read: bool, level: Level | None = None) -> None:
        """Raise NotAVoter if the node is fenced."""
        if (refusal := self.refusal(read=read, level=level)) is not None:
            raise refusal

    def on_diverged(self, detail: str) -> None:
        """Fence this node and raise an alarm, because its committed log or its data differs from the cluster's."""
        self._diverged = detail
        self._update_reason()
        self._alarms.clear_except(DIVERGENCE, [self._name])  # it has judged the others by its own data
        self._alarms.set(Alarm(DIVERGENCE, self._name, detail))
        log.error("diverged", node=self._name, problem=detail, advice=DIVERGENCE_ADVICE)

    def set_removed(self, removed: bool) -> None:
        """Fence this node if a member reports that it was `removed` from the cluster; otherwise lift that fence."""
        self.removed = f"{self._name} {REMOVED_FROM_CLUSTER}" if removed else None
        self._update_reason()
        if self.removed:
            self._alarms.set(Alarm(REMOVED, self._name, f"{self.removed}; stop it, and take it out of all endpoints"))
        else:
            self._alarms.clear(REMOVED, self._name)

    def set_replaced(self, detail: str | None) -> None:
        """Fence this node because a restored cluster has replaced its own; None lifts that fence."""
        self._replaced = detail
        self._update_reason()
        if detail is None:
            self._alarms.clear(FENCED, self._name)
        else:
            self._alarms.set(Alarm(FENCED, self._name, detail))

    def on_refused(self, peer: str, reason: str) -> None:
        """Fence this node: `peer` is connected to a newer process that uses a copy of this data directory."""
        self._refused_by = peer
        self.report_duplicate_process(self._name, reason)

    def on_accepted_by_peer(self, peer: str) -> None:
        """Note that `peer` has accepted this node's connection. Lifts a fence that this peer's refusal had caused."""
        if peer == self._refused_by:
            self._refused_by = ""
            self._clear_duplicate_alarm(self._name)

    def report_duplicate_process(self, name: str, detail: str) -> None:
        """Raise the alarm that two processes use the data directory of the member `name`."""
        if name in self._duplicates:
            _, timer = self._duplicates[name]
            timer.cancel()

        self._duplicates[name] = detail, self._loop.call_later(PEER_SILENCE_S_MAX, self._clear_duplicate_alarm, name)
        self._update_reason()
        self._alarms.set(Alarm(DUPLICATE_PROCESS, name, detail))

    def _clear_duplicate_alarm(self, name: str) -> None:
        if name in self._duplicates:
            _, timer = self._duplicates.pop(name)
            timer.cancel()
            self._update_reason()
            self._alarms.clear(DUPLICATE_PROCESS, name)

    def close(self) -> None:
        """Cancel the timers that clear the alarms about duplicate processes."""
        for _, timer in self._duplicates.values():
            timer.cancel()
