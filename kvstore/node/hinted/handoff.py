"""Hinted handoff: the replication of writes at level ONE, and their receipts."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from kvstore import limits, write_failures
from kvstore.errors import (
    BadRequest,
    InternalError,
    KvError,
    MembersUnreachable,
    NoLeader,
    NotAVoter,
    StorageFull,
    UpgradeIncomplete,
)
from kvstore.model import commands, operations
from kvstore.model.commands import Op, Origin
from kvstore.model.features import OF_USERS, is_of_user
from kvstore.model.membership import Configuration
from kvstore.model.operations import op_bytes
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, IDEMPOTENCY_CONFLICT, SUPERSEDED, OpResult, Receipt
from kvstore.node.context import AppliedWaits, Expired, NodeContext, NotSent, PeerGone
from kvstore.node.hinted.hints import Hint, HintLog
from kvstore.node.proposals import NotProposed, Proposals
from kvstore.node.recovery.directory import Opened
from kvstore.node.store import NO_ENTRY, Entry, Pending, Result
from kvstore.state.machine import Machine
from kvstore.util.request_context import current_context

# The forwarder sends this node's hints (acknowledged writes at level ONE) through the log, in
# order and exactly once.
#
# One batch is in flight at a time. Each batch is built from the writes that the local applied state does not cover, so
# after a lost request or response it is simply sent again; sequence numbers identify the duplicates (rule O2 of
# `kvstore.state.applied_hints`). A batch goes to the leader, or is proposed locally if this node leads.

log = structlog.get_logger()

CALL_HINTS: Final = "intents"
RESPONSE_S_MAX: Final = 5.0


class Forwarder:
    """Runs while writes are pending. `current_epoch` returns this node's epoch in its applied state."""

    def __init__(
        self,
        context: NodeContext,
        proposals: Proposals,
        hints: HintLog,
        applied: AppliedWaits,
        current_epoch: Callable[[], int],
    ) -> None:
        self._context = context
        self._proposals = proposals
        self._hints = hints
        self._applied = applied
        self._current_epoch = current_epoch
        self._task: asyncio.Task[None] | None = None
        self.batches_total = 0
        context.calls.serve(CALL_HINTS, self._serve)

    def wake(self) -> None:
        """Start forwarding, unless it is running."""
        if self._task is None:
            self._task = self._context.loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            while batch := self._hints.batch():
                try:
                    index = await self._send(batch[0].epoch, batch[0].sequence, [hint.op for hint in batch])
                    await self._until_applied(index)
                except (KvError, NotSent, PeerGone, NotProposed, Expired) as failed:
                    log.debug("intents_wait", pending=len(self._hints), why=repr(failed))
                    await self._context.leaders.pause()
                except Exception:
                    log.exception("intents_wait", pending=len(self._hints))  # forwarding must survive any failure
                    await self._context.leaders.pause()
                else:
                    if self._hints.batch()[:1] == batch[:1]:
                        self._hints.refused()
                        await self._context.leaders.pause()  # refused, or not fully applied locally yet
        finally:
            self._task = None

    async def _send(self, epoch: int, sequence: int, ops: list[Op]) -> int:
        """Submit a batch, and return its log index once the leader has applied it. Raises call and proposal errors."""
        self.batches_total += 1
        current = self._current_epoch()
        previous = current if current != epoch else 0
        leader = self._context.engine.leader
        at = self._context.in_s(RESPONSE_S_MAX)
        if self._context.engine.leads:
            return await self._propose(ops, Origin(self._context.engine.name, epoch, previous, sequence), at)
        if leader is None or leader == self._context.engine.name:
            raise NoLeader("no leader is known")
        body = [epoch, previous, sequence, [list(op) for op in ops]]
        match await self._context.calls.call(leader, CALL_HINTS, body, at, while_leading=True):
            case [int(index)]:
                return index
        raise NoLeader(f"{leader} sent a response in an unknown format")

    async def _propose(self, ops: list[Op], origin: Origin, at: float) -> int:
        index: int
        _, index = await self._context.deadlines.wait(self._proposals.add_hints(ops, origin), at)
        return index

    async def _until_applied(self, index: int) -> None:
        if index > self._context.engine.applied_index:
            await self._applied.wait(self._context.deadlines, index, self._context.in_s(RESPONSE_S_MAX))

    async def _serve(self, peer: str, body: list[Any]) -> list[Any]:
        ops, origin = parse_hints_call(peer, body)
        if not self._context.engine.leads:
            raise NoLeader("this node does not lead")
        try:
            return [await self._propose(ops, origin, self._context.in_s(RESPONSE_S_MAX))]
        except NotProposed:
            raise NoLeader("this node stopped leading before the batch was appended") from None
        except Expired:
            raise NoLeader("the batch was not committed in time") from None

    def close(self) -> None:
        """Stop. Pending writes stay in the hint log."""
        if self._task is not None:
            self._task.cancel()


