"""Tickets: how a follower learns the outcome of forwarded writes whose response is lost.

Every member applies the same entries, and gets the same results. So the follower only has to recognize its writes in
the log, and to know when they can no longer appear there. The replicated state stores nothing for this.

TK1. Each call with unnamed writes has a new ticket. The leader appends it in the same entry as these writes.
TK2. A ticket is valid in one term. Terms never fall along the log, so once the follower has applied an entry of a later
     term, it has seen all that its call will ever cause.
TK3. If only the connection was lost, the follower asks the leader to close the ticket. The leader finishes the call, or
     refuses it if it arrives later, and responds with the end of its log. The follower applies the log up to there.
TK4. A snapshot does not show the tickets of the entries that it covers. The outcome then stays unknown.

Writes that are known not to be in the log may be sent again, within the rules of `write_group`.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kvstore.errors import KvError, NoLeader
from kvstore.model import commands, features
from kvstore.model.commands import Op
from kvstore.model.results import OpResult
from kvstore.node import peer_api
from kvstore.node.base.calls import CALL_ERRORS, LeaderChanged
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import AppliedWaits
from kvstore.node.peer_api import LogIndex, TicketId


@dataclass(slots=True)
class OpenTicket:
    """What a follower knows about one call of `count` writes."""

    id: TicketId
    count: int
    waiter: asyncio.Future[Any]
    """What the call's task awaits: first the response, then the log. A later term fails it with LeaderChanged."""
    results: list[OpResult | None] | None = None
    """Set once their entry is applied. None stands for a write that the leader has refused."""
    last_index: int | None = None
    """The writes are in no entry after this index (TK2, TK3)."""
    is_void: bool = False
    """Whether this node may have skipped their entry (TK4)."""


class IssuedTickets:
    """The follower's side. `issuer` is a random number that tells this process from all others."""

    def __init__(self, context: NodeContext, applied: AppliedWaits, issuer: int) -> None:
        self._context = context
        self._engine = context.engine
        self._applied = applied
        self._issuer = issuer
        self._last_number = 0
        self.open: dict[int, OpenTicket] = {}
        """The tickets by number, from `issue` until `release`."""

    def issue(self, count: int) -> OpenTicket | None:
        """A ticket for a call of `count` writes, or None until this node has applied a level that has tickets.

        Only the data of an old release is below that level, until the first leader has raised it.
        """
        if self._context.state.machine.feature_level < features.TICKETS:
            return None

        self._last_number += 1
        ticket_id = TicketId(self._engine.term, self._issuer, self._last_number)
        ticket = OpenTicket(ticket_id, count, self._context.loop.create_future())
        self.open[ticket_id.number] = ticket
        return ticket

    def release(self, ticket: OpenTicket) -> None:
        """Stop looking for `ticket` in the log."""
        del self.open[ticket.id.number]

    # -- reading the log

    def on_entry(self, ops: Sequence[Op], results: Sequence[OpResult]) -> None:
        """Keep the results of this node's calls in an entry that it has applied."""
        for op in reversed(ops):
            if type(op) is not commands.Ticket:
                return  # the tickets are at the end
            if op.issuer != self._issuer or (ticket := self.open.get(op.number)) is None:
                continue

            # The entry lacks the writes that the leader has refused. Their places are filled with None.
            ticket.results = list(results[op.first : op.first + ticket.count - len(op.refused)])
            for place in op.refused:
                ticket.results.insert(place, None)

    def on_term_applied(self, index: int, term: int) -> None:
        """End the waits for leaders of earlier terms, now that the entry `index` of `term` is applied (TK2)."""
        for ticket in self.open.values():
            # For a void ticket, only the former leader can still report the outcome.
            if ticket.id.term < term and not ticket.is_void:
                ticket.last_index = index
                if not ticket.waiter.done():
                    ticket.waiter.set_exception(LeaderChanged())

    def on_snapshot_installed(self) -> None:
        """Give up on the tickets that have not been found (TK4)."""
        for ticket in self.open.values():
            ticket.is_void = ticket.results is None

    # -- after a lost response

    async def resolve(self, ticket: OpenTicket, deadline: float) -> bool:
        """Wait until the log shows the outcome, and return whether it does.

        After True, a ticket without `results` will never be applied.
        """
        context = self._context
        leaders = context.leaders.to_try(deadline, read=False, gives_up_early=True)
        while not (self._is_resolved(ticket) or ticket.is_void) and context.loop.time() < deadline:
            try:
                await context.leaders.wait_for_running_election(deadline)
                leader = await anext(leaders)
            except KvError, StopAsyncIteration:
                break  # without a leader, the log does not advance
            with suppress(*CALL_ERRORS):
                await self._follow_log(ticket, leader, deadline)

        # The state of a fenced node may be wrong, and so may its results.
        return self._is_resolved(ticket) and context.fence.reason is None

    def _is_resolved(self, ticket: OpenTicket) -> bool:
        if ticket.results is not None:
            return True
        if ticket.is_void or ticket.last_index is None:
            return False
        return self._engine.applied_index >= ticket.last_index

    async def _follow_log(self, ticket: OpenTicket, leader: str, deadline: float) -> None:
        """Wait briefly for the entry that resolves `ticket`.

        Raises one of CALL_ERRORS. That includes LeaderChanged, if an entry of a later term resolves it.
        """
        context = self._context
        if ticket.last_index is None and self._engine.term == ticket.id.term:
            response = await context.calls.call(leader, peer_api.CLOSE_TICKET, ticket.id, deadline, while_leading=True)
            ticket.last_index = ticket.last_index or response.index  # a later term may have set it meanwhile
        if self._is_resolved(ticket):
            return

        ticket.waiter = context.loop.create_future()
        if ticket.last_index is not None:
            self._applied.add(ticket.last_index, ticket.waiter)
        # Not until the deadline, so that `resolve` notices if the majority is lost.
        until = min(deadline, context.deadline_in(context.leaders.election_wait_s / 2))
        await context.deadlines.wait(ticket.waiter, until)


