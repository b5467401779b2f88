"""The fence keeps a node from serving its data directory. Clients are then sent to another node, and an alarm gives the
reason. There are three reasons:

- It has committed entries that the cluster has not (rule R12 of `kvstore.raft.rules`): the others continued without
  it, from an older copy of a directory. Its data is kept for inspection but not served, until the member is replaced.
- The directory runs twice: a copy was started later, and peers that are connected to that process refuse this one.
  The fence lasts as long as they do.
- It was removed from the cluster (`kvstore.node.membership.removal`), until it is added again.
"""

import asyncio
from typing import Final

import structlog

from kvstore.errors import NotAVoter
from kvstore.limits import PEER_SILENCE_S_MAX
from kvstore.model.primitives import Level
from kvstore.node.alarms import DIVERGENCE, REMOVED, RUNS_TWICE, Alarm, Alarms

log = structlog.get_logger()


LOST_ADVICE: Final = (
    "Acknowledged writes may be lost: a data directory was put back from an older copy. This node answers nothing any "
    "more. Keep its directory, and replace the member: docs/runbooks/diverged-member.md"
)


class Fence:
    """Also keeps the alarms about other nodes that run twice. Each ends a while after the last refused connection."""

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, alarms: Alarms) -> None:
        self._name = name
        self._loop = loop
        self._alarms = alarms
        self._diverged: str | None = None
        self._twice: dict[str, tuple[str, asyncio.TimerHandle]] = {}
        self._refused_by = ""
        self.removed: str | None = None
        self.reason: str | None = None
        """Why this node must not serve, or None."""

    def _changed(self) -> None:
        twice = self._twice.get(self._name)
        self.reason = self._diverged or self.removed or (None if twice is None else twice[0])

    def refusal(self, *, read: bool, level: Level | None = None) -> NotAVoter | None:
        """The error for any request while the node is fenced, or None."""
        reason = self.reason
        return None if reason is None else NotAVoter(f"{reason}: ask another node", read=read, level=level)

    def check(self, *, read: bool, level: Level | None = None) -> None:
        """Raises that error, if there is one."""
        if (refusal := self.refusal(read=read, level=level)) is not None:
            raise refusal

    def diverged(self, detail: str) -> None:
        """The engine has detected divergence and stopped."""
        self._diverged = detail
        self._changed()
        self._alarms.set(Alarm(DIVERGENCE, self._name, detail))
        log.error("diverged", node=self._name, problem=detail, advice=LOST_ADVICE)

    def set_removed(self, removed: bool) -> None:
        """The leader has reported whether this node is still a member."""
        self.removed = f"{self._name} was removed from the cluster" if removed else None
        self._changed()
        if self.removed:
            self._alarms.set(Alarm(REMOVED, self._name, f"{self.removed}; stop it, and take it out of all endpoints"))
        else:
            self._alarms.clear(REMOVED, self._name)

    def refused(self, peer: str, reason: str) -> None:
        """`peer` is connected to a later start of this node's directory."""
        self._refused_by = peer
        self.runs_twice(self._name, reason)

    def let_in(self, peer: str) -> None:
        """`peer` has accepted this node."""
        if peer == self._refused_by:
            self._refused_by = ""
            self._over(self._name)

    def runs_twice(self, name: str, detail: str) -> None:
        """The directory of `name` is in use by two processes."""
        before = self._twice.get(name)
        if before is not None:
            before[1].cancel()
        self._twice[name] = detail, self._loop.call_later(PEER_SILENCE_S_MAX, self._over, name)
        self._changed()
        self._alarms.set(Alarm(RUNS_TWICE, name, detail))

    def _over(self, name: str) -> None:
        if (twice := self._twice.pop(name, None)) is not None:
            twice[1].cancel()
            self._changed()
            self._alarms.clear(RUNS_TWICE, name)

    def close(self) -> None:
        """Cancels its timers."""
        for _, timer in self._twice.values():
            timer.cancel()