def parse_hints_call(peer: str, body: list[Any]) -> tuple[list[Op], Origin]:
    """The operations and origin of a batch that `peer` forwarded. Raises BadRequest if it is malformed."""
    match body:
        case [int(epoch), int(previous), int(first), [*rows]] if (
            epoch > 0 and previous >= 0 and first > 0 and 0 < len(rows) <= limits.ENTRY_OPS_MAX
        ):
            ops = [tuple(row) if isinstance(row, list) else () for row in rows]
        case _:
            raise BadRequest("a forwarded batch is malformed")
    for op in ops:
        if not operations.is_well_formed_hint(op):
            raise BadRequest("a forwarded batch holds a malformed write")
        value = op[2] if len(op) == 6 else b""
        if not 0 < len(op[1]) <= limits.KEY_BYTES_MAX or len(value) > limits.VALUE_BYTES_MAX:
            raise BadRequest("a forwarded batch holds a write that is out of bounds")
    if sum(map(op_bytes, ops)) > limits.HINTS_BATCH_BYTES_MAX + limits.VALUE_BYTES_MAX + limits.HTTP_LINE_BYTES_MAX:
        raise BadRequest("a forwarded batch is too large")
    return ops, Origin(peer, epoch, previous, first)


# A drain waits until every voter has applied the writes that it had acknowledged at level ONE.
#
# Every request at level ALL starts with one. A voter responds once its applied state covers what it had acknowledged
# when it received the call. Waiting requests share a round, but never join one that was already sent.

CALL_DRAIN: Final = "drain"
ROUND_S_MAX: Final = 1.0


