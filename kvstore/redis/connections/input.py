"""The commands of one connection between the socket and their execution.

Large input is parsed in slices.
Nothing is read while some is unparsed, the queue is full, or an argument waits for memory.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.net.tcp import tcp_state
from kvstore.redis.command import Session
from kvstore.redis.wire.error_replies import error_reply
from kvstore.redis.wire.replies import Error
from kvstore.redis.wire.requests import Item, ProtocolError, Requests, memory_of
from kvstore.util import slices
from kvstore.util.memory_budget import MemoryBudget

# Input up to this size is parsed at once, and is not worth the bookkeeping of the memory budget.
_SMALL_BYTES: Final = 1 << 10
_PIECE_BYTES: Final = 64 << 10
_LINES_PER_ITEM: Final = 4


class EndOfInput:
    """The client sends no more. It follows the last command in the queue."""


def _pieces(data: bytes) -> Iterator[bytes]:
    """Cuts in front of what looks like a command if it can, because whole commands are parsed fastest."""
    start = 0
    while len(data) - start > _PIECE_BYTES:
        line_end = data.rfind(b"\r\n*", start, start + _PIECE_BYTES)
        end = start + _PIECE_BYTES if line_end < 0 else line_end + 2
        yield data[start:end]
        start = end
    yield data[start:]


class Input:
    """`on_commands` is called when `queue` may have grown. Its consumer calls `drained` when it is empty and idle.

    `on_peer_closed` is called if the client closes while reading is paused, which the transport does not notice.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        session: Session,
        budget: MemoryBudget,
        on_commands: Callable[[], None],
        on_peer_closed: Callable[[], None],
    ) -> None:
        self.queue: deque[Item | EndOfInput] = deque()
        self.unparsed: deque[bytes] = deque()
        self._transport = transport
        self._session = session
        self._budget = budget
        self._on_commands = on_commands
        self._on_peer_closed = on_peer_closed
        self._close_check: asyncio.TimerHandle | None = None
        self._account = budget.account("requests", self._evict)
        self._requests = Requests(self._admit_argument)
        self.queued_bytes = 0
        """Of the commands since the queue was last drained."""
        self._blocked_since_s: float | None = None
        self._paused = False
        self._eof = False

    def feed(self, data: bytes) -> None:
        """Take bytes from the socket."""
        if self._account.closed:
            return
        if len(data) <= _SMALL_BYTES and not self.unparsed and not self._account.size:
            commands = self._requests.take(data)
            self.queue.extend(commands)
            self.queued_bytes += len(data)
            if self._blocked_since_s is not None:
                self._retry_later()
            self._on_commands()
            if self.queue or self.unparsed or not commands:
                self._update()
            return
        parsing = bool(self.unparsed)
        self.unparsed.extend(_pieces(data))
        if not parsing:
            slices.call(self._parse_piece)
        if self.unparsed:
            self._update()

    def feed_eof(self) -> None:
        """The client has closed its side."""
        self._eof = True
        if not self.unparsed:
            self.queue.append(EndOfInput())
            self._on_commands()

    def drained(self) -> None:
        """All commands have been executed."""
        self.queued_bytes = 0
        if self._paused or self._account.size or self._session.memory:
            self._update()

    def touch(self) -> None:
        """The client is active although it sends nothing, as a subscriber is."""
        self._account.touch()

    def close(self) -> None:
        """Drop everything, and ignore further input."""
        self.queue.clear()
        self.unparsed.clear()
        self._requests = Requests(lambda _: False)
        self._account.close()

    def on_connection_lost(self) -> None:
        """Close, and release the consumer."""
        self.close()
        self._on_commands = self._on_peer_closed = lambda: None
        if self._close_check is not None:
            self._close_check.cancel()

    def _parse_piece(self) -> None:
        if not self.unparsed:  # closed meanwhile
            return
        piece = self.unparsed.popleft()
        commands = self._requests.take(piece)
        slices.spend(min(piece.count(b"\n") // _LINES_PER_ITEM, limits.TURN_ITEMS_MAX), len(piece))
        if self._account.closed:
            return
        self.queue.extend(commands)
        self.queued_bytes += sum(map(memory_of, commands))
        if commands and type(commands[-1]) is ProtocolError:
            self.unparsed.clear()
        if blocked := self._blocked_since_s is not None:
            self._retry_later()
        if self._eof and not self.unparsed:
            self.queue.append(EndOfInput())
        self._on_commands()
        self._update()
        if self.unparsed and not blocked:
            slices.call(self._parse_piece)

    def _retry_later(self) -> None:
        self.unparsed.appendleft(b"")
        asyncio.get_running_loop().call_later(limits.BUFFER_POLL_S, slices.call, self._parse_piece)

    def _update(self) -> None:
        """Charge the memory budget, and pause or resume reading. Each call is a sign of progress."""
        size = self.queued_bytes + self._requests.waiting + self._session.memory + sum(map(len, self.unparsed))
        self._account.touch()
        self._account.set(size if size > _SMALL_BYTES else 0)
        if self._account.closed:
            return
        full = len(self.queue) > limits.REDIS_PIPELINE_COMMANDS_MAX or (
            bool(self.queue) and self.queued_bytes > limits.REDIS_PIPELINE_BYTES_MAX
        )
        pause = full or bool(self.unparsed)
        if pause != self._paused and not self._transport.is_closing():
            self._paused = pause
            if pause:
                self._transport.pause_reading()
                self._check_for_close_later()
            elif not self._eof:
                self._transport.resume_reading()

    def _check_for_close_later(self) -> None:
        if self._close_check is None:
            self._close_check = asyncio.get_running_loop().call_later(limits.REDIS_CLOSE_CHECK_S, self._check_for_close)

    def _check_for_close(self) -> None:
        self._close_check = None
        if not self._paused or self._transport.is_closing():
            return
        if tcp_state(self._transport).peer_has_closed():
            self._on_peer_closed()
        else:
            self._check_for_close_later()

    def _admit_argument(self, size: int) -> bool | Error:
        """A large argument waits for room in the memory budget, for a bounded time."""
        now_s, since_s = self._budget.clock(), self._blocked_since_s
        self._blocked_since_s = None
        if self._account.admits(size):
            return True
        if since_s is not None and now_s - since_s >= limits.BUFFER_WAIT_S_MAX:
            return error_reply(self._budget.refusal())
        self._blocked_since_s = now_s if since_s is None else since_s
        return False

    def _evict(self, reason: Overloaded) -> None:
        """The error answers the first of the dropped commands; one that is running gets its own reply before."""
        self.close()
        self._session.end_transaction()
        self.queue.append(ProtocolError(reason.detail, "OVERLOADED"))
        asyncio.get_running_loop().call_soon(self._on_commands)
