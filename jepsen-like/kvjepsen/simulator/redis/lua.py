"""Lua scripts in the simulator's own process, in the real sandbox.

The sandbox blocks while it waits for the reply to a command, and a simulation has no threads. So at each reply the
script runs again from its start, with the replies so far, until it needs one that it does not have. Scripts must
therefore not use `math.random`.
"""

import asyncio
from collections import deque
from contextlib import suppress
from functools import cache
from typing import Any, Final

import msgspec

from kvstore import limits
from kvstore.redis.lua import child

_PIPE_DELAY_S: Final = 0.0003
_LENGTH_BYTES: Final = 4


class _ReplayingSandbox(child.Sandbox):
    def replay(self, received: list[bytes]) -> list[list[Any]]:
        """The messages that the child sends until it has consumed `received`, and needs more or has finished."""
        self._input = deque(received)
        self._output: list[list[Any]] = []
        self._starved = False
        with suppress(EOFError):
            self.serve(0)
        return self._output

    def send(self, kind: int, body: Any) -> None:
        if not self._starved:
            self._output.append([kind, self._sent, body])
        self._sent = []
        self._sent_words = 0
        self._sent_bytes = 0

    def _receive(self) -> Any:
        if not self._input:
            self._starved = True
            raise EOFError  # it ends the script, and then `serve`
        return msgspec.msgpack.decode(self._input.popleft())


@cache
def _sandbox() -> _ReplayingSandbox:
    return _ReplayingSandbox(limits.LUA_MEMORY_BYTES_MAX)


class SimLuaProcess:
    """The part of `asyncio.subprocess.Process` that `kvstore.redis.lua.Interpreter` uses. It is its own `stdin`."""

    returncode: int | None = None

    def __init__(self) -> None:
        self.stdin = self
        self.stdout = asyncio.StreamReader()
        self._received: list[bytes] = []
        self._sent_count = 0
        self._send([[child.RETURN, [], None]])

    def write(self, data: bytes) -> None:
        """Take one message of the node."""
        self._received.append(data[_LENGTH_BYTES:])
        messages = _sandbox().replay(self._received)
        self._send(messages[self._sent_count :])
        self._sent_count = len(messages)
        if messages[-1][0] == child.RETURN:
            self._received = []
            self._sent_count = 0

    def _send(self, messages: list[list[Any]]) -> None:
        packed = map(msgspec.msgpack.encode, messages)
        data = b"".join(len(message).to_bytes(_LENGTH_BYTES, "big") + message for message in packed)
        asyncio.get_running_loop().call_later(_PIPE_DELAY_S, self._deliver, data)

    def _deliver(self, data: bytes) -> None:
        if self.returncode is None:
            self.stdout.feed_data(data)

    def is_closing(self) -> bool:
        """Whether the process was killed."""
        return self.returncode is not None

    def kill(self) -> None:
        """End the process."""
        self.returncode = -9
        self.stdout.feed_eof()

    async def communicate(self) -> None:
        """Return at once: the process has ended."""


async def start_process(*_command: str, **_options: object) -> SimLuaProcess:
    """Stands in for `asyncio.create_subprocess_exec`."""
    return SimLuaProcess()