class Drains:
    """`drained` wakes the requests that wait for this node's hints; its owner notifies it of each position."""

    def __init__(self, context: NodeContext, hints: HintLog, drained: AppliedWaits) -> None:
        self._context = context
        self._hints = hints
        self._drained = drained
        self._waiting: list[asyncio.Future[tuple[str, ...]]] = []
        self._round: asyncio.Task[None] | None = None
        self._unanswered: set[str] = set()
        context.calls.serve(CALL_DRAIN, self._serve)

    async def all(self, at: float, *, read: bool) -> tuple[str, ...]:
        """Wait until every voter is drained, and return the voters. Raises MembersUnreachable with the missing ones."""
        while True:
            unreachable = self._context.engine.unreachable()
            if unreachable:
                raise self._refusal("unreachable", tuple(unreachable), read)
            voters = self._context.engine.configuration.voters
            future: asyncio.Future[tuple[str, ...]] = self._context.loop.create_future()
            self._waiting.append(future)
            if self._round is None:
                self._round = self._context.loop.create_task(self._rounds())
            try:
                missing: tuple[str, ...] = await self._context.deadlines.wait(future, at)
            except Expired:
                raise self._refusal("without an answer", tuple(sorted(self._unanswered)), read) from None
            if not missing and voters == self._context.engine.configuration.voters:
                return voters
            if missing and self._context.loop.time() + ROUND_S_MAX > at:
                raise self._refusal("unreachable, or busy with writes at level one", missing, read)
            await self._context.leaders.pause(at)  # a voter may refuse immediately each time

    def _refusal(self, how: str, missing: tuple[str, ...], read: bool) -> KvError:
        voters = len(self._context.engine.configuration.voters)
        detail = f"level all needs every voter; {how}: {', '.join(missing)}"
        return write_failures.error(write_failures.NOT_DRAINED, detail, read=read, required=voters, missing=missing)

    async def _rounds(self) -> None:
        try:
            while self._waiting:
                waiters, self._waiting = self._waiting, []
                at = self._context.in_s(ROUND_S_MAX)
                voters = self._context.engine.configuration.voters
                self._unanswered = set(voters)
                answers = await asyncio.gather(*(self._drain_member(name, at) for name in voters))
                missing = tuple(name for name, drained in zip(voters, answers, strict=True) if not drained)
                for future in waiters:
                    if not future.done():
                        future.set_result(missing)
        finally:
            self._round = None

    async def _drain_member(self, name: str, at: float) -> bool:
        try:
            if name == self._context.engine.name:
                await self.own(at)
            else:
                await self._context.calls.call(name, CALL_DRAIN, [], at)
        except (Expired, NotSent, PeerGone, KvError):
            return False
        self._unanswered.discard(name)
        return True

    async def own(self, at: float) -> None:
        """Wait until this node's current hints are applied locally. Raises Expired."""
        while True:
            epoch, position = self._hints.epoch, self._hints.last_position
            if position > self._hints.drained_position:
                await self._drained.wait(self._context.deadlines, position, at)
            if epoch == self._hints.epoch:  # otherwise they were moved to a new epoch, after that position
                return

    async def _serve(self, _peer: str, _body: list[Any]) -> list[Any]:
        self._context.fence.check(read=True)
        try:
            await self.own(self._context.in_s(ROUND_S_MAX))
        except Expired:
            raise MembersUnreachable("this node's writes at level one are not applied yet") from None
        return []

    def close(self) -> None:
        """Cancel the current round."""
        if self._round is not None:
            self._round.cancel()


# A receipt reports the outcome of a write at level ONE.
#
# Its id consists of the node that acknowledged the write (the origin), its epoch and its sequence number. Results are
# replicated, so any node can report an applied write. Only the origin knows whether a write is pending or lost.

CALL_RECEIPT: Final = "receipt"
_NUMBER_MAX: Final = (1 << 63) - 1


class ReceiptId(NamedTuple):
    """`node.epoch.sequence`, the epoch in hexadecimal digits."""

    node: str
    epoch: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.node}.{self.epoch:x}.{self.sequence}"


def receipt_id(node: str, hint: Hint) -> str:
    """The id of the receipt for `hint` of `node`."""
    return str(ReceiptId(node, hint.epoch, hint.sequence))


def parse_receipt_id(text: str) -> ReceiptId:
    """The reverse of `str`. Raises BadRequest."""
    parts = text.rsplit(".", 2)
    try:
        node, epoch, sequence = parts[0], int(parts[1], 16), int(parts[2])
    except (IndexError, ValueError):
        raise BadRequest("a receipt's id looks like NODE.EPOCH.SEQUENCE", read=True) from None
    parsed = ReceiptId(node, epoch, sequence)
    in_bounds = 0 < len(node) <= limits.NAME_CHARS_MAX and 0 < epoch <= _NUMBER_MAX and 0 < sequence <= _NUMBER_MAX
    if str(parsed) != text or not in_bounds:
        raise BadRequest("a receipt's id looks like NODE.EPOCH.SEQUENCE", read=True)
    return parsed


