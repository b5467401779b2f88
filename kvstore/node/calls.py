"""Remote procedure calls between nodes: each `Call` is answered by a `Return` with the same id."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import structlog

from kvstore import limits
from kvstore.errors import InternalError, KvError, Overloaded, from_problem
from kvstore.node.request_timeouts import RequestTimeouts
from kvstore.telemetry.slow_requests import SlowRequests
from kvstore.transport.messages import Call, Return, TracedCall
from kvstore.util.request_context import REQUEST, RequestContext, context_from_peer

log = structlog.get_logger()


Handler = Callable[[str, list[Any]], Awaitable[list[Any]]]


class NotSent(Exception):
    """There is no connection to the peer: it has not seen the call."""


class PeerGone(Exception):
    """The connection ended before the response arrived: the peer may or may not have executed the call."""


class LeaderChanged(PeerGone):
    """Another node has become the leader. The response may arrive late or, if the peer has crashed, never."""


class Calls:
    """Sends remote procedure calls to peers, and serves theirs.

    `send` transmits a message, and returns False if there is no connection. `first_id` is the first call id. It must
    differ after each restart, because a response to a call of the previous process may still arrive.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deadlines: RequestTimeouts,
        send: Callable[[str, Call | Return], bool],
        first_id: int,
        traces: Callable[[str], bool] = lambda _peer: False,
        slow: SlowRequests | None = None,
    ) -> None:
        """Create the service. `traces(peer)` returns whether that peer's version accepts a request context in calls."""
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
    def incoming_call_count(self) -> int:
        """The number of calls from peers that this node is handling now."""
        return len(self._tasks)

    def serve(self, method: str, handler: Handler, *, served_max: int = limits.CALLS_SERVED_MAX) -> None:
        """Register `handler(peer, body)` for incoming calls of `method`.

        The handler must validate the body. A new call of `method` is refused if this node is already handling
        `served_max` calls, counting all methods.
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
        """Call `method` on `peer` and return its response. Raises NotSent, PeerGone, Expired, or the peer's KvError.

        With `while_leading`, the call is meant for the leader, and raises LeaderChanged as soon as another node leads.
        `context` identifies the client's request.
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

    def on_message(self, peer: str, message: Call | Return) -> None:
        """Handles a call from a peer, or the response to one."""
        if isinstance(message, Call):
            _, served_max = self._handlers.get(message.method, (None, limits.CALLS_SERVED_MAX))
            if len(self._tasks) >= served_max:
                error = Overloaded("too many forwarded requests", retry_after_s=1.0)
                self._send(peer, Return(message.id, None, error.to_problem()))
                return
            task = self._loop.create_task(self._serve_call(peer, message))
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

    async def _serve_call(self, peer: str, message: Call) -> None:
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
        """Fail the outstanding calls to `peer` with PeerGone, because a connection to or from it has ended."""
        for callee, future, _ in list(self._open.values()):
            if callee == peer and not future.done():
                future.set_exception(PeerGone(peer))

    def on_leader_changed(self, leader: str) -> None:
        """Fail the calls that were meant for the leader (`while_leading`) and went to a node other than `leader`."""
        for callee, future, while_leading in list(self._open.values()):
            if while_leading and callee != leader and not future.done():
                future.set_exception(LeaderChanged(callee))

    def close(self) -> None:
        """Cancels the calls that are being served."""
        for task in self._tasks:
            task.cancel()
