"""One request and its answer, as the application sees them."""

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from kvstore import limits
from kvstore.net.http2.frames import (
    DATA,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_BYTES,
    NO_ERROR,
    WINDOW_BYTES,
    ConnectionFault,
    answer,
    frame,
    header_frames,
    rst_stream,
    window_update,
)
from kvstore.net.http2.headers import Headers
from kvstore.net.tcp import is_disconnected
from kvstore.util import slices

if TYPE_CHECKING:
    from kvstore.net.http2.connection import Connection

# Written at a time, before other streams have their turn.
_TURN_BYTES: Final = 4 * FRAME_BYTES


class StreamGone(Exception):
    """The client has reset the stream, has disconnected, or does not read the response."""


class Stream:
    """The application reads as much of the body as it needs, and sends a response. `on_cancel` is called if the client
    resets the stream or disconnects first; reading and sending then raise StreamGone.
    """

    __slots__ = (
        "__weakref__",
        "_body",
        "_connection",
        "_held_bytes",
        "_read_waiter",
        "_send_waiter",
        "answering",
        "ended",
        "finished",
        "headers",
        "id",
        "may_pause",
        "on_cancel",
        "receive_window",
        "send_window",
        "timeout",
    )

    def __init__(
        self, connection: Connection, stream_id: int, headers: Headers, timeout: bytes, send_window: int
    ) -> None:
        self.id = stream_id
        self.headers = headers
        self.timeout = timeout
        """The value of `grpc-timeout`."""
        self.ended = False
        """The client has sent the whole request."""
        self.answering = False
        """The head of the answer is sent."""
        self.finished = False
        """Nothing more is sent to the client."""
        self.may_pause = False
        """Set for a response that buffers little: its client may then stop reading without a time limit."""
        self.on_cancel: Callable[[], object] | None = None

        self.receive_window = WINDOW_BYTES
        self.send_window = send_window

        self._connection = connection
        self._body = bytearray()
        self._held_bytes = 0  # charged to the connection's account
        self._read_waiter: asyncio.Future[None] | None = None
        self._send_waiter: asyncio.Future[None] | None = None

    @property
    def address(self) -> str:
        """The client's IP address."""
        return self._connection.address

    @property
    def certificate(self) -> Mapping[str, Any] | None:
        """The client's certificate, as `getpeercert()` returns it; None without TLS."""
        return self._connection.certificate

    def is_abandoned(self) -> bool:
        """Whether no response can reach the client any more: it has reset the stream, or has disconnected."""
        return self.finished or is_disconnected(self._connection.transport)

    # -- the request

    @property
    def body(self) -> bytearray:
        """The received part of the body that has not been read."""
        return self._body

    def rest(self) -> bytes | None:
        """The unread rest of the body, if all of it has arrived."""
        if not self.ended:
            return None
        data = bytes(self._body)
        self._body.clear()
        if self._held_bytes:
            self._release_memory(len(data))
        return data

    async def read(self, size: int) -> bytes:
        """The next `size` bytes of the body, less only if it ends before. Raises StreamGone."""
        body = self._body
        # After a stall, even a complete body waits until the client's cancellations have been read.
        while (len(body) < size and not self.ended) or self._connection.is_held(self):
            if self.finished:
                raise StreamGone
            missing = size - len(body)
            if self.receive_window < missing:  # the client could not send that much
                self._grant(missing)
            self._read_waiter = self._connection.loop.create_future()
            await self._read_waiter
            if self.finished:  # even if the rest of the body came before the cancellation
                raise StreamGone

        if len(body) <= size:
            data = bytes(body)
            body.clear()
        else:
            data = bytes(body[:size])
            del body[:size]
        if self._held_bytes:
            self._release_memory(len(data))

        # Once less than half of the window is left, counting what is buffered, it is filled up again.
        if not self.ended and self.receive_window + len(body) < WINDOW_BYTES // 2:
            self._grant(WINDOW_BYTES - len(body))
        return data

    def _grant(self, window: int) -> None:
        """Raises the client's window for this stream to `window` bytes."""
        self._connection.write(window_update(self.id, window - self.receive_window))
        self.receive_window = window

    def _release_memory(self, size: int) -> None:
        size = min(size, self._held_bytes)
        self._held_bytes -= size
        self._connection.account.add(-size)

    # -- the answer

    async def send(self, data: bytes = b"", *, head: bytes = b"", trailers: bytes | None = None) -> None:
        """Send `data`, after the header block `head` if given. Returns once flow control has let it all through.

        `trailers` end the response: a header block, or b"" for none. Raises StreamGone.
        """
        if self.finished:
            raise StreamGone
        connection = self._connection
        size = len(data)
        self.answering = True
        ends_without_trailers = trailers == b""  # then END_STREAM goes on the last frame of the head or the data

        output = b""
        if head:
            output = header_frames(self.id, head, ends=ends_without_trailers and not size)

        fits_one_frame = size <= FRAME_BYTES and size <= self.send_window
        connection_has_room = size == 0 or connection.can_send(size)
        if not (fits_one_frame and connection_has_room):
            connection.write(output)
            await self._send_slowly(data)
            output = frame(DATA, END_STREAM, self.id) if ends_without_trailers else b""
        elif size or (ends_without_trailers and not head):
            # One frame. It is empty if nothing else could carry END_STREAM.
            self.send_window -= size
            connection.send_window -= size
            output += frame(DATA, END_STREAM if ends_without_trailers else 0, self.id, data)
        if trailers:
            output += header_frames(self.id, trailers, ends=True)
        connection.write(output)

        if trailers is not None:
            if not self.ended:  # the rest of the request would not be read
                connection.write(rst_stream(self.id, NO_ERROR))
            self._close()

    def hold(self, size: int) -> None:
        """Account for `size` more bytes (fewer, if negative) of the response that are buffered until they can be sent.

        They count as unsent output of the client until the stream ends.
        """
        if size < 0:
            self._release_memory(-size)
        elif not self.finished:
            self._held_bytes += size
            self._connection.account.touch()
            self._connection.account.add(size)

    def answer(self, data: bytes = b"", *, head: bytes = b"", trailers: bytes) -> None:
        """Send the whole response to a request that no task serves (see Begin); the arguments are those of `send`.

        It has headers and trailers, or only trailers. The client may have disconnected.
        """
        connection = self._connection
        size = len(data)
        if not self.finished:
            fits_one_frame = 0 < size <= FRAME_BYTES and size <= self.send_window
            if not (head and fits_one_frame and connection.can_send(size)):
                connection.tasks.start(connection.finish(self, data, head, trailers))  # it calls `answered`
                return

            connection.send_window -= size
            connection.write(answer(self.id, head, data, trailers))
            self._close()
        connection.answered(self)

    def answer_by_task(self) -> None:
        """Serve the request from the start in a task after all, although `Begin` had accepted it."""
        self._connection.answer_by_task(self)

    async def _send_slowly(self, data: bytes) -> None:
        """Send `data` in pieces, as flow control allows."""
        connection = self._connection
        offset = 0
        size = len(data)
        connection.account.add(size)
        try:
            while offset < size:
                await self._wait_for_window()
                turn_bytes = min(size - offset, self.send_window, connection.send_window, _TURN_BYTES)
                self.send_window -= turn_bytes
                connection.send_window -= turn_bytes

                end = offset + turn_bytes
                parts = [data[begin : min(begin + FRAME_BYTES, end)] for begin in range(offset, end, FRAME_BYTES)]
                connection.write(b"".join([frame(DATA, 0, self.id, part) for part in parts]))
                slices.spend(1, turn_bytes)
                offset = end

                connection.account.touch()
                connection.next_turn()
                await asyncio.sleep(0)  # lets the other streams take their turn
                if offset < size:
                    await slices.take()
        finally:
            connection.account.add(-size)
            connection.next_turn()

    async def _wait_for_window(self) -> None:
        """Returns when the windows and the socket have room. Raises StreamGone if the client reads nothing for too
        long, so that it cannot fill the memory.
        """
        connection = self._connection
        timeout_s = None if self.may_pause else limits.HTTP_WRITE_S_MAX
        try:
            async with asyncio.timeout(timeout_s):
                while not self.finished and (self.send_window <= 0 or not connection.can_send(1)):
                    if self.send_window <= 0:
                        connection.next_turn()  # only this stream is blocked, so another may use its turn
                    else:
                        connection.queue[self] = None
                    self._send_waiter = connection.loop.create_future()
                    await self._send_waiter
        except TimeoutError:
            if connection.writable:
                self.reset(ENHANCE_YOUR_CALM)  # gRPC reports it as RESOURCE_EXHAUSTED
            else:
                connection.abort()  # the socket is full, so not even a reset would get through
            raise StreamGone from None
        if self.finished:
            raise StreamGone

    def reset(self, code: int) -> None:
        """Reset the stream, before or during its response."""
        if not self.finished:
            self._connection.write(rst_stream(self.id, code))
            self._close()

    def _close(self) -> None:
        self.finished = True
        self._connection.forget(self)
        if self._held_bytes:
            self._release_memory(self._held_bytes)

    # -- called by the connection

    def received(self, data: bytes, size: int, *, ends: bool) -> None:
        """A part of the body has arrived, in a frame of `size` bytes."""
        self.receive_window -= size
        if self.receive_window < 0:
            raise ConnectionFault(FLOW_CONTROL_ERROR, "the data exceeds the stream's flow-control window")

        # The bytes are charged to the memory budget, unless they are a whole body that is about to be taken.
        is_taken_at_once = ends and not self._body and self._connection.held_since is None
        if data and not is_taken_at_once:
            self._held_bytes += len(data)
            self._connection.account.add(len(data))
            self._connection.account.touch()
        self._body += data
        self.ended = ends
        self.wake_reader()

    def on_client_gone(self) -> None:
        """The client has reset the stream, or has disconnected."""
        if not self.finished:
            self._close()
        self.wake_reader()
        self.wake_sender()
        if self.on_cancel is not None:
            self.on_cancel()

    def wake_reader(self) -> None:
        """Wake the reader: more of the body has arrived, the body has ended, or requests are no longer held."""
        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    def wake_sender(self) -> bool:
        """Wakes the sender: there may be room for more. Returns False if none is waiting."""
        if self._send_waiter is None or self._send_waiter.done():
            return False
        self._send_waiter.set_result(None)
        return True