class Receipts:
    """Looks up receipts, locally or at the origin. `machine` is called each time, because a snapshot may replace the
    state. `catch_up` waits until this node has applied everything that was acknowledged before.
    """

    def __init__(
        self,
        context: NodeContext,
        hints: HintLog,
        machine: Callable[[], Machine],
        catch_up: Callable[[float], Awaitable[None]],
    ) -> None:
        self._context = context
        self._hints = hints
        self._machine = machine
        self._catch_up = catch_up
        context.calls.serve(CALL_RECEIPT, self._serve)

    async def get(self, text: str, at: float) -> Receipt:
        """The receipt with this id. Raises BadRequest, and MembersUnreachable if it needs an unreachable origin."""
        wanted = parse_receipt_id(text)
        settled = self._settled(wanted)
        if settled is not None:
            return settled
        engine = self._context.engine
        if wanted.node == engine.name:
            return await self._own(wanted, at)
        if wanted.node not in engine.configuration.names:
            await self._catch_up(at)
            if wanted.node not in engine.configuration.names:
                return self._settled(wanted) or self._without_result(wanted)
        try:
            timeout_ms = max(int((at - self._context.loop.time()) * 1000), 1)
            answer = await self._context.calls.call(
                wanted.node, CALL_RECEIPT, [text, timeout_ms], at, context=current_context()
            )
            return msgspec.convert([text, Level.ONE, *answer], Receipt)
        except msgspec.ValidationError:
            raise InternalError(f"{wanted.node} sent a response in an unknown format", read=True) from None
        except (Expired, NotSent, PeerGone):
            raise MembersUnreachable(
                f"only {wanted.node} knows whether this write is still pending, and it cannot be reached",
                read=True,
                missing=(wanted.node,),
            ) from None

    def _settled(self, wanted: ReceiptId) -> Receipt | None:
        """The receipt according to the local applied state, or None."""
        epoch, sequence = wanted.epoch, wanted.sequence
        if wanted.node == self._context.engine.name:
            epoch, sequence = self._hints.present_name(epoch, sequence)
        result = self._machine().hint_result(wanted.node, epoch, sequence)
        return None if result is None else _of_result(str(wanted), result)

    def _pending(self, wanted: ReceiptId) -> Receipt | None:
        pending = self._hints.is_pending(*self._hints.present_name(wanted.epoch, wanted.sequence))
        return Receipt(str(wanted), Level.ONE, "pending", None, None) if pending else None

    async def _own(self, wanted: ReceiptId, at: float) -> Receipt:
        """The receipt at its origin. It catches up before it reports an unknown write: after a restart its state may
        lack writes that it had already applied and dropped from the hint log.
        """
        receipt = self._settled(wanted) or self._pending(wanted)
        if receipt is None:
            await self._catch_up(at)
            receipt = self._settled(wanted) or self._pending(wanted)
        if receipt is not None:
            return receipt
        return self._without_result(wanted)

    def _without_result(self, wanted: ReceiptId) -> Receipt:
        """The receipt of a write without a result: either the result has expired, or the write was lost."""
        name = wanted.epoch, wanted.sequence
        if wanted.node == self._context.engine.name:
            name = self._hints.present_name(*name)
        machine = self._machine()
        last = machine.last_hint(wanted.node, name[0])
        expired = name[0] < machine.oldest_epoch(wanted.node) if last is None else name[1] <= last
        return Receipt(str(wanted), Level.ONE, "unknown", None, "expired" if expired else "lost")

    async def _serve(self, _peer: str, body: list[Any]) -> list[Any]:
        match body:
            case [str(text), int(timeout_ms)] if 0 < timeout_ms <= limits.TIMEOUT_MS_MAX:
                wanted = parse_receipt_id(text)
            case _:
                raise BadRequest("a forwarded receipt is malformed", read=True)
        if wanted.node != self._context.engine.name:
            raise BadRequest("a receipt of another node", read=True)
        self._context.fence.check(read=True)
        receipt = await self._own(wanted, self._context.in_s(timeout_ms / 1000))
        return [receipt.state, receipt.revision, receipt.reason]


