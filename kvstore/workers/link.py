"""The link between the main process and one worker: msgpack over a local stream socket.

Everything that is sent in one loop iteration travels as one array, and is handled without interruption. Its items:

    [name, 0, arguments]            a notification
    [name, number, arguments]       a request
    [None, number, result]          its response; [None, number, error, None] if it has failed
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import msgpack
import structlog

from kvstore import limits, write_failures
from kvstore.errors import DeadlineExceeded, InternalError, KvError, NodeOutdated, NoLeader, Overloaded, from_problem
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvstore.workers")

Respond = Callable[[Any], None]
"""Takes the result of a request, or its KvError."""

_TEXT_ERRORS: Final = "surrogatepass"  # an error may quote input that is not UTF-8


def _error_to_wire(error: object) -> dict[str, Any]:
    if not isinstance(error, KvError):
        raise TypeError(f"a {type(error).__name__} cannot be sent on a link")
    return error.to_problem() | {"retry_after_s": error.retry_after_s}


def error_from_wire(wire: dict[str, Any]) -> KvError:
    """The error that was sent as `wire`."""
    # NodeOutdated has no code of its own, because older clients would not retry an unknown one.
    error = NodeOutdated(wire["detail"]) if wire["title"] == NodeOutdated.title else from_problem(wire)
    error.retry_after_s = wire["retry_after_s"]
    return error


class _Request:
    """A request that waits for its response; a waiter of `RequestTimeouts`."""

    __slots__ = ("bucket", "link", "number", "read", "respond")

    def __init__(self, link: Link, number: int, respond: Respond, read: bool, deadline: float) -> None:
        self.link = link
        self.number = number
        self.respond = respond
        self.read = read
        self.bucket = link.deadlines.add_waiter(self, deadline)

    def done(self) -> bool:
        return self.number not in self.link.requests

    def complete(self, outcome: Any) -> None:
        del self.link.requests[self.number]
        self.bucket.pop(self, None)
        self.respond(outcome)

    def set_exception(self, _cause: Exception | None = None) -> None:
        """Fail the request, because it has timed out or the link has closed (rule WK3)."""
        if self.read:
            self.complete(DeadlineExceeded("the node's main process did not respond", read=True))
        else:
            self.complete(write_failures.error(write_failures.MAIN_SILENT))


class Link(asyncio.Protocol):
    """One end of a link. A message without a handler, or whose handler raises, closes it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.deadlines = RequestTimeouts(loop)
        self.requests: dict[int, _Request] = {}
        self.closed: asyncio.Future[str] = loop.create_future()
        """Completes with the reason."""
        self.before_flush: Callable[[], None] = lambda: None
        """May add messages to those that are about to be sent."""
        self.on_fault: Callable[[Exception], object] = lambda error: log.error("worker_link_failed", exc_info=error)
        """Called with the exception of a handler."""

        self._loop = loop
        self._handlers: dict[str, Callable[..., object]] = {}
        self._tasks = Tasks("worker link", loop)
        self._packer = msgpack.Packer(default=_error_to_wire, unicode_errors=_TEXT_ERRORS)
        # A `max_buffer_size` of 0 selects the largest that msgpack supports.
        self._unpacker = msgpack.Unpacker(use_list=False, unicode_errors=_TEXT_ERRORS, max_buffer_size=0)
        self._transport: asyncio.Transport | None = None
        self._queued: list[bytes] = []
        self._queued_bytes = 0
        self._flush_scheduled = False
        self._last_number = 0

    # -- handlers

    def handle(self, **handlers: Callable[..., object]) -> None:
        """Registers handlers by name. A request's handler gets a `Respond` as its first argument."""
        self._handlers.update(handlers)

    def serve(self, **handlers: Callable[..., Awaitable[Any]]) -> None:
        """Registers coroutine functions for requests. Their result, or their KvError, is the response."""
        self.handle(**{name: partial(self._start, handler) for name, handler in handlers.items()})

    def _start(self, handler: Callable[..., Awaitable[Any]], respond: Respond, *arguments: Any) -> None:
        async def run() -> None:
            try:
                respond(await handler(*arguments))
            except KvError as error:
                respond(error)
            except Exception:
                log.exception("worker_request_failed")
                respond(InternalError("the node has failed; see its log"))

        self._tasks.start(run())

    # -- sending

    @property
    def unsent_bytes(self) -> int:
        """What the other end has not taken yet."""
        return self._queued_bytes + (0 if self._transport is None else self._transport.get_write_buffer_size())

    def pack(self, name: str, *arguments: Any) -> bytes:
        """A notification, for `send`."""
        packed: bytes = self._packer.pack((name, 0, arguments))
        return packed

    def notify(self, name: str, *arguments: Any) -> None:
        """Sends a notification."""
        self.send(self.pack(name, *arguments))

    def notify_first(self, name: str, *arguments: Any) -> None:
        """For `before_flush`: sends a notification ahead of everything that is queued."""
        self._queued.insert(0, self.pack(name, *arguments))

    def request(self, name: str, arguments: Sequence[Any], respond: Respond, *, deadline: float, read: bool) -> None:
        """Sends a request. `respond` is called once, by `deadline`. `read`: the request changes nothing."""
        if self.closed.done():
            respond(NoLeader("the node's main process has ended; try another node", read=read))
            return
        if self.unsent_bytes > limits.WORKER_REQUESTS_BYTES_MAX:
            problem = f"{limits.WORKER_REQUESTS_BYTES_MAX:,} bytes of requests wait for the node's main process already"
            respond(Overloaded(problem, read=read))
            return

        self._last_number += 1
        number = self._last_number
        self.send(self._packer.pack((name, number, arguments)))
        self.requests[number] = _Request(self, number, respond, read, deadline)

    async def call(self, name: str, *arguments: Any, timeout_s: float, read: bool = True) -> Any:
        """The result of a request that the other end executes within `timeout_s`. Raises KvError."""
        future: asyncio.Future[Any] = self._loop.create_future()

        def respond(outcome: Any) -> None:
            if not future.done():
                future.set_result(outcome)

        deadline = self._loop.time() + timeout_s + limits.WORKER_GRACE_S
        self.request(name, arguments, respond, deadline=deadline, read=read)
        outcome = await future
        if isinstance(outcome, KvError):
            raise outcome
        return outcome

    def _respond(self, number: int, outcome: Any) -> None:
        if isinstance(outcome, KvError):
            self.send(self._packer.pack((None, number, outcome, None)))
        else:
            self.send(self._packer.pack((None, number, outcome)))

    def send(self, message: bytes) -> None:
        """Queues a packed message."""
        if not self.closed.done():
            self._queued.append(message)
            self._queued_bytes += len(message)
            self.flush_soon()

    def flush_soon(self) -> None:
        """Flushes at the end of this loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Sends what is queued."""
        self._flush_scheduled = True  # so that what `before_flush` sends schedules no further flush
        try:
            self.before_flush()
        finally:
            self._flush_scheduled = False

        if self._queued and self._transport is not None and not self._transport.is_closing():
            queued = self._queued
            self._queued = []
            self._queued_bytes = 0
            self._transport.write(self._packer.pack_array_header(len(queued)) + b"".join(queued))

    def close(self, reason: str) -> None:
        """Ends the link. Requests that wait for a response fail. Idempotent."""
        if self.closed.done():
            return

        self.closed.set_result(reason)
        self._queued = []
        self._queued_bytes = 0
        if self._transport is not None:
            self._transport.abort()
        for request in list(self.requests.values()):
            request.set_exception()
        self.deadlines.close()

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.flush_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close("the other process has ended or closed the link")

    def data_received(self, data: bytes) -> None:
        try:
            self._unpacker.feed(data)
            for messages in self._unpacker:
                for name, number, body, *failed in messages:
                    if self.closed.done():
                        return
                    if name is None:  # a response, with a fourth item if the request has failed
                        if (request := self.requests.get(number)) is not None:
                            request.complete(error_from_wire(body) if failed else body)
                    elif number:  # a request
                        self._handlers[name](partial(self._respond, number), *body)
                    else:  # a notification
                        self._handlers[name](*body)
        except Exception as error:
            self.on_fault(error)
            self.close(f"a message could not be handled: {type(error).__name__}")
