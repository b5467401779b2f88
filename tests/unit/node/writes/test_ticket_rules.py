"""The rules TK1 to TK4, one at a time. tests/sim/store/test_tickets.py tries them in a cluster."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.errors import NoLeader
from kvstore.model import commands, features
from kvstore.model.commands import Ticket
from kvstore.node import peer_api
from kvstore.node.base.calls import LeaderChanged
from kvstore.node.peer_api import LogIndex, TicketId
from kvstore.node.writes.tickets import AcceptedTickets, IssuedTickets
from tests.support.store.fake_context import DEADLINE_S, TERM, fake_context, run_ready_tasks, started
from tests.support.store.machines import new_machine

ISSUER = 7
LAST_INDEX = 20
PUT = commands.put(b"k", b"v")


class Follower:
    """Has issued `ticket`, for one write."""

    def __init__(self):
        self.context = fake_context(leads=False)
        self.context.calls.call.return_value = LogIndex(LAST_INDEX)
        self.applied_waits = Mock()
        self.tickets = IssuedTickets(self.context, self.applied_waits, ISSUER)
        self.ticket = self.tickets.issue(1)

    def apply_its_entry(self):
        self.tickets.on_entry([PUT, Ticket(ISSUER, self.ticket.id.number, first=0, refused=())], ["result", None])

    def apply_next_term(self, index):
        self.context.engine.applied_index = index
        self.tickets.on_term_applied(index, TERM + 1)

    async def start_resolving(self):
        self.ticket.waiter.cancel()  # the call has ended
        return await started(self.tickets.resolve(self.ticket, DEADLINE_S))

    async def resolve_at_once(self):
        return (await self.start_resolving()).result()


@pytest.fixture
async def follower():
    return Follower()


@pytest.mark.parametrize("level", [features.TICKETS - 1, features.TICKETS])
async def test_tickets_need_their_feature_level(follower, level):
    follower.context.state.machine = new_machine(level)
    assert (follower.tickets.issue(1) is not None) == (level == features.TICKETS)


async def test_call_gets_exactly_its_own_results(follower):
    ticket = follower.tickets.issue(4)
    follower.tickets.release(follower.ticket)
    logged = [
        Ticket(ISSUER + 1, number=2, first=0, refused=()),
        Ticket(ISSUER, number=2, first=2, refused=(0, 2)),
        Ticket(ISSUER, number=1, first=4, refused=()),
    ]
    follower.tickets.on_entry([PUT] * 6 + logged, "abcdef---")

    assert ticket.results == [None, "c", None, "d"]
    assert follower.ticket.results is None


async def test_only_a_later_term_ends_the_wait_for_a_response(follower):
    follower.tickets.on_term_applied(10, TERM)
    assert not follower.ticket.waiter.done()

    follower.apply_next_term(11)
    assert isinstance(follower.ticket.waiter.exception(), LeaderChanged)
    assert await follower.resolve_at_once()


async def test_void_ticket_still_waits_for_the_former_leaders_response(follower):
    follower.tickets.on_snapshot_installed()
    follower.apply_next_term(11)

    assert not follower.ticket.waiter.done()


@pytest.mark.parametrize("was_found", [False, True])
async def test_snapshot_hides_the_outcome_unless_it_was_found_before(follower, was_found):
    if was_found:
        follower.apply_its_entry()
    follower.ticket.last_index = LAST_INDEX
    follower.context.engine.applied_index = LAST_INDEX
    follower.tickets.on_snapshot_installed()

    assert await follower.resolve_at_once() == was_found


async def test_results_of_a_fenced_node_are_not_trusted(follower):
    follower.apply_its_entry()
    follower.context.fence.reason = "its state has diverged"

    assert not await follower.resolve_at_once()


async def test_closed_ticket_is_resolved_at_the_end_of_the_leaders_log(follower):
    resolving = await follower.start_resolving()
    for applied_index in (LAST_INDEX - 1, LAST_INDEX):
        assert not resolving.done()
        follower.applied_waits.add.assert_called_with(LAST_INDEX, follower.ticket.waiter)
        follower.context.engine.applied_index = applied_index
        follower.ticket.waiter.set_result(None)
        await run_ready_tasks()

    assert resolving.result()
    follower.context.calls.call.assert_called_once_with(
        "n2", peer_api.CLOSE_TICKET, follower.ticket.id, DEADLINE_S, while_leading=True
    )


async def test_follower_that_has_the_whole_log_does_not_wait(follower):
    follower.context.engine.applied_index = LAST_INDEX
    assert await follower.resolve_at_once()


async def test_leader_of_a_later_term_is_not_asked_to_close_the_ticket(follower):
    follower.context.engine.term += 1
    resolving = await follower.start_resolving()
    follower.apply_next_term(11)
    await run_ready_tasks()

    assert resolving.result()
    follower.context.calls.call.assert_not_called()


async def test_leader_that_cannot_close_the_ticket_is_tried_only_briefly(follower):
    follower.context.calls.call.side_effect = NoLeader("deposed")

    assert not await follower.resolve_at_once()
    follower.context.leaders.to_try.assert_called_once_with(DEADLINE_S, read=False, gives_up_early=True)


async def test_outcome_stays_unknown_at_the_deadline(follower):
    follower.context.loop.now_s = DEADLINE_S
    assert not await follower.resolve_at_once()


async def test_outcome_stays_unknown_if_the_election_is_overdue(follower):
    follower.context.leaders.wait_for_running_election.side_effect = NoLeader("overdue")
    assert not await follower.resolve_at_once()


class Leader:
    def __init__(self):
        context = fake_context(leads=True)
        self.engine = context.engine
        self.engine.status = lambda: SimpleNamespace(last_index=LAST_INDEX)
        self.tickets = AcceptedTickets(context)
        _, self._serve_close_call = context.calls.serve.call_args.args

    async def start_closing(self, ticket):
        return await started(self._serve_close_call("n2", ticket))

    def accepts(self, ticket):
        try:
            self.tickets.accept(ticket)
        except NoLeader:
            return False
        return True


@pytest.fixture
async def leader():
    return Leader()


async def test_closing_a_ticket_refuses_the_earlier_calls_of_its_issuer_only(leader):
    for issuer, number in [(1, 2), (2, 1), (1, 1)]:
        await leader.start_closing(TicketId(TERM, issuer, number))

    calls = [(issuer, number) for issuer in (1, 2, 3) for number in (1, 2)]
    assert [call for call in calls if leader.accepts(TicketId(TERM, *call))] == [(2, 2), (3, 1), (3, 2)]


async def test_running_call_is_not_accepted_again(leader):
    assert [leader.accepts(TicketId(TERM, ISSUER, number=1)) for _ in range(2)] == [True, False]


async def test_ticket_is_closed_when_its_call_has_finished(leader):
    ticket = TicketId(TERM, ISSUER, number=1)
    leader.tickets.accept(ticket)
    closing = await leader.start_closing(ticket)
    assert not closing.done()

    leader.tickets.finish(ticket)
    await run_ready_tasks()
    assert closing.result() == LogIndex(LAST_INDEX)


@pytest.mark.parametrize("change", [{"leads": False}, {"term": TERM + 2}], ids=["deposed", "elected again"])
async def test_former_leader_does_not_report_the_end_of_its_log(leader, change):
    ticket = TicketId(TERM, ISSUER, number=1)
    leader.tickets.accept(ticket)
    asked_before = await leader.start_closing(ticket)

    vars(leader.engine).update(change)
    leader.tickets.finish(ticket)
    asked_after = await leader.start_closing(ticket)

    assert isinstance(asked_before.exception(), NoLeader)
    assert isinstance(asked_after.exception(), NoLeader)