def _of_result(text: str, result: OpResult) -> Receipt:
    if result.status == SUPERSEDED:
        return Receipt(text, Level.ONE, "superseded", None, None)
    if result.status == IDEMPOTENCY_CONFLICT:
        return Receipt(text, Level.ONE, "superseded", None, "conflict")
    return Receipt(text, Level.ONE, "committed", result.revision if result.status == APPLIED else None, None)


# Retirement: a member that is about to be removed stops serving level ONE, and hands off its pending writes.
#
# The log does not notify a removed member. It would keep acknowledging writes that are never replicated, and serving
# reads that miss later writes at ALL. So the leader retires it first; it responds with the number of writes it has
# left. If it is not removed after all, it resumes once it has a leader after RETIRED_S, which a removed member never
# has. Retirement survives a restart, because the member may have been removed meanwhile.

CALL_RETIRE: Final = "retire"
RETIRED_S: Final = 30.0
DRAIN_S_MAX: Final = 1.0


class Retirement:
    """Both sides: the member that retires, and the leader that requests it."""

    def __init__(self, context: NodeContext, drains: Drains, hints: HintLog) -> None:
        self._context = context
        self._drains = drains
        self._hints = hints
        self._until = context.in_s(0.0)
        context.calls.serve(CALL_RETIRE, self._serve)

    @property
    def retired(self) -> bool:
        """Whether this member has stopped serving level ONE."""
        hints = self._hints
        if hints.retired and self._context.loop.time() > self._until and self._context.engine.leader is not None:
            with suppress(StorageFull):
                hints.retire(False)
        return hints.retired

    async def retire(self, name: str, at: float) -> int | None:
        """Retire `name`. Returns the number of its unreplicated writes, or None if it is unreachable."""
        try:
            if name == self._context.engine.name:
                return await self._retire()
            answer = await self._context.calls.call(name, CALL_RETIRE, [], at)
        except (Expired, NotSent, PeerGone, KvError):
            return None
        match answer:
            case [int(left)]:
                return left
        return None

    async def _retire(self) -> int:
        self._until = self._context.in_s(RETIRED_S)
        self._hints.retire(True)
        try:
            await self._drains.own(self._context.in_s(DRAIN_S_MAX))
        except Expired:
            log.info("not_drained", pending=len(self._hints))
        return len(self._hints)

    async def _serve(self, _peer: str, body: list[Any]) -> list[Any]:
        if body:
            raise BadRequest("a request to retire has no body")
        return [await self._retire()]


# Serving level ONE locally.


class VoterStatus:
    """Whether this node serves level ONE locally: it must be a voter, with this directory, and not retired.

    A voter counts for level ALL, so it must apply the writes acknowledged at ALL before it serves a read at ONE:
    everything it had committed when it stopped, and everything committed before it became a voter.
    """

    def __init__(self, context: NodeContext, opened: Opened, retirement: Retirement, committed: Configuration) -> None:
        """`committed`: the members at the commit index with which this node starts."""
        self._context = context
        self._name = opened.identity.name
        self._identity = opened.identity.identity
        self._retirement = retirement
        journal = opened.journal
        self._named = self.votes_in(journal.configuration)
        self.serves_from = journal.commit_index if self.votes_in(committed) else journal.configuration.index
        """The log index that a read at level ONE waits for."""

    @property
    def _votes(self) -> bool:
        """Whether it is a voter, as far as it knows: the first configuration has no identities."""
        if self._named:
            return True
        engine = self._context.engine
        own = engine.configuration.member(self._name)
        return own is not None and own.voter and not own.identity and engine.founds

    @property
    def acts_alone(self) -> bool:
        """Whether it serves level ONE locally. A removed member is not notified, and misses later writes at ALL."""
        return self._votes and not self._retirement.retired

    def refusal(self, level: Level, *, read: bool) -> KvError | None:
        """The reason to refuse a request, or None. A new node refuses level ONE: it may have lost its disk, in which
        case it lacks data and its writes would never be handed off.
        """
        if (fenced := self._context.fence.refusal(read=read, level=level)) is not None:
            return fenced
        if level is not Level.ONE or not (waits_for := self._context.engine.waits_for):
            return None
        return NotAVoter(f"{self._name} is new, and has not heard from {', '.join(waits_for)}", level=level, read=read)

    def members_changed(self, configuration: Configuration) -> None:
        """Adapt to a new configuration."""
        before, self._named = self._votes, self.votes_in(configuration)
        if self._named and not before:
            self.serves_from = configuration.index

    def votes_in(self, configuration: Configuration) -> bool:
        """Whether `configuration` lists this directory as a voter. A wiped node that replays the log finds a voter of
        its name in it, but with another identity.
        """
        return any(
            member.voter and member.name == self._name and member.identity == self._identity
            for member in configuration.members
        )


