"""What a follower concludes from one call to the leader."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore import limits, write_failures
from kvstore.errors import BadRequest, NoLeader, StorageFull, UpgradeIncomplete
from kvstore.model import commands
from kvstore.model.features import LEVEL
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import APPLIED, OpResult
from kvstore.node.base.calls import NotSent, PeerGone
from kvstore.node.peer_api import WritesResponse
from kvstore.node.store import Written
from kvstore.node.writes.write_forwarding import WriteForwarding
from kvstore.node.writes.write_group import WriteGroup
from tests.support.store.fake_context import DEADLINE_S, fake_context, run_ready_tasks, started

PUT = commands.put(b"k", b"v")
DONE = OpResult(APPLIED, revision=7, version=1)
UNKNOWN = write_failures.error(write_failures.NOT_IN_TIME)


class Follower:
    """Its clients have left, so a write that counts as lost is dropped before the next attempt."""

    def __init__(self):
        self.context = fake_context(leads=False)
        self.call = self.context.calls.call
        self.leader = SimpleNamespace(features=LEVEL)
        self.context.engine.peer = lambda _name: self.leader
        self.clock = Mock(highest=lambda: Stamp(50, 1, "n1", 0))
        self.feature_level = Mock()
        self.ticket = Mock(results=None)
        self.tickets = Mock(issue=lambda _count: self.ticket, resolve=AsyncMock(return_value=True))
        self._forwarding = WriteForwarding(self.context, self.clock, self.feature_level, self.tickets)
        self.respond_with(None)

    def respond_with(self, *attempts):
        self.call.return_value = WritesResponse.of(attempts, Stamp(60, 2, "n2", 0))

    async def forward(self, ops=(PUT,), *, level=Level.QUORUM, is_named=False, is_expensive=False):
        request = Mock(ops=ops, count=len(ops), level=level, deadline=DEADLINE_S, is_abandoned=lambda: True)
        group = WriteGroup(self.context, [request], "trace", is_named=is_named, is_expensive=is_expensive)
        await self._forwarding.forward("n2", group)
        return group


@pytest.fixture
async def follower():
    return Follower()


async def test_clocks_are_exchanged(follower):
    await follower.forward()

    assert follower.call.call_args.args[2].stamp_time == (50, 1)
    follower.clock.resume.assert_called_once_with(60, 2)


async def test_named_write_ends_with_its_leader_and_an_unnamed_one_with_its_ticket(follower):
    await follower.forward(is_named=True)
    assert follower.call.call_args.kwargs == {"while_leading": True, "context": "trace", "future": None}

    await follower.forward()
    assert follower.call.call_args.kwargs["future"] is follower.ticket.waiter
    assert follower.call.call_args.args[2].ticket is follower.ticket.id
    follower.tickets.release.assert_called_once_with(follower.ticket)


async def test_fenced_node_forwards_nothing(follower):
    follower.context.fence.check.side_effect = NoLeader("fenced")
    with pytest.raises(NoLeader):
        await follower.forward()
    follower.context.fence.check.assert_called_once_with(read=False, level=Level.QUORUM)


async def test_older_leader_is_not_sent_what_it_does_not_know(follower):
    follower.leader.features = LEVEL - 1
    follower.feature_level.refusal_to_forward.return_value = UpgradeIncomplete("too old")

    assert isinstance((await follower.forward()).outcomes[0], UpgradeIncomplete)
    follower.call.assert_not_called()


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("failure", [None, NotSent, PeerGone], ids=["disconnected", "not sent", "lost"])
async def test_write_that_did_not_arrive_is_attempted_again_only_for_a_waiting_client(follower, failure, is_named):
    follower.call.side_effect = failure
    if failure is None:
        follower.leader = None
    group = await follower.forward(is_named=is_named)
    assert group.undecided == [PUT]

    await group.drop_outdated()
    assert group.outcomes[0].outcome == ("unknown" if is_named and failure is PeerGone else "not_applied")


async def test_only_the_lost_ones_of_named_writes_wait_for_the_next_leader(follower):
    follower.respond_with(StorageFull("full"), UNKNOWN)
    group = await follower.forward([commands.delete(b"k"), PUT], is_named=True)

    assert group.undecided == [PUT]
    follower.context.leaders.wait_for_running_election.assert_awaited_once_with(DEADLINE_S)


async def test_log_decides_only_the_lost_writes(follower):
    follower.respond_with(StorageFull("full"), UNKNOWN, UNKNOWN)
    follower.ticket.results = [None, DONE, None]
    reported, applied, left_out = (await follower.forward([PUT] * 3)).outcomes

    assert (type(reported), applied, left_out.outcome) == (
        StorageFull,
        Written(DONE, required=2, acked=2),
        "not_applied",
    )


@pytest.mark.parametrize("has_ticket", [True, False])
async def test_lost_write_stays_unknown_without_a_resolved_ticket(follower, has_ticket):
    follower.call.side_effect = PeerGone
    follower.tickets.resolve.return_value = False
    if not has_ticket:
        follower.ticket = None

    assert (await follower.forward()).outcomes[0].outcome == "unknown"


async def test_refused_call_is_repeated_only_if_an_invalid_write_explains_it(follower):
    follower.call.side_effect = BadRequest("malformed")
    assert (await follower.forward([commands.put("not bytes", b"v"), PUT])).undecided == [PUT]

    with pytest.raises(BadRequest):
        await follower.forward()


@pytest.mark.parametrize(("is_expensive", "calls_max"), [(False, 4), (True, 3)])
async def test_bytes_in_flight_are_bounded(monkeypatch, is_expensive, calls_max):
    monkeypatch.setattr(limits, "FORWARDED_BYTES_MAX", 4 * op_bytes(PUT))
    follower = Follower()
    responding = asyncio.Event()

    async def respond(*_arguments, **_options):
        await responding.wait()
        return follower.call.return_value

    follower.call.side_effect = respond
    attempts = [await started(follower.forward(is_expensive=is_expensive)) for _ in range(5)]
    assert follower.call.call_count == calls_max

    responding.set()
    await run_ready_tasks()
    assert all(attempt.result() for attempt in attempts)


@pytest.mark.parametrize("attempt", [None, Written(DONE, required=2, acked=2)], ids=["undecided", "written"])
async def test_answered_write_waits_for_no_election(follower, attempt):
    follower.respond_with(attempt)

    assert (await follower.forward(is_named=True)).outcomes == [attempt]
    follower.context.leaders.wait_for_running_election.assert_not_called()


@pytest.mark.parametrize("level", [Level.QUORUM, Level.ALL])
async def test_follower_outwaits_the_leader_at_all_to_learn_the_missing_voters(follower, level):
    await follower.forward(level=level)

    _leader, _method, request, response_deadline = follower.call.call_args.args
    assert request.timeout_ms == follower.context.timeout_ms_until(DEADLINE_S)
    assert (response_deadline > DEADLINE_S) == (level is Level.ALL)
