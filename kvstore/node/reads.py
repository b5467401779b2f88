"""Reads at every level: wait until the applied state is as fresh as the level requires, then read it."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import structlog

from kvstore import limits
from kvstore.errors import (
    BadRequest,
    DeadlineExceeded,
    Divergence,
    InternalError,
    KvError,
    MembersUnreachable,
    NoLeader,
    Overloaded,
)
from kvstore.model.primitives import HybridClock, Level
from kvstore.model.results import ReadAnswer, Record
from kvstore.node.context import (
    DIVERGENCE,
    NOT_CAUGHT_UP,
    Alarm,
    Alarms,
    AppliedWaits,
    Expired,
    NodeContext,
    NotSent,
    PeerGone,
    odd_ones,
)
from kvstore.node.hinted.handoff import Drains, VoterStatus
from kvstore.node.hinted.hints import HintLog
from kvstore.node.queries import Query, State, execute
from kvstore.node.store import Pending
from kvstore.raft.interfaces import ReadDone
from kvstore.state.machine import Machine

log = structlog.get_logger()

T = TypeVar("T")

# Reads at level QUORUM are linearizable on any node, by ReadIndex (rule R11). Nothing is written to the log.
#
# On a follower, all waiting reads share one request to the leader. A read never joins a request that has been sent.

CALL_READ_INDEX: Final = "read_index"
RETRY_S: Final = 1.0
_new: Final = tuple.__new__
_NOT_CONFIRMED: Final = "no majority confirmed the leader in time"
_FAULT: Final = "the node has failed; see its log"


class QuorumReads:
    """Finds the index that a linearizable read must wait for."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._engine = context.engine
        self._waiting: list[ReadDone] = []
        self._requesting: asyncio.Task[None] | None = None
        self.questions_total = 0
        self.forwarded_total = 0
        context.calls.serve(CALL_READ_INDEX, self._serve)

    def request(self, done: ReadDone) -> bool:
        """Calls `done` with the read index, which covers every write acknowledged before this call, or with an error.
        Returns False, and does not call it, if no leader is known.
        """
        if self._engine.leads:
            self._engine.read_index(done)
        elif self._engine.leader not in (None, self._engine.name):
            self._waiting.append(done)
            if self._requesting is None:
                self._requesting = self._context.loop.create_task(self._request_from_leader())
        else:
            return False
        return True

    async def index(self, at: float) -> int:
        """The read index, with retries until loop time `at`. Raises KvError."""
        while True:
            future: asyncio.Future[int] = self._context.loop.create_future()
            if not self.request(partial(_finish, future)):
                await self._context.leaders.wait(at, read=True)
                continue
            try:
                index: int = await self._context.deadlines.wait(future, at)
            except Expired:
                raise DeadlineExceeded(_NOT_CONFIRMED, read=True) from None
            except (NoLeader, NotSent, PeerGone):
                # A read changes nothing, so it is simply retried.
                if self._context.loop.time() >= at:
                    raise DeadlineExceeded("no leader confirmed the read in time", read=True) from None
                if self._engine.leader is not None and not self._engine.leads:
                    await self._context.leaders.pause(at)
            else:
                return index

    async def _request_from_leader(self) -> None:
        """Sends one request to the leader for all waiting reads, until none is left."""
        try:
            while self._waiting:
                waiting, self._waiting = self._waiting, []
                self.questions_total += 1
                self.forwarded_total += len(waiting)
                leader = self._engine.leader
                index = 0
                failure: KvError | None = None
                try:
                    if leader is None or leader == self._engine.name:
                        raise NoLeader("the leader changed", read=True)
                    at = self._context.in_s(RETRY_S)
                    (index,) = await self._context.calls.call(leader, CALL_READ_INDEX, [], at, while_leading=True)
                except Expired:
                    failure = NoLeader(f"the leader {leader} did not answer", read=True)
                except (KvError, NotSent, PeerGone) as error:
                    failure = error if isinstance(error, NoLeader) else NoLeader(str(error), read=True)
                except Exception:
                    log.exception("read_index_failed")
                    failure = InternalError(_FAULT, read=True)
                for done in waiting:
                    done(index, failure)
        finally:
            self._requesting = None

    async def _serve(self, _peer: str, _body: list[Any]) -> list[Any]:
        future: asyncio.Future[int] = self._context.loop.create_future()
        self._engine.read_index(partial(_finish, future))
        try:
            index = await self._context.deadlines.wait(future, self._context.in_s(RETRY_S))
        except Expired:
            raise NoLeader("no majority confirmed the leader in time", read=True) from None
        self._engine.send_commit()
        return [index]


