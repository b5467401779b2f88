"""Queued writes: abandoned ones leak nothing, even while nothing is proposed."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from kvstore import limits
from kvstore.errors import (
    BadRequest,
    DeadlineExceeded,
    InternalError,
    KvError,
    Overloaded,
    StorageFull,
    UpgradeIncomplete,
    from_problem,
)
from kvstore.model import commands, txn_steps
from kvstore.model.commands import Origin
from kvstore.model.features import FLOOR
from kvstore.model.membership import Configuration, Member
from kvstore.model.primitives import ZERO_STAMP, HybridClock, Level
from kvstore.model.results import OpResult
from kvstore.model.transactions import large_transaction
from kvstore.node.admission.feature_level import Announcements, FeatureLevel
from kvstore.node.admission.proposals import Proposals
from kvstore.node.base.alarms import Alarms
from kvstore.node.base.calls import Calls
from kvstore.node.base.context import NodeContext
from kvstore.node.base.fence import Fence
from kvstore.node.base.leader_tracker import LeaderTracker
from kvstore.node.base.request_timeouts import AppliedWaits, Expired, RequestTimeouts
from kvstore.node.hinted.drains import Drains
from kvstore.node.local.overlay import Overlay
from kvstore.node.peer_api import WritesRequest
from kvstore.node.writes.awaited_writes import submit_future
from kvstore.node.writes.tickets import IssuedTickets
from kvstore.node.writes.writes import Writes
from kvstore.raft.interfaces import Engine
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import Call, Return
from tests.support.steady import deadline_in
from tests.support.store import wire
from tests.support.store.machines import new_machine


class _StalledEngine:
    """A leader's engine that never takes proposals, as happens when its disk is full."""

    name = "n1"
    leads = True
    leader = "n1"
    term = 1
    configuration = Configuration(1, (Member("n1", peer="", http="", voter=True, identity=""),))

    def notify_proposals(self) -> None:
        """Does nothing."""

    def storage_full(self) -> bool:
        return False


def stalled_writes() -> tuple[Writes, Proposals]:
    """The write service and proposal queue of a leader that never proposes anything."""
    loop = asyncio.get_running_loop()
    deadlines = RequestTimeouts(loop, bucket_s=0.001)
    engine = cast(Engine, _StalledEngine())
    calls = Calls(loop, deadlines, lambda _peer, _message: False, first_id=1)
    fence = Fence("n1", loop, Alarms())
    leaders = LeaderTracker(loop, deadlines, engine, fence, patience_s=1.0)
    context = NodeContext(loop, deadlines, engine, calls, leaders, fence, SimpleNamespace(machine=new_machine()))

    proposals = Proposals(loop, engine, next_stamp=lambda: ZERO_STAMP, wall_ms=lambda: 0)
    feature_level = FeatureLevel(context, Announcements(context, None), proposals)
    writes = Writes(
        context,
        proposals,
        cast(Drains, None),
        cast(HybridClock, SimpleNamespace(resume=lambda ms, counter: None, highest=lambda: ZERO_STAMP)),
        feature_level,
        None,
        SimpleNamespace(overlay=Overlay()),
        IssuedTickets(context, AppliedWaits(), issuer=1),
    )
    return writes, proposals


async def submit_and_wait(
    writes: Writes, ops: list[commands.Op], at: float, level: Level = Level.QUORUM
) -> Sequence[Any]:
    """The result of each of `ops`, which are submitted together."""
    return (await submit_future(writes, ops, level, at))[0]


def follow(writes, response):
    """Make the node a follower whose leader answers each call with `response`. Returns the list of its calls."""
    engine = writes._engine
    calls = writes._context.calls
    sent = []
    engine.leads = False
    engine.leader = "n2"
    engine.peer = {"n2": Peer("n2", identity="", incarnation=1, http="", features=FLOOR)}.get
    writes._context.state.machine = new_machine(level=FLOOR)
    writes._forwarding._tickets.issue = lambda _count: None  # there is no log in which to find an outcome

    def send(peer, call):
        sent.append(call)
        asyncio.get_running_loop().call_soon(calls.on_message, peer, Return(call.id, response, None))
        return True

    calls._send = send
    return sent


