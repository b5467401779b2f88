"""Decides whether a connection's client has received the elements that were popped for it.

A pop is final only once the client's machine has acknowledged the whole reply. That does not show that the program has
read it, so one of these must follow: the client sends more, it closes the connection in order, or the connection
outlives the reply by REDIS_RECEIVED_AFTER_S.

The elements return to their queue if the connection is reset or lost before that, or if the reply stays unacknowledged
for as long as the store holds them. The kernel resets a connection that is closed with unread data, so a killed worker
is noticed at once.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvstore import limits
from kvstore.net.tcp import TcpState
from kvstore.node.datatypes.queues import Handouts
from kvstore.redis.connections.output import Output


class _SentReply(NamedTuple):
    """The reply of a pop. `end` is the position in the connection's output at which it ends."""

    handouts: list[int]
    end: int
    written_s: float


class Deliveries:
    """The hand-outs of one connection."""

    __slots__ = ("_close", "_handouts", "_loop", "_output", "_tcp", "_timer", "popped", "sent")

    def __init__(self, handouts: Handouts, loop: asyncio.AbstractEventLoop, output: Output, tcp: TcpState) -> None:
        self._handouts = handouts
        self._loop = loop
        self._output = output
        self._tcp = tcp
        self._timer: asyncio.TimerHandle | None = None
        self._close: Callable[[], None] | None = None
        self.popped: list[int] = []
        """The hand-outs whose reply is not written yet."""
        self.sent: deque[_SentReply] = deque()

    def on_reply_written(self) -> None:
        """The replies of all pops so far were written."""
        self.sent.append(_SentReply(self.popped.copy(), self._output.written_bytes, self._loop.time()))
        self.popped.clear()
        if self._timer is None:
            self._check_in(limits.REDIS_RECEIVED_AFTER_S)

    def on_sign_of_life(self) -> None:
        """The client has sent more. That says nothing about a reply that was still on its way."""
        self._release_acknowledged(written_by_s=self._loop.time())
        if not self.sent:
            self._on_settled()

    def close_when_settled(self, close: Callable[[], None]) -> None:
        """Call `close` once the fate of all replies is known: a closed socket tells nothing more.

        If the client's FIN has crossed a reply, a reset follows it, so even an acknowledged reply waits for a moment.
        """
        self._close = close
        if self.sent:
            self._check_in(limits.REDIS_RESET_WAIT_S)
        else:
            self._on_settled()

    def requeue_all(self) -> None:
        """The connection has failed. Also to be called for pops that complete after that."""
        undelivered = [handout for reply in self.sent for handout in reply.handouts] + self.popped
        if undelivered:
            self._handouts.settle(undelivered, received=False)
        self.sent.clear()
        self.popped.clear()
        self._on_settled()

    def _check_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._check)

    def _check(self) -> None:
        if self._output.closed or self._tcp.was_reset():
            self.requeue_all()
            return

        now_s = self._loop.time()
        sent = self.sent
        patience_s = limits.REDIS_RECEIVED_AFTER_S if self._close is None else 0.0
        self._release_acknowledged(written_by_s=now_s - patience_s)
        while sent and now_s - sent[0].written_s >= limits.HANDOUT_HOLD_MS / 1_000:
            self._handouts.settle(sent.popleft().handouts, received=False)

        if sent:
            # There is no event for an acknowledgement.
            self._check_in(max(sent[0].written_s + patience_s - now_s, limits.REDIS_RESET_WAIT_S))
        else:
            self._on_settled()

    def _release_acknowledged(self, *, written_by_s: float) -> None:
        if self._output.closed:
            return

        # TLS adds bytes, so with it this position is too low while later replies are in flight, and never too high.
        acknowledged_bytes = self._output.written_bytes - self._output.unsent_bytes - self._tcp.unacknowledged_bytes()
        sent = self.sent
        while sent and sent[0].end <= acknowledged_bytes and sent[0].written_s <= written_by_s:
            self._handouts.settle(sent.popleft().handouts, received=True)

    def _on_settled(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

        close = self._close
        self._close = None
        if close is not None:
            close()
