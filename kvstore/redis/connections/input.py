"""The commands of one connection between the socket and their execution.

Large input is parsed in slices, and only while the queue has room. The socket is read ahead as far as the memory budget
allows, because many clients send a whole pipeline before they read. If sending times out, they send all of it again.

Beyond the budget, reading pauses. That only slows a client that reads its replies. One that does not is stuck, so the
budget evicts it, and the rest of its pipeline is refused (`refused_pipeline`).
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.net.tcp import tcp_state
from kvstore.redis.command import Session
from kvstore.redis.connections.output import Output
from kvstore.redis.connections.refused_pipeline import RefusedPipeline
from kvstore.redis.wire.error_replies import error_reply, too_large
from kvstore.redis.wire.replies import Error
from kvstore.redis.wire.requests import Item, ProtocolError, Refused, Requests, memory_of
from kvstore.util import slices
from kvstore.util.memory_budget import MemoryBudget

# How often a connection that is not read is checked for its end.
REDIS_CLOSE_CHECK_S: Final = 1.0

# Input up to this size is parsed at once, and is not worth the bookkeeping of the memory budget.
_SMALL_BYTES: Final = 1 << 10
_PIECE_BYTES: Final = 64 << 10  # larger input is parsed in pieces of at most this size
_PIECE_OVERHEAD_BYTES: Final = 48
_LINES_PER_ITEM: Final = 4  # parsing so many lines is one item of work (`kvstore.util.slices`)
# The least cost of a piece. It bounds the pieces of one turn, which are parsed in nested calls.
_PARSE_ITEMS: Final = 32
# Reading ahead leaves this share of the budget to the large requests and replies that must be admitted meanwhile.
_HEADROOM_SHARE: Final = 0.125
# Libraries send a long pipeline in parts of at least this size, and the node may answer one before the next arrives.
_PIPELINE_PART_BYTES_MIN: Final = 4 << 10
_PIPELINE_GAP_S_MAX: Final = 0.1
_PIPELINE_TOO_LONG: Final = too_large(
    "not executed: the pipeline is too long for buffer_bytes_max; send it in parts"
).reply


class EndOfInput:
    """Marks the end of the commands in the queue. `reason`: why the node, and not the client, has ended the input."""

    def __init__(self, reason: Error | None = None) -> None:
        self.reason = reason


def _may_be_part_of_pipeline(piece: bytes, commands: list[Item]) -> bool:
    """Whether `piece` looks like a full send buffer. A transaction is usually sent by itself."""
    if len(piece) < _PIPELINE_PART_BYTES_MIN or len(commands) < 2:
        return False
    return commands[-1] not in ([b"EXEC"], [b"exec"])


def _pieces(data: bytes) -> Iterator[bytes]:
    """Cut `data` into pieces, if possible in front of a command, because whole commands are parsed fastest."""
    start = 0
    while len(data) - start > _PIECE_BYTES:
        line_end = data.rfind(b"\r\n*", start, start + _PIECE_BYTES)  # a command begins with `*`
        end = start + _PIECE_BYTES if line_end < 0 else line_end + 2
        yield data[start:end]
        start = end
    yield data[start:]


class Input:
    """Parses the bytes of one connection into `queue`. The consumer calls `drained` once it has executed all of it.

    `on_commands` is called when `queue` may have grown.
    `on_peer_closed` is called if the client closes while reading is paused, which the transport does not notice.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        output: Output,
        session: Session,
        budget: MemoryBudget,
        on_commands: Callable[[], None],
        on_peer_closed: Callable[[], None],
    ) -> None:
        self.queue: deque[Item | EndOfInput] = deque()
        self._unparsed: deque[bytes] = deque()
        self._unparsed_bytes = 0
        self._parse_scheduled = False  # `_parse_piece` is due or running
        self._refused: RefusedPipeline | None = None  # once set, further commands are only counted, to be refused

        self._transport = transport
        self._output = output
        self._session = session
        self._budget = budget
        self._on_commands = on_commands
        self._on_peer_closed = on_peer_closed

        self._close_check: asyncio.TimerHandle | None = None
        self._account = budget.account("requests", self._evict)  # while it is closed, input is discarded
        self._requests = Requests(self._admit_argument)  # the parser; `waiting` is the size of an incomplete command
        self.queued_bytes = 0
        """The size of the commands since the queue was last drained."""

        self._blocked_since_s: float | None = None  # since when a large argument waits for memory
        self._next_part_due_s = -math.inf  # until then, further input counts as part of the same pipeline
        self._output_paused_at_s = math.inf
        self._paused = False  # the socket is not being read
        self._eof = False  # the client has closed its side

    @property
    def is_empty(self) -> bool:
        """Whether all commands that were received have been taken."""
        return not (self.queue or self._unparsed or self._refused)

    def is_within_pipeline(self, now_s: float) -> bool:
        """Whether input that arrives now may have been sent without waiting for the replies so far."""
        return not self.is_empty or self._requests.waiting > 0 or now_s < self._next_part_due_s

    def feed(self, data: bytes) -> None:
        """Take bytes from the socket."""
        if self._account.closed:
            return

        # The usual case: a little input, and nothing ahead of it.
        if len(data) <= _SMALL_BYTES and not self._unparsed and not self._account.size and self._refused is None:
            commands = self._requests.take(data)
            self.queue.extend(commands)
            self.queued_bytes += len(data)
            if self._blocked_since_s is not None:
                self._retry_later()
            self._on_commands()
            if self.queue or self._unparsed or not commands:  # some of the input still takes memory
                self._update()
            return

        for piece in _pieces(data):
            self._unparsed.append(piece)
            self._unparsed_bytes += len(piece)
        self._schedule_parse()
        if self._unparsed:
            self._update()

    def feed_eof(self) -> None:
        """The client has closed its side."""
        self._eof = True
        if not self._unparsed and self._refused is None and not self._account.closed:
            self.queue.append(EndOfInput())
            self._on_commands()

    def drained(self) -> None:
        """All commands in the queue have been executed."""
        self.queued_bytes = 0
        if self._unparsed:
            self._schedule_parse()
        if self._refused is not None:
            self._queue_refusals(self._refused)
        if self._paused or self._account.size or self._session.memory:
            self._update()

    def on_output_paused(self) -> None:
        """The client does not read its replies, perhaps because it is still sending."""
        self._account.touch()  # its stall begins now: until here it has waited for this node
        self._output_paused_at_s = self._account.progress_at
        if self._paused:
            asyncio.get_running_loop().call_soon(self._pause_or_resume)  # it may evict, so not in the middle of a write

    def touch(self) -> None:
        """The client is active although it sends nothing, as a subscriber is."""
        self._account.touch()

    def close(self) -> None:
        """Drop everything, and discard further input."""
        self.queue.clear()
        if self._refused is not None:
            self._refused.close()
            self._refused = None
        self._discard_input()

    def _discard_input(self) -> None:
        self._drop_unparsed()
        self._requests = Requests(admit=lambda _size: False)  # a new parser frees the incomplete command
        self._account.close()
        if self._paused:
            # The socket probably holds unread input, so `may_be_sending` must be true.
            self._session.active_s = asyncio.get_running_loop().time()
            self._pause_or_resume()

    def may_be_sending(self) -> bool:
        """Whether the client has sent something so recently that more may be on its way."""
        silent_s = asyncio.get_running_loop().time() - self._session.active_s
        return silent_s < limits.REDIS_RESET_WAIT_S

    def on_connection_lost(self) -> None:
        """Close, and release the consumer."""
        self.close()
        self._on_commands = lambda: None
        self._on_peer_closed = lambda: None
        if self._close_check is not None:
            self._close_check.cancel()

    def _is_queue_full(self) -> bool:
        if len(self.queue) > limits.REDIS_PIPELINE_COMMANDS_MAX:
            return True
        return bool(self.queue) and self.queued_bytes > limits.REDIS_PIPELINE_BYTES_MAX

    def _schedule_parse(self) -> None:
        if self._unparsed and not self._parse_scheduled and not self._is_queue_full():
            self._parse_scheduled = True
            slices.call(self._parse_piece, _PARSE_ITEMS)

    def _parse_piece(self) -> None:
        if not self._unparsed:  # closed meanwhile
            return

        piece = self._unparsed.popleft()
        self._unparsed_bytes -= len(piece)
        commands = self._requests.take(piece)
        slices.spend(min(piece.count(b"\n") // _LINES_PER_ITEM, limits.TURN_ITEMS_MAX), len(piece))
        if self._account.closed:
            return

        self._enqueue(commands)
        if _may_be_part_of_pipeline(piece, commands):
            self._next_part_due_s = asyncio.get_running_loop().time() + _PIPELINE_GAP_S_MAX
        is_blocked = self._blocked_since_s is not None
        if is_blocked:
            self._retry_later()
        if self._eof and not self._unparsed and self._refused is None:
            self.queue.append(EndOfInput())

        self._on_commands()
        self._update()
        if not is_blocked:  # otherwise `_retry_later` has scheduled the next call
            self._parse_scheduled = False
            self._schedule_parse()

    def _enqueue(self, commands: list[Item]) -> None:
        is_malformed = bool(commands) and type(commands[-1]) is ProtocolError
        if self._refused is None:
            self.queue.extend(commands)
            self.queued_bytes += sum(map(memory_of, commands))
        else:
            self._refused.add(len(commands))
        if is_malformed:  # nothing after the error can be parsed, and the parser must not be used again
            self._drop_unparsed()
            self._requests = Requests(self._admit_argument)

    def _queue_refusals(self, refused: RefusedPipeline) -> None:
        """Queue the next errors of a refused pipeline, and after the last one the end."""
        if errors := refused.take_errors():
            self.queue.extend(errors)
        elif refused.has_ended:
            self.queue.append(EndOfInput())
        else:
            return
        asyncio.get_running_loop().call_soon(slices.call, self._on_commands, len(errors))

    def _drop_unparsed(self) -> None:
        self._unparsed.clear()
        self._unparsed_bytes = 0

    def _retry_later(self) -> None:
        """Parse an empty piece soon, so that the parser asks again for the memory of its large argument."""
        self._unparsed.appendleft(b"")
        self._parse_scheduled = True
        asyncio.get_running_loop().call_later(limits.BUFFER_POLL_S, slices.call, self._parse_piece)

    def _update(self) -> None:
        """Charge the memory budget, and pause or resume reading. Each call is a sign of progress."""
        size = self.queued_bytes + self._requests.waiting + self._session.memory
        self._account.touch()
        if self._unparsed:
            size += self._unparsed_bytes + _PIECE_OVERHEAD_BYTES * len(self._unparsed)
            self._output.touch()
        self._account.is_idle = size == self._session.subscribed_memory  # it holds nothing but subscriptions
        self._account.set(size if size > _SMALL_BYTES else 0)
        self._pause_or_resume()

    def _may_read_ahead(self) -> bool:
        headroom = int(self._budget.bytes_max * _HEADROOM_SHARE)
        if self._output.paused:
            # Unless this node reads, neither side can continue. So use `admits`, which makes room by evicting stalled
            # clients, possibly this one.
            return self._budget.admits(headroom)
        return self._budget.can_spare(headroom)

    def _pause_or_resume(self) -> None:
        # Pause if there is a backlog of input, and no memory to let it grow.
        should_pause = (bool(self._unparsed) or self._is_queue_full()) and not self._may_read_ahead()
        if should_pause != self._paused and not self._transport.is_closing():
            self._paused = should_pause
            if should_pause:
                self._transport.pause_reading()
                self._check_for_close_later()
            elif not self._eof:
                self._transport.resume_reading()

    def _check_for_close_later(self) -> None:
        if self._close_check is None:
            self._close_check = asyncio.get_running_loop().call_later(REDIS_CLOSE_CHECK_S, self._check_for_close)

    def _check_for_close(self) -> None:
        self._close_check = None
        if not self._paused or self._transport.is_closing():
            return
        if tcp_state(self._transport).peer_has_closed():
            self._on_peer_closed()
        else:
            self._check_for_close_later()
            self._pause_or_resume()  # the budget may have room by now, or evict this client as stalled

    def _admit_argument(self, size: int) -> bool | Error:
        """True if the memory budget has room for a large argument, False to wait, or an error after too long a wait."""
        now_s = self._budget.clock()
        blocked_since_s = self._blocked_since_s
        self._blocked_since_s = None  # set again below if the wait goes on
        if self._refused is not None:
            return self._refused.error
        if self._account.admits(size):
            return True

        if blocked_since_s is not None and now_s - blocked_since_s >= limits.BUFFER_WAIT_S_MAX:
            return error_reply(self._budget.refusal())
        self._blocked_since_s = now_s if blocked_since_s is None else blocked_since_s
        return False

    def _evict(self, reason: Overloaded) -> None:
        """Drop the commands that have not begun. One that is running gets its own reply before their errors."""
        if self.is_empty and not self._requests.waiting and not self._session.memory:
            # The client only waits for a large command, such as a throttled PUBLISH. Closing would free nothing.
            self._reopen_account()
            return

        self._session.end_transaction()
        if self._refused is None and not self.is_empty:
            # Without a deadlock, the pipeline may fit once other clients need less memory.
            error = _PIPELINE_TOO_LONG if self._is_deadlocked() else error_reply(reason)
            self._refuse_pipeline(error)
        else:  # no command is waiting, or there is not even the memory to count them
            awaits_reply = not self.is_empty or self._requests.waiting > 0
            self.close()
            if awaits_reply:
                self.queue.append(Refused(error_reply(reason)))
            self.queue.append(EndOfInput(error_reply(reason)))
        asyncio.get_running_loop().call_soon(self._on_commands)

    def _is_deadlocked(self) -> bool:
        """Whether each side waits for the other to read. The output also pauses briefly for a client that reads."""
        if not (self._paused and self._output.paused and self._unparsed):
            return False
        return self._budget.clock() - self._output_paused_at_s >= limits.BUFFER_STALLED_S

    def _reopen_account(self) -> None:
        self.queued_bytes = 0
        self._account = self._budget.account("requests", self._evict)

    def _refuse_pipeline(self, error: Error) -> None:
        self._refused = RefusedPipeline(error, self._has_uncounted_input, self._on_refused_pipeline_end)
        self._refused.add(sum(type(item) is not EndOfInput for item in self.queue))
        self.queue.clear()
        self._reopen_account()  # the rest of the pipeline takes memory until its commands are counted
        self._output.touch()

        loop = asyncio.get_running_loop()
        loop.call_soon(self._schedule_parse)
        loop.call_soon(self._update)

    def _has_uncounted_input(self) -> bool:
        is_within_command = self._requests.waiting > 0 and not self._eof
        return bool(self._unparsed) or is_within_command

    def _on_refused_pipeline_end(self) -> None:
        self._discard_input()
        self._on_commands()