async def test_abandoned_writes_do_not_stay_queued() -> None:
    writes, proposals = stalled_writes()

    async def give_up(number: int) -> None:
        (refused,) = await submit_and_wait(writes, [commands.put(b"%d" % number, bytes(1_000))], deadline_in(0.001))
        assert isinstance(refused, Overloaded)
        assert "did not take it into its log" in refused.detail
        assert (refused.outcome, refused.level, refused.leader) == ("not_applied", Level.QUORUM, "n1")

    for turn in range(10):
        await asyncio.gather(*(give_up(100 * turn + number) for number in range(100)))
    assert len(proposals) == 0


async def test_abandoned_batches_do_not_stay_queued() -> None:
    writes, proposals = stalled_writes()
    ops = [commands.put(b"%d" % number, b"v") for number in range(1_000)]

    results = await asyncio.gather(*(submit_and_wait(writes, ops, deadline_in(0.005)) for _ in range(3)))
    assert {(type(each), each.outcome) for part in results for each in part if isinstance(each, KvError)} == {
        (Overloaded, "not_applied")
    }
    assert [len(part) for part in results] == [1_000] * 3
    assert len(proposals) == 0
    assert writes.waiting_count_and_bytes == (0, 0)


async def test_write_is_not_forwarded_after_its_deadline() -> None:
    """A paused leader wakes up as a follower, with a queued write whose client has moved on."""
    writes, proposals = stalled_writes()
    waiting = submit_future(writes, [commands.put(b"k", b"old")], Level.QUORUM, deadline_in(-10))

    sent = follow(writes, [])
    proposals.leadership_lost()
    (refused,), _ = await waiting

    assert (type(refused), refused.outcome, sent) == (Overloaded, "not_applied", [])
    assert writes.waiting_count_and_bytes == (0, 0)


async def test_abandoned_hints_do_not_stay_queued() -> None:
    """While the disks are full, each member resends up to a megabyte of hints every few seconds."""
    writes, proposals = stalled_writes()
    for _ in range(20):
        batch = proposals.add_hints(
            [commands.put(b"k", b"v")], Origin("n2", epoch=1, previous_epoch=0, first_sequence=1)
        )
        with pytest.raises(Expired):
            await writes._context.deadlines.wait(batch, deadline_in(0.001))
    assert len(proposals._batches) <= 1


async def test_batches_are_bounded_together_with_all_other_writes() -> None:
    writes, _ = stalled_writes()
    ops = [commands.put(b"%d" % number, b"v") for number in range(1_000)]
    rounds = limits.PROPOSALS_PENDING_MAX // 1_000 + 2

    results = await asyncio.gather(*(submit_and_wait(writes, ops, deadline_in(0.05)) for _ in range(rounds)))
    refused = [part for part in results if "waiting already" in str(part[0])]
    assert len(refused) == 2
    assert writes.waiting_count_and_bytes == (0, 0)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param([], id="empty"),
        pytest.param([[], "quorum", 1], id="no operations"),
        pytest.param([[list(wire.as_tuples(commands.put(b"k", b"v")))], "one", 1], id="level one"),
        pytest.param([[list(wire.as_tuples(commands.put(b"k", b"v")))], "quorum", 0], id="timeout of 0"),
        pytest.param([[list(wire.as_tuples(commands.put(b"k", b"v"))), 7], "quorum", 1], id="number as operation"),
        pytest.param([[list(wire.as_tuples(commands.put(b"", b"v")))], "quorum", 1], id="empty key"),
        pytest.param(
            [[list(wire.as_tuples(commands.put(b"k", b"v")))] * (limits.BATCH_PART_OPS_MAX + 1), "quorum", 1],
            id="too many operations",
        ),
        pytest.param([[[9, b"k"]], "quorum", 1], id="invalid operation"),
    ],
)
async def test_a_forwarded_batch_that_is_malformed_is_refused(body: list[Any]) -> None:
    writes, _ = stalled_writes()
    calls = writes._context.calls
    returned = asyncio.Future()
    calls._send = lambda _peer, message: returned.set_result(message)

    calls.on_message("n2", Call(1, "writes", body))
    refusal = from_problem((await returned).error)
    assert (type(refusal), refusal.outcome) == (BadRequest, "not_applied")
    assert writes.waiting_count_and_bytes == (0, 0)


