"""Decides whether a connection's client has received the elements that were popped for it.

Received: the client sends more after the reply was written, or closes the connection in order, or the connection
outlives the reply by REDIS_RECEIVED_AFTER_S. Not received: the connection is reset, or ends before the reply is
written. The kernel resets a connection that is closed with unread data, so a killed worker is noticed.
"""

import asyncio
import socket
from collections.abc import Callable

from kvstore import limits
from kvstore.node.datatypes.queues import Handouts


class Deliveries:
    """The hand-outs of one connection."""

    __slots__ = ("_handouts", "_loop", "_timer", "_transport", "popped", "sent")

    def __init__(self, handouts: Handouts, loop: asyncio.AbstractEventLoop, transport: asyncio.Transport) -> None:
        self._handouts = handouts
        self._loop = loop
        self._transport = transport
        self._timer: asyncio.TimerHandle | None = None
        self.popped: list[int] = []
        """Those whose reply is not written yet."""
        self.sent: list[int] = []

    def on_reply_written(self) -> None:
        """The replies of all pops so far were written."""
        self.sent += self.popped
        self.popped.clear()
        if self._timer is None:
            self._timer = self._loop.call_later(limits.REDIS_RECEIVED_AFTER_S, self.on_sign_of_life)

    def on_sign_of_life(self) -> None:
        """Release what has left this node. The rest returns when its lease ends, unless there is another sign."""
        if not self._transport.get_write_buffer_size():
            self._settle_sent(received=True)
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = self._loop.call_later(limits.REDIS_RESET_WAIT_S, self.on_sign_of_life)

    def close_after_eof(self, close: Callable[[], None]) -> None:
        """The client's FIN may have crossed the reply. Then a reset follows it: wait for that, and call `close`."""

        def decide() -> None:
            if self.sent:
                self._settle_sent(received=not self._was_reset())
            close()

        self._loop.call_later(limits.REDIS_RESET_WAIT_S, decide)

    def on_connection_lost(self, *, reset: bool) -> None:
        """Settle everything; also to be called for pops that complete after the end."""
        self._settle_sent(received=not reset)
        if self.popped:
            self._handouts.settle(self.popped, received=False)
            self.popped.clear()

    def _was_reset(self) -> bool:
        try:
            return bool(self._transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        except (OSError, AttributeError):
            return True

    def _settle_sent(self, *, received: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.sent:
            self._handouts.settle(self.sent, received=received)
            self.sent.clear()
