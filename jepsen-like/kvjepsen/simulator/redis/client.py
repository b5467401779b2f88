"""A simulated client's connection to a Redis server. Nothing is retried."""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, cast

import hiredis

from kvjepsen.simulator.checks.history import Violation
from kvstore.errors import Outcome
from kvstore.redis.wire.error_replies import LEVEL_NOT_MET, UNKNOWN_OUTCOME
from kvstore.testing.sockets import SimSocket

Word = bytes | str | int | float
Command = tuple[Word, ...]
Reply = Any
"""A reply as hiredis parses it, or a Failure."""

TIMEOUT_S: Final = 2.0
_TRACED_BYTES_MAX: Final = 300
_OUTCOMES: Final[dict[str, Outcome]] = {UNKNOWN_OUTCOME: "unknown", LEVEL_NOT_MET: "committed"}
_TRANSIENT: Final = frozenset((
    "LOST", "UNSENT", "NOLEADER", "NOQUORUM", "DISCARDED", "TIMEOUT", UNKNOWN_OUTCOME, "OVERLOADED", "CONTENDED",
    "STORAGEFULL", "UPGRADEINCOMPLETE", "READONLY",
))  # fmt: skip


@dataclass(frozen=True, slots=True)
class Failure:
    """An error reply, or the lack of a reply. `code` is the error's first word after any LOADING."""

    code: str
    text: str
    outcome: Outcome

    @property
    def transient(self) -> bool:
        """Whether a fault or a full server explains it."""
        return self.code in _TRANSIENT


LOST: Final = Failure("LOST", "the connection ended, or the reply did not arrive in time", "unknown")
UNSENT: Final = Failure("UNSENT", "the connection was not open", "not_applied")


def _failure(text: str) -> Failure:
    code = text.removeprefix("LOADING ").partition(" ")[0]
    return Failure(code, text, _OUTCOMES.get(code, "not_applied"))


def outcome_of(reply: Reply) -> Outcome:
    """What became of the write that got `reply`."""
    return reply.outcome if isinstance(reply, Failure) else "committed"


def encode(*commands: Command) -> bytes:
    """The bytes of a pipeline."""
    return b"".join([hiredis.pack_command(command) for command in commands])  # type: ignore[arg-type]


class Connection(asyncio.Protocol):
    """A connection to the host `node`, for one task at a time. It is not `open` if it was refused or has ended."""

    socket: SimSocket

    def __init__(self, name: str, node: str, note: Callable[[str], None]) -> None:
        self.name = name
        self.node = node
        self.open = False
        self.replies_total = 0
        self.unread: deque[Reply] = deque()
        """The replies that this client's machine has received, and that `read` has not returned yet."""
        self.expected_errors: Collection[str] | None = None
        """If set, any other error that is not transient is a Violation."""
        self._note = note
        self._reader = hiredis.Reader(replyError=_failure)  # type: ignore[arg-type]
        self._wakeup: asyncio.Future[None] | None = None

    @property
    def reaches_server(self) -> bool:
        """Whether it is open at both ends. A client finds that out with PING, which a node without power ignores."""
        return self.open and not self.socket.other.vanished

    async def request(self, *commands: Command, timeout_s: float = TIMEOUT_S) -> list[Reply]:
        """Send a pipeline and return its replies. If they take longer than `timeout_s`, the connection is closed."""
        if not self.open:
            return [UNSENT] * len(commands)
        self.send(*commands)
        await self._wait_for_replies(len(commands), timeout_s)
        if len(self.unread) < len(commands):
            self.close()
        return [self.unread.popleft() if self.unread else LOST for _ in commands]

    async def call(self, *words: Word, timeout_s: float = TIMEOUT_S) -> Reply:
        """The reply to one command."""
        return (await self.request(words, timeout_s=timeout_s))[0]

    def send(self, *commands: Command) -> None:
        """Send a pipeline, without waiting for its replies."""
        self.write(encode(*commands))

    def write(self, data: bytes) -> None:
        """Send any bytes."""
        if self.open:
            self._trace(">", data)
            self.socket.write(data)

    async def read(self, timeout_s: float = TIMEOUT_S) -> Reply:
        """The next reply or message; LOST if there is none within `timeout_s`. The connection stays as it is."""
        await self._wait_for_replies(1, timeout_s)
        return self.unread.popleft() if self.unread else LOST

    def close(self) -> None:
        """Close the socket, as a process that exits does."""
        self._end("closes", SimSocket.abort)

    def reset(self) -> None:
        """Close the socket with a reset."""
        self._end("resets", SimSocket.reset)

    def vanish(self) -> None:
        """The client's machine disappears without sending a packet."""
        self._end("vanishes", SimSocket.vanish)

    def _end(self, verb: str, end: Callable[[SimSocket], None]) -> None:
        if self.open:
            self.open = False
            self._note(f"{self.name} {verb}")
            end(self.socket)

    async def _wait_for_replies(self, count: int, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.open and len(self.unread) < count:
                    self._wakeup = asyncio.get_running_loop().create_future()
                    await self._wakeup

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def _trace(self, arrow: str, data: bytes) -> None:
        self._note(f"{self.name} {arrow} {self.node} {len(data)} bytes {data[:_TRACED_BYTES_MAX]!r}")

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.socket = cast(SimSocket, transport)
        self.open = True

    def data_received(self, data: bytes) -> None:
        self._trace("<", data)
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            if isinstance(reply, Failure):
                self._check_error(reply)
            self.replies_total += 1
            self.unread.append(reply)
        self._wake()

    def _check_error(self, error: Failure) -> None:
        if self.expected_errors is not None and not error.transient and error.code not in self.expected_errors:
            raise Violation(f"an unexpected error for {self.name} at {self.node}: {error.text}")

    def connection_lost(self, exc: Exception | None) -> None:
        if self.open:
            self.open = False
            self._note(f"{self.name} is disconnected by {self.node}")
        self._wake()
