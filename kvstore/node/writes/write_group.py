"""Writes that are executed together, their outcomes so far, and which of them may be attempted again.

A client that has given up on a write may have written a newer value since, which another attempt would overwrite. So:

WG1. A write that was lost with its leader or its connection is not sent again once its client has closed or cancelled.
     One that no leader has accepted gets a short grace period, for clients that close right after sending. That does
     not apply at a leader that this node could not reach, which may have served the client meanwhile.
WG2. A client can also give up unnoticed. A lost write without a name is therefore sent again only within two election
     timeouts of the lost attempt.
WG3. No attempt begins after the deadline, which can pass unnoticed while this process is paused.
"""

from collections.abc import Sequence
from typing import Final, cast

from kvstore import limits, write_failures
from kvstore.errors import KvError, NoLeader, NoQuorum
from kvstore.model.membership import majority
from kvstore.node.base.context import NodeContext
from kvstore.node.peer_api import WriteOutcome
from kvstore.node.store import Pending, Written
from kvstore.node.writes.awaited_writes import abandoned_places
from kvstore.util.request_context import RequestContext

# Requests whose deadlines are this close may be grouped, and a write may be proposed or forwarded this late.
DEADLINE_TOLERANCE_S: Final = 0.05


class WriteGroup:
    """The operations of `requests`, which have the same level and nearly the same deadline.

    With `is_named`, all of them have names. For `is_expensive`, see `backlog`. `trace` is the context of the
    request, if there is only one.
    """

    def __init__(
        self,
        context: NodeContext,
        requests: list[Pending],
        trace: RequestContext | None,
        *,
        is_named: bool,
        is_expensive: bool,
    ) -> None:
        self._context = context
        self.requests = requests
        self.trace = trace
        self.is_named = is_named
        self.is_expensive = is_expensive
        self.level = requests[0].level
        self.deadline = max([pending.deadline for pending in requests])
        self.ops = [op for pending in requests for op in pending.ops]

        self.undecided = self.ops
        """The operations that have no outcome yet."""
        self._places: Sequence[int] = range(len(self.ops))
        """The place of each of them in `ops`."""
        self._outcomes: list[WriteOutcome] = [None] * len(self.ops)

        self._created_at = context.loop.time()
        self._is_retry = False
        self._unreached_leader: str | None = None
        self._lost_attempt_at: float | None = None
        self.doubt: KvError | None = None
        """The error of an earlier attempt that may still be applied. Only named writes go on after one."""

    @property
    def outcomes(self) -> list[Written | KvError]:
        """The outcome of each of `ops`, once none is undecided."""
        return cast("list[Written | KvError]", self._outcomes)

    def record(self, outcomes: Sequence[WriteOutcome]) -> None:
        """Take the outcome of an attempt for each undecided operation. With None, it stays undecided."""
        for place, outcome in zip(self._places, outcomes, strict=True):
            if self.doubt is not None and isinstance(outcome, KvError) and outcome.outcome == "not_applied":
                outcome = self.doubt  # "not applied" is true of the last attempt only
            self._outcomes[place] = outcome

        self._places = [place for place in self._places if self._outcomes[place] is None]
        self.undecided = [self.ops[place] for place in self._places]

    def on_retry(self) -> None:
        """Note that an attempt has left writes undecided."""
        self._is_retry = True

    def on_unreached(self, leader: str) -> None:
        """Note that an attempt found no connection to `leader`."""
        self._unreached_leader = leader

    def on_lost(self, sent_at: float) -> None:
        """Note that the attempt of loop time `sent_at` was lost, rather than refused."""
        if self._lost_attempt_at is None:
            self._lost_attempt_at = sent_at

    def fail(self, error: KvError) -> None:
        """End the undecided operations with `error`."""
        if self._lost_attempt_at is not None and isinstance(error, NoLeader | NoQuorum):
            error = write_failures.error(write_failures.NOT_REPEATED)  # etcd's API would submit them again (WG2)
        self.record([error] * len(self.undecided))

    async def drop_outdated(self) -> None:
        """End the writes that must not be attempted now. Call it right before each attempt."""
        if self._needs_waiting_client():
            abandoned = await abandoned_places(self.requests)
            error = write_failures.error(write_failures.NOT_REPEATED)
            self.record([error if place in abandoned else None for place in self._places])

        now = self._context.loop.time()
        lost_at = self._lost_attempt_at
        if lost_at is not None and not self.is_named and now > lost_at + self._context.leaders.election_wait_s:
            self.fail(write_failures.error(write_failures.NOT_REPEATED))
        elif now > self.deadline + DEADLINE_TOLERANCE_S:
            required = majority(len(self._context.engine.configuration.voters))
            self.fail(write_failures.error(write_failures.NOT_TAKEN, required=required))

    def _needs_waiting_client(self) -> bool:
        """Whether a write may be attempted only if its client still waits for it (WG1)."""
        if self._lost_attempt_at is not None:
            return True
        if self._unreached_leader is not None and self._unreached_leader == self._context.engine.leader:
            return True
        return self._is_retry and self._context.loop.time() - self._created_at >= limits.CLOSED_CLIENT_WAIT_S_MAX
