"""What the services of a node share: deadlines, calls to peers, alarms, the fence, and waits for a leader or index."""

import asyncio
import copy
import heapq
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import structlog

from kvstore import limits, write_failures
from kvstore.errors import DeadlineExceeded, InternalError, KvError, NotAVoter, Overloaded, from_problem
from kvstore.limits import ALARMS_MAX, PEER_SILENCE_S_MAX
from kvstore.model.membership import majority
from kvstore.model.primitives import Level
from kvstore.raft.interfaces import Engine
from kvstore.telemetry.logging import SlowRequests
from kvstore.transport.messages import Call, Return, TracedCall
from kvstore.util.request_context import REQUEST, RequestContext, context_from_peer

# One timer serves all deadlines, because a timer for each request would cost more than the request. Waiters are kept in
# buckets of time, and a bucket that is due fails those that are left. A waiter is a future or a `Pending`.

_SWEEP_S_MAX: Final = 1.0  # empty buckets are dropped at least this often
_TIMER_RESOLUTION_S: Final = 0.001  # a timer may fire this early


class Expired(Exception):
    """The deadline passed before the future was done."""


class Deadlines:
    """Fails futures at their deadline, at most `bucket_s` late."""

    def __init__(self, loop: asyncio.AbstractEventLoop, bucket_s: float = 0.05) -> None:
        self.loop = loop
        self._bucket_s = bucket_s
        # In order of arrival, so that they also fail in that order.
        self._buckets: dict[int, dict[Any, None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    def enter(self, waiting: Any, at: float) -> dict[Any, None]:
        """Fails `waiting` with Expired at loop time `at`, unless it has been removed from the returned
        bucket by then.
        """
        number = int(at / self._bucket_s) + 1
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            self._schedule(number)
        bucket[waiting] = None
        return bucket

    def _schedule(self, number: int) -> None:
        """Makes sure that a sweep runs when bucket `number` is due. One that is overdue already gets `bucket_s`, in
        which the last step of a request mostly completes.
        """
        due, now = number * self._bucket_s, self.loop.time()
        if due <= now:
            due = now + self._bucket_s
        if self._timer is not None:
            if self._timer_at <= due:
                return
            self._timer.cancel()
        self._timer_at = min(due, now + _SWEEP_S_MAX)
        self._timer = self.loop.call_later(self._timer_at - now + _TIMER_RESOLUTION_S, self._sweep)

    async def wait(self, future: "asyncio.Future[Any]", at: float) -> Any:
        """The result of `future`, which fails with Expired at loop time `at`."""
        bucket = self.enter(future, at)
        try:
            return await future
        except Exception as error:
            # The callers' frames hold the future, and the future its exception. With those frames in its traceback that
            # is a reference cycle, which would keep the values of a failed write until the next full collection.
            raise copy.copy(error.with_traceback(None)) from None
        finally:
            bucket.pop(future, None)

    def _sweep(self) -> None:
        self._timer = None
        now = int(self.loop.time() / self._bucket_s)
        for number in [number for number, bucket in self._buckets.items() if number <= now or not bucket]:
            for future in list(self._buckets.pop(number)):
                if not future.done():
                    future.set_exception(Expired())
        if self._buckets:
            self._schedule(min(self._buckets))

    def close(self) -> None:
        """Forget all deadlines."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._buckets.clear()


# Calls between two nodes: a Call is answered by a Return with the same id.

log = structlog.get_logger()

Handler = Callable[[str, list[Any]], Awaitable[list[Any]]]


class NotSent(Exception):
    """There is no connection to the peer: it has not seen the call."""


class PeerGone(Exception):
    """The connection ended before the response arrived: the peer may or may not have executed the call."""


class LeadsNoMore(PeerGone):
    """Another node has become the leader. The response may arrive late or, if the peer has crashed, never."""


class Calls:
    """Sends calls and serves those of peers. `send` returns False if there is no connection.

    `first_id` must differ between processes: the response to a call of this node's previous process may still arrive.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        send: Callable[[str, Call | Return], bool],
        first_id: int,
        traces: Callable[[str], bool] = lambda _peer: False,
        slow: SlowRequests | None = None,
    ) -> None:
        """`traces`: whether a peer accepts calls with a request context."""
        self._loop = loop
        self._deadlines = deadlines
        self._send = send
        self._traces = traces
        self._slow = slow or SlowRequests()
        self._next_id = first_id
        self._open: dict[int, tuple[str, asyncio.Future[list[Any]], bool]] = {}
        self._handlers: dict[str, tuple[Handler, int]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def served(self) -> int:
        """How many calls of peers are being served."""
        return len(self._tasks)

    def serve(self, method: str, handler: Handler, *, served_max: int = limits.CALLS_SERVED_MAX) -> None:
        """Registers `handler(peer, body)` for calls of `method`; it validates the body itself. Calls of this method are
        refused while `served_max` calls of any method are being served.
        """
        self._handlers[method] = handler, served_max

    async def call(
        self,
        peer: str,
        method: str,
        body: list[Any],
        at: float,
        *,
        while_leading: bool = False,
        context: RequestContext | None = None,
    ) -> list[Any]:
        """The peer's response. Raises NotSent, PeerGone, Expired, or the peer's KvError. `while_leading`: the call is
        meant for the leader, and raises LeadsNoMore as soon as another node leads. `context` identifies the client's
        request.
        """
        self._next_id += 1
        number = self._next_id
        future: asyncio.Future[list[Any]] = self._loop.create_future()
        self._open[number] = (peer, future, while_leading)
        message = Call(number, method, body)
        if context is not None and self._traces(peer):
            message = TracedCall(number, method, body, *context)
        try:
            if not self._send(peer, message):
                raise NotSent(peer)
            answer: list[Any] = await self._deadlines.wait(future, at)
            return answer
        finally:
            del self._open[number]

    def received(self, peer: str, message: Call | Return) -> None:
        """Handles a call from a peer, or the response to one."""
        if isinstance(message, Call):
            _, served_max = self._handlers.get(message.method, (None, limits.CALLS_SERVED_MAX))
            if len(self._tasks) >= served_max:
                error = Overloaded("too many forwarded requests", retry_after_s=1.0)
                self._send(peer, Return(message.id, None, error.to_problem()))
                return
            task = self._loop.create_task(self._answer(peer, message))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return
        callee, future, _ = self._open.get(message.id, (None, None, False))
        if future is None or callee != peer or future.done():
            return  # too late, or from the wrong peer
        if message.error is not None:
            future.set_exception(from_problem(message.error))
        else:
            future.set_result(message.body or [])

    async def _answer(self, peer: str, message: Call) -> None:
        handler, _ = self._handlers.get(message.method, (None, 0))
        began = self._loop.time()
        context = (
            context_from_peer(message.request_id, message.traceparent) if isinstance(message, TracedCall) else None
        )
        REQUEST.set(context and (context.request_id, context.traceparent))  # each call has its own task
        fields = {} if context is None else context.log_fields()
        try:
            if handler is None:
                raise InternalError(f"this node does not know the call {message.method!r}")
            body = await handler(peer, message.body)
        except KvError as error:
            self._send(peer, Return(message.id, None, error.to_problem()))
        except Exception as error:
            log.exception("call_failed", method=message.method, peer=peer, **fields)
            self._send(peer, Return(message.id, None, InternalError(f"{type(error).__name__}").to_problem()))
        else:
            self._send(peer, Return(message.id, body, None))
        if context is not None and (took_s := self._loop.time() - began) > self._slow.threshold_s:
            self._slow.note("slow_call", took_s, method=message.method, of=peer, **fields)

    def peer_gone(self, peer: str) -> None:
        """A connection from or to `peer` ended."""
        for callee, future, _ in list(self._open.values()):
            if callee == peer and not future.done():
                future.set_exception(PeerGone(peer))

    def leader_is(self, leader: str) -> None:
        """Fails the calls that were meant for another leader."""
        for callee, future, while_leading in list(self._open.values()):
            if while_leading and callee != leader and not future.done():
                future.set_exception(LeadsNoMore(callee))

    def close(self) -> None:
        """Cancels the calls that are being served."""
        for task in self._tasks:
            task.cancel()


# An alarm needs an operator's attention. It stands until its source clears it or the process ends, and every node shows
# it.

DIVERGENCE: Final = "divergence"
CLOCK_DRIFT: Final = "clock_drift"
BACKUP_FAILED: Final = "backup_failed"
ENCRYPTION_KEYS: Final = "encryption_keys"
CERTIFICATES: Final = "certificates"
RUNS_TWICE: Final = "runs_twice"
DATA_NEARLY_FULL: Final = "data_nearly_full"
DATA_FULL: Final = "data_full"
CERTIFICATE_EXPIRED: Final = "certificate_expired"
REMOVED: Final = "removed"
CODES: Final = (
    DIVERGENCE,
    CLOCK_DRIFT,
    BACKUP_FAILED,
    ENCRYPTION_KEYS,
    CERTIFICATES,
    RUNS_TWICE,
    DATA_NEARLY_FULL,
    DATA_FULL,
    CERTIFICATE_EXPIRED,
    REMOVED,
)


class Alarm(NamedTuple):
    """`code` names the problem, `node` the affected member; `detail` is for the operator."""

    code: str
    node: str
    detail: str


class Alarms:
    """The newest alarm for each code and node, up to ALARMS_MAX."""

    def __init__(self) -> None:
        self._raised: dict[tuple[str, str], Alarm] = {}

    def __iter__(self) -> Iterator[Alarm]:
        return iter(list(self._raised.values()))

    def __len__(self) -> int:
        return len(self._raised)

    def set(self, alarm: Alarm) -> None:
        """Raises an alarm, or updates its detail."""
        place = alarm.code, alarm.node
        if place not in self._raised:
            if len(self._raised) >= ALARMS_MAX:
                return
            log.error("alarm", code=alarm.code, node=alarm.node, detail=alarm.detail)
        self._raised[place] = alarm

    def clear(self, code: str, node: str) -> None:
        """Clears an alarm."""
        self._raised.pop((code, node), None)

    def keep(self, code: str, nodes: Collection[str]) -> None:
        """Clears the alarms of `code`, except those about `nodes`."""
        for raised in [raised for raised in self._raised if raised[0] == code and raised[1] not in nodes]:
            del self._raised[raised]

    def counts(self) -> dict[str, float]:
        """The number of alarms of every code, for metrics."""
        counts: dict[str, float] = dict.fromkeys(CODES, 0)
        for alarm in self._raised.values():
            counts[alarm.code] += 1
        return counts


def odd_ones(held: Mapping[str, object], own: str) -> list[str]:
    """The nodes whose content differs from the most common one. In a tie the content of `own`, this node, counts as
    right, because it follows the leader.
    """
    counts = Counter(held.values())
    most = max(counts.values())
    likely = [content for content, count in counts.items() if count == most]
    right = held[own] if held.get(own) in likely else likely[0]
    return [name for name, content in held.items() if content != right]


# The fence keeps a node from serving its data directory. Clients are then sent to another node, and an alarm gives the
# reason. There are three reasons:
#
# - It has committed entries that the cluster has not (rule R12 of `kvstore.raft.rules`): the others continued without
#   it, from an older copy of a directory. Its data is kept for inspection but not served, until the member is replaced.
# - The directory runs twice: a copy was started later, and peers that are connected to that process refuse this one.
#   The fence lasts as long as they do.
# - It was removed from the cluster (`kvstore.node.membership.removal`), until it is added again.

LOST_ADVICE: Final = (
    "Acknowledged writes may be lost: a data directory was put back from an older copy. This node answers nothing any "
    "more. Keep its directory, and replace the member: docs/operations/running.md"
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


# A request that finds no leader waits for one as long as an election may take. It is refused at once if a majority
# cannot be reached: too few voters are connected, or too few have sent a message since the leader was lost.

_RETRY_PAUSE_S: Final = 0.05


class LeaderWatch:
    """Tracks the leader and how long there has been none, and wakes the requests that wait for a change."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        engine: Engine,
        fence: Fence,
        patience_s: float,
    ) -> None:
        self._loop = loop
        self._deadlines = deadlines
        self._engine = engine
        self._fence = fence
        self._patience_s = patience_s
        self.leader: str | None = None
        """The leader that the engine last reported."""
        self._leaderless_since: float | None = loop.time()
        self._last_message: dict[str, float] = {}
        self._changed: dict[asyncio.Future[None], None] = {}  # in order of arrival

    def on_message(self, peer: str) -> None:
        """A message has arrived from `peer`."""
        self._last_message[peer] = self._loop.time()

    def changed(self) -> None:
        """Role, term or leader changed."""
        self.leader = self._engine.leader
        if self.leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._loop.time()
        waiting, self._changed = self._changed, {}
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def unreachable(self) -> list[str]:
        """Voters that cannot be reached, as far as this node can tell now."""
        missing = set(self._engine.unreachable())
        since = self._leaderless_since
        if since is not None and self._loop.time() - since > self._patience_s:
            silent_since = self._loop.time() - self._patience_s
            for name in self._engine.configuration.voters:
                if name != self._engine.name and self._last_message.get(name, float("-inf")) < silent_since:
                    missing.add(name)
        return sorted(missing)

    def _refusal(self, *, read: bool) -> KvError | None:
        if (fenced := self._fence.refusal(read=read)) is not None:
            return fenced
        if self._engine.waits_for:
            return None  # the others are silent because no election has begun, not because they are unreachable
        voters = self._engine.configuration.voters
        missing = self.unreachable()
        needed = majority(len(voters))
        if len(voters) - len(missing) >= needed:
            return None
        return write_failures.error(
            write_failures.NO_QUORUM,
            f"{len(missing)} of {len(voters)} voters cannot be reached ({', '.join(missing)}); {needed} are needed",
            read=read,
            required=needed,
            missing=tuple(missing),
        )

    async def wait(self, at: float, *, read: bool) -> None:
        """Return when a leader is known. Raises NoQuorum or NoLeader, at loop time `at` at the latest."""
        at = min(at, self._loop.time() + self._patience_s)
        while self._engine.leader is None:
            refusal = self._refusal(read=read)
            if refusal is not None:
                raise refusal
            await self.wait_change(at, read=read)

    async def wait_change(self, at: float, *, read: bool) -> None:
        """Return when role, term or leader changes; raises NoQuorum or NoLeader at loop time `at`."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._changed[future] = None
        try:
            await self._deadlines.wait(future, at)
        except Expired:
            missing = self.unreachable()
            why = "no leader was elected in time"
            if waits_for := self._engine.waits_for:
                why = f"the first election of a new cluster waits for {', '.join(waits_for)}"
            raise self._refusal(read=read) or write_failures.error(
                write_failures.NO_LEADER, why, read=read, missing=tuple(missing)
            ) from None
        finally:
            self._changed.pop(future, None)

    async def pause(self, at: float = math.inf) -> None:
        """Before a retry: return when role, term or leader changes, or after a moment, by loop time `at`."""
        with suppress(KvError):
            await self.wait_change(min(at, self._loop.time() + _RETRY_PAUSE_S), read=True)


class NodeContext(NamedTuple):
    """What all services of a node share."""

    loop: asyncio.AbstractEventLoop
    deadlines: Deadlines
    engine: Engine
    calls: Calls
    leaders: LeaderWatch
    fence: Fence

    def in_s(self, seconds: float) -> float:
        """The loop time `seconds` from now."""
        return self.loop.time() + seconds


NOT_CAUGHT_UP: Final = "this node did not catch up in time"


class AppliedWaits:
    """Futures that wait until the state machine has applied an index, or reached a revision."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, Any]] = []
        """A heap of (position, sequence number, future)."""
        self._count = 0
        self._forgotten = 0

    def add(self, position: int, future: Any) -> None:
        """Completes `future`, or a `Pending`, once `position` is reached."""
        self._count += 1
        heapq.heappush(self.waiting, (position, self._count, future))

    async def wait(self, deadlines: Deadlines, position: int, at: float) -> None:
        """Return once `position` is reached. Raises Expired at loop time `at`."""
        future: asyncio.Future[None] = deadlines.loop.create_future()
        self.add(position, future)
        try:
            await deadlines.wait(future, at)
        except Expired:
            self.forget()
            raise

    async def catch_up(self, deadlines: Deadlines, wanted: int, present: int, at: float) -> None:
        """For a read: returns once `wanted` is reached, at once if `present` has. Raises DeadlineExceeded."""
        if wanted > present:
            try:
                await self.wait(deadlines, wanted, at)
            except Expired:
                raise DeadlineExceeded(NOT_CAUGHT_UP, read=True) from None

    def __len__(self) -> int:
        return len(self.waiting)

    def forget(self) -> None:
        """A waiter has timed out. Such waiters are removed once they are half of all, so that they never pile up."""
        self._forgotten += 1
        if 2 * self._forgotten > len(self.waiting):
            self.waiting = [entry for entry in self.waiting if not entry[2].done()]
            heapq.heapify(self.waiting)
            self._forgotten = 0

    def reached(self, position: int) -> None:
        """Completes the waiters up to `position`."""
        while self.waiting and self.waiting[0][0] <= position:
            future = heapq.heappop(self.waiting)[2]
            if not future.done():
                future.set_result(None)