def _finish(future: "asyncio.Future[int]", index: int, error: BaseException | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(index)
    else:
        future.set_exception(error)


# Reads at level ALL.
#
# 1. Drain: every voter's earlier writes at level ONE are applied (`drains`), so each is in the state or was superseded.
# 2. ReadIndex: find the index that covers everything acknowledged before the read.
# 3. Every voter applies up to that index and reports (applied index, mod_revision, digest), with the digest computed
#    from the value that it really holds. Two digests at one mod_revision mean that replicas differ: the read fails and
#    raises an alarm.

CALL_INSPECT: Final = "inspect"
INSPECT_S_MAX: Final = 5.0


class _Held(NamedTuple):
    """What one voter holds: `revision` and `digest` of the key at `applied_index`."""

    voter: str
    applied_index: int
    revision: int
    digest: str


class AllReads:
    """Compares a key across all voters. `machine` is a function because a snapshot may replace the state."""

    def __init__(
        self,
        context: NodeContext,
        drains: Drains,
        reads: QuorumReads,
        applied: AppliedWaits,
        alarms: Alarms,
        machine: Callable[[], Machine],
    ) -> None:
        self._context = context
        self._drains = drains
        self._reads = reads
        self._applied = applied
        self._alarms = alarms
        self._machine = machine
        context.calls.serve(CALL_INSPECT, self._serve)

    async def check(self, key: bytes, at: float) -> None:
        """Return once this node may answer a read of `key` at level ALL. Raises MembersUnreachable, Divergence."""
        while True:
            voters = await self._drains.all(at, read=True)
            await self._reach(await self._reads.index(at), at)
            if voters == self._context.engine.configuration.voters:
                break  # otherwise there is a new voter, which was not drained
        index = self._context.engine.applied_index
        answers = await asyncio.gather(*(self._inspect(name, key, index, at) for name in voters))
        missing = tuple(name for name, held in zip(voters, answers, strict=True) if held is None)
        if missing:
            raise MembersUnreachable(
                f"level all needs every voter; without an answer: {', '.join(missing)}",
                read=True,
                required=len(voters),
                acked=len(voters) - len(missing),
                missing=missing,
            )
        self._compare(key, [held for held in answers if held is not None])

    def _compare(self, key: bytes, answers: list[_Held]) -> None:
        at_revision: dict[int, dict[str, str]] = {}
        at_index: dict[int, dict[str, int]] = {}
        for held in answers:
            at_revision.setdefault(held.revision, {})[held.voter] = held.digest
            at_index.setdefault(held.applied_index, {})[held.voter] = held.revision
        for revision, digests in at_revision.items():
            self._check_same(digests, f"revision {revision} of the key {key[:64]!r}")
        for index, revisions in at_index.items():
            self._check_same(revisions, f"log index {index}, under the key {key[:64]!r}")

    def _check_same(self, held: Mapping[str, object], where: str) -> None:
        if odd := odd_ones(held, self._context.engine.name):
            right = next(name for name in held if name not in odd)
            detail = f"{odd[0]} and {right} hold different content at {where}"
            self._alarms.set(Alarm(DIVERGENCE, odd[0], detail))
            raise Divergence(detail, read=True)

    async def _inspect(self, name: str, key: bytes, index: int, at: float) -> _Held | None:
        if name == self._context.engine.name:
            return _Held(name, *self._held(key))
        try:
            answer = await self._context.calls.call(name, CALL_INSPECT, [key, index], at)
        except (Expired, NotSent, PeerGone, KvError):
            return None
        match answer:
            case [int(applied_index), int(revision), str(digest)]:
                return _Held(name, applied_index, revision, digest)
        return None

    def _held(self, key: bytes) -> tuple[int, int, str]:
        machine = self._machine()
        revision, digest = machine.inspect(key)
        return machine.applied_index, revision, f"{digest:016x}"

    async def _reach(self, index: int, at: float) -> None:
        if index <= self._context.engine.applied_index:
            return
        try:
            await self._applied.wait(self._context.deadlines, index, at)
        except Expired:
            raise MembersUnreachable(NOT_CAUGHT_UP, read=True, missing=(self._context.engine.name,)) from None

    async def _serve(self, _peer: str, body: list[Any]) -> list[Any]:
        match body:
            case [bytes(key), int(index)] if len(key) <= limits.KEY_BYTES_MAX:
                # Its state counts only once a leader has confirmed its log (R12).
                at = self._context.in_s(INSPECT_S_MAX)
                self._context.fence.check(read=True)
                await self._context.leaders.wait(at, read=True)
                await self._reach(index, at)
                return [*self._held(key)]
            case _:
                raise BadRequest("a forwarded read at level all is malformed", read=True)


class Freshness:
    """Bounded staleness at level ONE: waits until this node has applied a recent commit index of the leader."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context

    async def wait(self, staleness_s_max: float, at: float) -> None:
        """Returns once the applied state is at most `staleness_s_max` old. Raises DeadlineExceeded at
        loop time `at`.
        """
        engine = self._context.engine
        if engine.staleness_s() <= staleness_s_max:
            return
        future: asyncio.Future[None] = self._context.loop.create_future()

        def done() -> None:
            if not future.done():
                future.set_result(None)

        engine.when_fresh(staleness_s_max, done)
        try:
            await self._context.deadlines.wait(future, at)
        except Expired:
            engine.cancel_when_fresh(done)
            staleness_s = engine.staleness_s()
            known = "unknown" if staleness_s == float("inf") else f"{staleness_s * 1000:.0f} ms"
            raise DeadlineExceeded(
                f"the state of this node did not become fresh enough in time; its staleness is {known}", read=True
            ) from None


class Fresh(Pending):
    """Lets a coroutine await a fresh state."""

    __slots__ = ("future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[None] = loop.create_future()

    def on_fresh(self) -> None:
        if not self.future.done():
            self.future.set_result(None)

    def on_error(self, error: KvError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class Reads:
    """The reads of one node, and their waits. `machine` is the present state: a snapshot may replace it."""

    def __init__(
        self,
        context: NodeContext,
        machine: Machine,
        hints: HintLog,
        status: VoterStatus,
        read_index: QuorumReads,
        all_reads: AllReads,
        clock: HybridClock,
        applied: AppliedWaits,
        revisions: AppliedWaits,
        clock_ms: Callable[[], int],
    ) -> None:
        self._clock_ms = clock_ms
        self._context = context
        self.machine = machine
        self._hints = hints
        self._status = status
        self._read_index = read_index
        self._all_reads = all_reads
        self._clock = clock
        self._applied = applied
        self._revisions = revisions
        self._freshness = Freshness(context)
        self._tasks: set[asyncio.Task[None]] = set()
        self.open = 0
        """How many reads wait."""

    # -- reads without a task

    def read(self, pending: Pending, key: bytes, level: Level, at: float) -> None:
        """See `kvstore.node.store.DataStore`."""
        pending.key = key
        self.wait(pending, level, at)

    def wait(self, pending: Pending, level: Level, at: float) -> None:
        """Calls `pending.on_fresh` once the state is as fresh as `level` requires."""
        pending.owner, pending.level, pending.at, pending.bucket, pending.count = self, level, at, None, 0
        if level is Level.QUORUM and self._context.fence.reason is None and self.open < limits.READS_PENDING_MAX:
            self.open += 1
            pending.ended = False
            pending.bucket = self._context.deadlines.enter(pending, at)
            if not self._read_index.request(pending.confirmed):
                self._defer(pending)
            return
        pending.ended = True
        refused = self._status.refusal(level, read=True)
        if refused is None and level is Level.ONE and self._serves_one:
            pending.on_fresh()
        elif refused is not None or self.open >= limits.READS_PENDING_MAX:
            pending.on_error(refused or self._full(level))
        else:
            self.open += 1
            self._defer(pending)

    def confirmed(self, pending: Pending, index: int, error: BaseException | None) -> None:
        """The ReadIndex round of `pending` has ended."""
        if pending.ended:
            return
        if error is not None:
            self._defer(pending)
        elif index <= self.machine.applied_index:
            self.reached(pending)
        else:
            pending.count = index
            self._applied.add(index, pending)

    def reached(self, pending: Pending) -> None:
        """Everything that `pending` must see has been applied."""
        pending.ended = True
        self.open -= 1
        if pending.bucket is not None:
            pending.bucket.pop(pending, None)
        try:
            pending.on_fresh()
        except Exception:  # a fault in one response must not stop the node
            log.exception("answer_failed")

    def gave_up(self, pending: Pending, _expired: Exception) -> None:
        """Fails a read whose deadline has passed."""
        pending.ended = True
        self.open -= 1
        if pending.count:
            self._applied.forget()
        self._fail(pending, DeadlineExceeded(NOT_CAUGHT_UP if pending.count else _NOT_CONFIRMED, read=True))

    def _fail(self, pending: Pending, error: KvError) -> None:
        try:
            pending.on_error(error)
        except Exception:
            log.exception("answer_failed")

    def _defer(self, pending: Pending) -> None:
        """Continues in a task: no leader is known, or the read needs more than an index."""
        if pending.bucket is not None:
            pending.bucket.pop(pending, None)
            pending.bucket = None
        pending.ended = True  # only the task completes it now
        task = self._context.loop.create_task(self._waited(pending))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _waited(self, pending: Pending) -> None:
        try:
            if pending.level is Level.ALL:
                await self._all_reads.check(pending.key, pending.at)
                await self.fresh(Level.ONE, pending.at)
            else:
                await self._until_fresh(pending.level, pending.at)
        except Exception as error:
            self.open -= 1
            if not isinstance(error, KvError):
                log.exception("read_failed")
                error = InternalError(_FAULT, read=True)
            self._fail(pending, error)
        else:
            self.reached(pending)

    # -- reads for coroutines

    async def fresh(
        self, level: Level, at: float, min_revision: int | None = None, staleness_s_max: float | None = None
    ) -> None:
        """Returns once the state is as fresh as `level` requires, has reached `min_revision`, and is at most
        `staleness_s_max` old.
        """
        if staleness_s_max is None or level is not Level.ONE:
            waiting = Fresh(self._context.loop)
            self.wait(waiting, level, at)
            await waiting.future
        else:
            if (refused := self._status.refusal(level, read=True)) is not None:
                raise refused
            await self._admitted(level, self._until_fresh(level, at, staleness_s_max))
        if min_revision is not None and min_revision > self.machine.revision:
            reached = self._revisions.catch_up(self._context.deadlines, min_revision, self.machine.revision, at)
            await self._admitted(level, reached)

    async def catch_up(self, at: float) -> None:
        """Returns once everything acknowledged before this call has been applied."""
        index = await self._read_index.index(at)
        await self._applied.catch_up(self._context.deadlines, index, self.machine.applied_index, at)

    async def view(self, query: Query[T], *, level: Level = Level.QUORUM, timeout_s: float) -> T:
        """See `kvstore.node.store.DataStore`."""
        at = self._context.in_s(timeout_s)
        if level is not Level.ALL:
            await self.fresh(level, at, query.min_revision, query.max_staleness_s)
        elif query.key is None:
            raise BadRequest(f"level all reads single keys only; read a {query.name} at level one or quorum", read=True)
        else:
            await self._admitted(level, self._all_reads.check(query.key, at))
            await self.fresh(Level.ONE, at, query.min_revision)
        return await execute(query, lambda: self._state(level), at)

    def _state(self, level: Level) -> State:
        overlay = self._hints.overlay if level is Level.ONE else None
        return State(self.machine, overlay, self._context.engine.leader, self._clock.highest(), self._clock_ms())

    # -- the applied state, without waiting

    def read_now(self, key: bytes, level: Level) -> ReadAnswer:
        """See `kvstore.node.store.NodeStore`."""
        machine = self.machine
        record = self.record_now(key, level) if level is Level.ONE else machine.get(key)
        # tuple.__new__, because the constructor of a NamedTuple costs as much as the rest.
        state = machine.revision, machine.applied_index, self._context.leaders.leader, self._clock.highest()
        return _new(ReadAnswer, (record, *state))

    def record_now(self, key: bytes, level: Level) -> Record | None:
        """See `kvstore.node.store.NodeStore`."""
        machine = self.machine
        return self._hints.overlay.record(machine, key) if level is Level.ONE else machine.get(key)

    # -- waiting

    @property
    def _serves_one(self) -> bool:
        return self._status.acts_alone and self._status.serves_from <= self.machine.applied_index

    def _full(self, level: Level) -> Overloaded:
        return Overloaded(f"{self.open} reads are waiting already", read=True, level=level, retry_after_s=1.0)

    async def _admitted(self, level: Level, wait: Coroutine[Any, Any, None]) -> None:
        if self.open >= limits.READS_PENDING_MAX:
            wait.close()
            raise self._full(level)
        self.open += 1
        try:
            await wait
        finally:
            self.open -= 1

    async def _until_fresh(self, level: Level, at: float, staleness_s_max: float | None = None) -> None:
        if level is Level.QUORUM or not self._status.acts_alone:
            await self.catch_up(at)
            return
        await self._applied.catch_up(self._context.deadlines, self._status.serves_from, self.machine.applied_index, at)
        if staleness_s_max is not None:
            await self._freshness.wait(staleness_s_max, at)