_AT_ONE: Final = Entry(0, 1, 1)


class LocalWrites:
    """Writes at level ONE, which this node acknowledges by itself."""

    def __init__(self, name: str, hints: HintLog, status: VoterStatus, machine: Callable[[], Machine]) -> None:
        self._name = name
        self._hints = hints
        self._status = status
        self._machine = machine

    def write_all(self, pending: Pending, ops: Sequence[Op]) -> None:
        """Accept `ops` together, so that they share a sync of the hint log. `pending` receives their receipts."""
        pending.level, pending.count, pending.ended = Level.ONE, len(ops), True
        results: list[Any] = []
        for op in ops:
            try:
                results.append(self._enter(op))
            except KvError as refused:
                results.append(refused)
        entered = [place for place, each in enumerate(results) if not isinstance(each, KvError)]
        left = len(entered)
        if not left:
            pending.on_result(results, 0, NO_ENTRY)
            return

        def done(_result_of: "asyncio.Future[Hint]") -> None:
            nonlocal left
            left -= 1
            if not left:
                for place in entered:
                    results[place] = self._result_of(results[place])
                pending.on_result(results, 0, _AT_ONE)

        for place in entered:
            results[place].add_done_callback(done)

    def _result_of(self, taken: "asyncio.Future[Hint]") -> Result:
        """The result of a write at level ONE, once it is durable locally or has failed."""
        if taken.cancelled():
            return write_failures.error(write_failures.STOPPED, level=Level.ONE)
        if (failed := taken.exception()) is None:
            return receipt_id(self._name, taken.result())
        assert isinstance(failed, KvError)
        failed.level = Level.ONE
        return failed

    def _enter(self, op: Op) -> "asyncio.Future[Hint]":
        level = Level.ONE
        body, idempotency_token = commands.split_token(commands.plain(op))
        if body[0] not in (commands.OP_PUT, commands.OP_DELETE):
            raise BadRequest("a write at level one takes no lease: its node may not know whether the lease exists")
        if body[-1] is not None:
            raise BadRequest("a write at level one takes no condition: its node may not know the present value")
        if idempotency_token is not None and not isinstance(idempotency_token, bytes):
            raise BadRequest("a write at level one takes an idempotency key, but no session")
        if is_of_user(idempotency_token) and self._machine().feature_level < OF_USERS:
            raise UpgradeIncomplete("idempotency keys do not belong to users yet", level=level)
        if (refused := self._status.refusal(level, read=False)) is not None:
            raise refused
        if not self._status.acts_alone:
            raise NotAVoter(f"{self._name} is no voter, or about to be removed: ask another node", level=level)
        try:
            return self._hints.enter(
                body[0], body[1], body[2] if body[0] == commands.OP_PUT else b"", idempotency_token
            )
        except KvError as error:
            error.level = level
            raise