class AcceptedTickets:
    """The leader's side: the calls that it is executing, and the tickets that their issuers have closed."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._engine = context.engine
        self._executing: dict[TicketId, list[asyncio.Future[None]]] = {}
        """For each ticket, the futures that wait for the end of its call."""
        self._closed_up_to: dict[tuple[int, int], int] = {}
        """The highest closed number for each (term, issuer)."""

        context.calls.serve(peer_api.CLOSE_TICKET, self._serve_close_call)

    def accept(self, ticket: TicketId) -> None:
        """Begin the call of `ticket`, which `finish` must end. Raises NoLeader if it must not be executed (TK3)."""
        if ticket.number <= self._closed_up_to.get((ticket.term, ticket.issuer), 0) or ticket in self._executing:
            raise NoLeader("the call arrived after its sender had given it up")
        self._executing[ticket] = []

    def finish(self, ticket: TicketId) -> None:
        """Note that the call of `ticket` will append nothing more."""
        for waiter in self._executing.pop(ticket):
            if not waiter.done():
                waiter.set_result(None)

    async def _serve_close_call(self, _peer: str, ticket: TicketId) -> LogIndex:
        self._require_leadership(ticket.term)

        # The tickets of earlier terms are no longer valid (TK2), so they need not be remembered.
        closed = {
            (term, issuer): number for (term, issuer), number in self._closed_up_to.items() if term == ticket.term
        }
        key = ticket.term, ticket.issuer
        closed[key] = max(closed.get(key, 0), ticket.number)
        self._closed_up_to = closed

        if ticket in self._executing:
            finished: asyncio.Future[None] = self._context.loop.create_future()
            self._executing[ticket].append(finished)
            await finished  # the call has a deadline
            self._require_leadership(ticket.term)

        return LogIndex(self._engine.status().last_index)

    def _require_leadership(self, term: int) -> None:
        """Raise NoLeader unless this node leads `term`.

        The log of a former leader may have been truncated, while another member still holds the ticket's entry.
        """
        if not self._engine.leads or self._engine.term != term:
            raise NoLeader("this node no longer leads the term of the ticket")