@pytest.mark.parametrize(
    "response",
    [[], [[], 1, 1], [[[0, 1, 1, 2, 2]], "x", 1], [[[0, 1, 1]], 1, 1], [[7], 1, 1]],
    ids=["empty", "no outcomes", "text as stamp", "short outcome", "number as outcome"],
)
async def test_unparsable_leader_reply_gives_unknown_outcome(response: list[Any]) -> None:
    writes, _ = stalled_writes()
    sent = follow(writes, response)
    (failure,) = await submit_and_wait(writes, [commands.put(b"k", b"v")], deadline_in(5))

    assert len(sent) == 1
    assert "unknown format" in failure.detail
    assert isinstance(failure, DeadlineExceeded)
    assert failure.outcome == "unknown"


async def test_one_malformed_outcome_does_not_hide_the_others() -> None:
    writes, _ = stalled_writes()
    follow(writes, [[7, [0, 1, 1, b"", 2, 2]], 1, 1])
    malformed, written = await submit_and_wait(writes, [commands.put(b"k", b"v")] * 2, deadline_in(5))
    assert (malformed.outcome, written) == ("unknown", OpResult(status=0, revision=1, version=1))


async def test_leader_admits_forwarded_writes_only_up_to_its_bound() -> None:
    writes, _ = stalled_writes()
    size = limits.VALUE_BYTES_MAX
    request = WritesRequest([commands.put(b"key", bytes(size))], Level.QUORUM, timeout_ms=1)
    room = limits.PROPOSALS_PENDING_BYTES_MAX // size

    async def forward():
        (outcome,) = await writes._forwarded._propose(request)
        return outcome

    results = await asyncio.gather(*(forward() for _ in range(2 * room)), return_exceptions=True)
    assert [type(result) for result in results] == [Overloaded] * (2 * room)
    waited = [result for result in results if isinstance(result, Overloaded) and "did not take it" in result.detail]
    assert 0 < len(waited) <= room
    assert writes.waiting_count_and_bytes == (0, 0)

    # A peer's refusal reaches the client with a retry delay, although peers do not send one.
    refused = next(result for result in results if isinstance(result, Overloaded))
    assert from_problem(refused.to_problem()).retry_after_s == 1.0


async def test_batch_refuses_only_operations_that_an_old_member_does_not_support() -> None:
    writes, _ = stalled_writes()
    old = Peer("n2", identity="", incarnation=1, http="", features=FLOOR)
    members = (*_StalledEngine.configuration.members, Member("n2", peer="", http="", voter=True, identity=""))
    engine = cast(Any, writes._engine)
    engine.configuration = Configuration(1, members)
    engine.peer = {"n2": old}.get
    engine.status = lambda: SimpleNamespace(term=0)
    writes._context.state.machine = new_machine(level=FLOOR)

    ops = [large_transaction((), [txn_steps.DeleteString(b"a")], ()), commands.put(b"b", b"v")]
    new, plain = await submit_and_wait(writes, ops, deadline_in(0.005))
    assert isinstance(new, UpgradeIncomplete)
    assert isinstance(plain, Overloaded)  # it was accepted, and timed out in the stalled queue

    sent = follow(writes, [[[0, 1, 1, b"", 2, 2]], 1, 1])
    new, plain = await submit_and_wait(writes, ops, deadline_in(5))
    assert isinstance(new, UpgradeIncomplete)
    assert plain == OpResult(status=0, revision=1, version=1)
    assert [call.body[0] for call in sent] == [[(commands.OP_PUT, b"b", b"v", None)]]


async def test_node_failure_gives_waiting_writers_an_unknown_outcome() -> None:
    writes, _ = stalled_writes()
    writes._leader_writes._drains = cast(Drains, SimpleNamespace(drain_all_voters=_raise_error))

    with capture_logs() as logged:
        async with asyncio.timeout(5):
            results = await submit_and_wait(
                writes, [commands.put(b"a", b""), commands.put(b"b", b"")], deadline_in(60), Level.ALL
            )

    assert [(type(each), each.outcome, each.retry_safe) for each in results] == [(InternalError, "unknown", False)] * 2
    assert writes.waiting_count_and_bytes == (0, 0)
    assert [each["event"] for each in logged] == ["write_failed"]


async def _raise_error(*_: Any, **__: Any) -> None:
    raise ZeroDivisionError("a fault")


class _KickCountingEngine(_StalledEngine):
    def __init__(self) -> None:
        self.kicks = 0

    def notify_proposals(self) -> None:
        self.kicks += 1

    def count_voters_holding(self, _index: int) -> int:
        return 1


@pytest.mark.parametrize(("arrivals", "kicked_after"), [(0, 2), (1, 3), (100, limits.GATHER_TURNS_MAX)])
async def test_writes_are_batched_while_an_entry_is_in_flight(arrivals: int, kicked_after: int) -> None:
    """The first write is proposed at once.

    Later writes are batched while they arrive in consecutive iterations of the event loop, for a few iterations at
    most.
    """
    engine = _KickCountingEngine()
    proposals = Proposals(
        asyncio.get_running_loop(), cast(Engine, engine), next_stamp=lambda: ZERO_STAMP, wall_ms=lambda: 0
    )
    proposals.add(commands.put(b"first", b"v"))
    assert engine.kicks == 1

    ((_, done),) = proposals.take(full=False)
    proposals.add(commands.put(b"second", b"v"))
    turns = 0
    while engine.kicks == 1:
        await asyncio.sleep(0)
        turns += 1
        if turns <= arrivals:
            proposals.add(commands.put(b"%d" % turns, b"v"))
    assert turns == kicked_after

    done([OpResult(status=0, revision=1, version=1)], 1, None)
    _, second_done = proposals.take(full=False)[0]
    second_done([OpResult(status=0, revision=1, version=1)] * len(proposals), 2, None)
    proposals.add(commands.put(b"alone", b"v"))
    assert engine.kicks == 3


@pytest.mark.parametrize(("members_index", "acked"), [(7, 1), (8, 2)], ids=["same members", "later members"])
async def test_write_that_earlier_members_committed_reports_a_majority(members_index, acked):
    """With the same members, a count that is too low is a fault, which the response must not hide."""
    engine = _KickCountingEngine()
    members = tuple(Member(name, peer="", http="", voter=True, identity="") for name in ("n1", "n2"))
    engine.configuration = Configuration(members_index, members)
    proposals = Proposals(asyncio.get_running_loop(), engine, next_stamp=lambda: ZERO_STAMP, wall_ms=lambda: 0)
    proposal = proposals.add(commands.put(b"k", b"v"))

    ((_, done),) = proposals.take(full=False)
    done([OpResult(status=0, revision=1, version=1)], 7, None)

    _, acks = await proposal
    assert (acks.required, acks.acked) == (2, acked)


async def test_hints_are_refused_while_the_disks_are_full() -> None:
    _, proposals = stalled_writes()
    batch = proposals.add_hints([commands.put(b"k", b"v")], Origin("n2", epoch=1, previous_epoch=0, first_sequence=1))
    assert proposals.take(full=True) == []
    assert isinstance(batch.exception(), StorageFull)


@pytest.mark.parametrize("op", [commands.put(b"k", b"v"), commands.grant(60_000)], ids=["put", "grant"])
async def test_leader_queues_a_supported_write_at_once(op) -> None:
    writes, proposals = stalled_writes()
    result = submit_future(writes, [op], Level.QUORUM, deadline_in(0.001))
    assert len(proposals) == 1
    await result


@pytest.mark.parametrize(
    ("arrivals", "forwarded"), [([1, 1], [1, 1]), ([2, 1], [3])], ids=["one alone", "two together"]
)
async def test_follower_waits_for_further_writes_unless_one_is_alone(arrivals, forwarded) -> None:
    writes, _ = stalled_writes()
    sent = follow(writes, [])

    results = []
    deadline = deadline_in(60)
    for count in arrivals:
        results += [submit_future(writes, [commands.put(b"k", b"v")], Level.QUORUM, deadline) for _ in range(count)]
        await asyncio.sleep(0)
    await asyncio.gather(*results)

    assert [len(call.body[0]) for call in sent] == forwarded
