"""The node's end of the process that runs Lua (`child`). Nothing that the process sends is trusted."""

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cache, partial
from hashlib import sha1
from importlib.util import find_spec
from itertools import chain
from subprocess import DEVNULL, PIPE
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

import msgspec

from kvstore import limits
from kvstore.redis.deadline import Deadline, QueueTimeout
from kvstore.redis.lua import child
from kvstore.redis.wire.replies import (
    NIL_ARRAY,
    NO_REPLY,
    RESP2,
    Error,
    Members,
    Pairs,
    Reply,
    Simple,
    double,
    error,
    one_line,
)
from kvstore.util import slices

_Call = tuple[int, list[bytes]]  # (the script's line or its protocol, the words of a command); see `child`
_Message = tuple[int, list[_Call], Any]  # (kind, the commands that need no reply, body)
_decode: Final[Callable[[bytes], _Message]] = msgspec.msgpack.Decoder(_Message).decode
# The process has ended, has used up its time, or has sent nonsense.
_BROKEN: Final = (EOFError, OSError, ValueError, TypeError, RecursionError, msgspec.MsgspecError)

Lookup = tuple[Mapping[bytes, Reply], Reply]
"""The replies of a command on a key by its last argument, and the reply for any other."""


class Commands(Protocol):
    """The commands of one run of a script."""

    async def execute(self, words: list[bytes]) -> Reply:
        """The reply of a command. An exception aborts the script, and is raised again by `Interpreter.run`."""

    def lookup(self, words: list[bytes]) -> Lookup | None:
        """After `execute`: replies that save the script further calls of this kind, if that is worth their size."""


class ScriptAborted(Exception):
    """A script was stopped before its end. None of its changes may be written."""

    def __init__(self, *, killed: bool = False) -> None:
        super().__init__()
        bounds = f"it may use {limits.LUA_CPU_S_MAX:g} s of processor time and {limits.LUA_MEMORY_BYTES_MAX >> 20} MiB"
        why = "the process that runs Lua was killed" if killed else bounds
        self.reply = error("ERR", f"the script was stopped: {why}; nothing of it was applied")


@cache
def is_installed() -> bool:
    """Whether the extra `lua` is installed."""
    return find_spec("lupa") is not None


class Interpreter:
    """Runs one script at a time. The process is started at the first script, and again after one was stopped."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._script_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._process: Process | None = None

    async def run(
        self, script: bytes, keys: Sequence[bytes], arguments: Sequence[bytes], commands: Commands, deadline: Deadline
    ) -> Reply:
        """The reply of a script. Raises QueueTimeout, ScriptAborted, and what `commands` raises."""
        run = _Run(script, commands)
        try:
            reply = await self._exchange([script, keys, arguments], run.serve, deadline)
        except ScriptAborted:
            if run.exception is None:  # otherwise that exception came first, and is raised below
                raise
        if run.exception is not None:
            raise run.exception
        return run.error or reply

    async def compile(self, script: bytes, deadline: Deadline) -> Reply:
        """An Error if `script` is not valid Lua. Raises QueueTimeout, ScriptAborted."""

        async def result(process: Process) -> Reply:
            _, _, body = await _receive(process)
            return _from_lua(body)

        return await self._exchange([script, None, ()], result, deadline)  # without keys, it is only compiled

    @asynccontextmanager
    async def _turn(self, script: bytes, deadline: Deadline) -> AsyncIterator[None]:
        """Hold the process. Only one call of each script queues for it, so a flood of one starves no other."""
        async with AsyncExitStack() as held:
            try:
                async with asyncio.timeout_at(deadline.at):
                    script_lock = self._script_locks.setdefault(script, asyncio.Lock())
                    await held.enter_async_context(script_lock)
                    await held.enter_async_context(self._lock)
            except TimeoutError:
                raise QueueTimeout from None
            deadline.begin()
            yield

    async def _exchange(
        self, request: list[Any], serve: Callable[[Process], Awaitable[Reply]], deadline: Deadline
    ) -> Reply:
        """Send `request` to the process, and let `serve` handle its messages until the script has ended."""
        script, _, _ = request
        async with self._turn(script, deadline):
            started = False
            try:
                process = await self._started()
                started = True
                async with asyncio.timeout(limits.LUA_SCRIPT_S_MAX):
                    _send(process, request)
                    return await serve(process)
            except BaseException as failure:
                await self._end()  # the process may be in the middle of a script, so it cannot be reused
                if started and isinstance(failure, _BROKEN):
                    # `_end` kills the process too. Only a closed pipe shows that something else was first.
                    killed = isinstance(failure, EOFError) and process.returncode == -signal.SIGKILL
                    raise ScriptAborted(killed=killed) from failure
                raise

    async def close(self) -> None:
        """End the process, if it runs. A running script is stopped."""
        if self._lock.locked():
            self._kill()
        async with self._lock:
            await self._end()

    def _kill(self) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def _end(self) -> None:
        self._kill()
        process = self._process
        self._process = None
        if process is not None:
            await process.communicate()

    async def _started(self) -> Process:
        """The process, which is started first unless it is running."""
        if self._process is None or self._process.returncode is not None:
            bounds = (str(limits.LUA_MEMORY_BYTES_MAX), str(limits.LUA_CPU_S_MAX))
            import_path = [folder for folder in sys.path if folder]
            command = [sys.executable, "-I", "-S", child.__file__, *bounds, *import_path]  # isolated, without `site`
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=PIPE,
                stdout=PIPE,
                stderr=DEVNULL,
                env={},
                cwd="/",
                start_new_session=True,
            )

            try:
                await asyncio.wait_for(_receive(self._process), limits.LUA_START_S_MAX)
            except (EOFError, TimeoutError) as failure:
                if isinstance(failure, EOFError) and await self._process.wait() == -signal.SIGTERM:
                    return await self._started()  # the signal arrived before the process could ignore it
                raise RuntimeError("the process that runs Lua did not start") from failure
        return self._process


class _Run:
    """Serves the commands of one script. After an `exception`, or an `error` of a command that the script did not wait
    for, no further command is executed, and the script is aborted at its next call.
    """

    def __init__(self, script: bytes, commands: Commands) -> None:
        self._script = script
        self._commands = commands
        self.error: Error | None = None
        self.exception: Exception | None = None

    async def serve(self, process: Process) -> Reply:
        while True:
            kind, sent, body = await _receive(process)
            for line, words in sent:
                reply = await self._execute(words)
                if type(reply) is Error:
                    digest = sha1(self._script, usedforsecurity=False).hexdigest().encode()
                    self.error = Error(b"%b script: %b, on @user_script:%d." % (reply, digest, line))

            if kind == child.RETURN:
                return await _convert(_from_lua, body)
            if kind == child.CALL:
                protocol, words = msgspec.convert(body, _Call, builtin_types=(bytes,))
                _send(process, await self._answer(protocol, words))
            else:
                await asyncio.sleep(0)  # the next message may be buffered already

    async def _execute(self, words: list[bytes]) -> Reply:
        """The reply of a command; NO_REPLY if the script has failed, now or before."""
        if self.error is None and self.exception is None:
            try:
                return await self._commands.execute(words)
            except Exception as exception:
                self.exception = exception
        return NO_REPLY

    async def _answer(self, protocol: int, words: list[bytes]) -> Any:
        """The answer to a CALL: the reply and a lookup, or None to abort the script."""
        reply = await self._execute(words)
        if reply is NO_REPLY:
            return None
        lookup = None
        if protocol == RESP2 and type(reply) is not Error:
            lookup = self._commands.lookup(words)
        if protocol == RESP2 and isinstance(reply, dict | Pairs):
            reply = _flat(reply)  # `_to_lua` would do that too, but only a list is converted in slices
        lua_reply = await _convert(partial(_to_lua, protocol=protocol), reply)
        return lua_reply, lookup


def _send(process: Process, message: Any) -> None:
    assert process.stdin is not None
    if process.stdin.is_closing():  # uvloop would raise RuntimeError
        raise EOFError
    packed = msgspec.msgpack.encode(message)
    process.stdin.write(len(packed).to_bytes(4, "big") + packed)


async def _receive(process: Process) -> _Message:
    assert process.stdout is not None
    size = int.from_bytes(await process.stdout.readexactly(4), "big")
    if size > limits.REDIS_REPLY_BYTES_MAX:
        raise ValueError("a message of the script is too large")
    return _decode(await process.stdout.readexactly(size))


async def _convert(function: Callable[[Any], Any], value: Any) -> Any:
    """`function(value)`, where `function` converts a list element by element. Long lists are converted in slices."""
    if type(value) is not list:
        return function(value)
    if len(value) <= limits.SLICE_SMALL_ITEMS_MAX:
        return await _convert_elements(function, value)
    converted = []
    async for part in slices.split(value):
        converted += await _convert_elements(function, part)
    return converted


async def _convert_elements(function: Callable[[Any], Any], elements: Iterable[Any]) -> list[Any]:
    # Only a nested list needs a coroutine.
    return [await _convert(function, element) if type(element) is list else function(element) for element in elements]


def _flat(pairs: dict[Reply, Reply] | Pairs) -> list[Reply]:
    return list(chain.from_iterable(pairs.items() if isinstance(pairs, dict) else pairs))


def _to_lua(reply: Reply, protocol: int) -> Any:
    """Scripts see replies as RESP2 has them, unless they call redis.setresp(3)."""
    if type(reply) in (bytes, int):
        return reply
    if isinstance(reply, Simple | Error):
        return {"ok" if isinstance(reply, Simple) else "err": bytes(reply)}

    if protocol == RESP2:
        if isinstance(reply, dict | Pairs):
            reply = _flat(reply)
    elif isinstance(reply, dict):
        return {"map": _to_lua(list(reply.items()), protocol)}
    elif isinstance(reply, Members):
        return {"set": list(reply)}
    elif isinstance(reply, float):
        return {"double": reply}

    if isinstance(reply, list | tuple):
        return [element if type(element) is bytes else _to_lua(element, protocol) for element in reply]
    if isinstance(reply, str):
        return reply.encode()
    if isinstance(reply, float):
        return double(reply)
    return None if reply is NIL_ARRAY else reply


def _from_lua(value: Any) -> Reply:
    match value:
        case None | bytes():
            return value
        case int():
            return int(value)  # a bool matches too
        case list():
            return [*map(_from_lua, value)]
        case {"ok": bytes(text)}:
            return Simple(one_line(text))
        case {"err": bytes(text)}:
            return Error(one_line(text))
        case {"double": float(number)}:
            return number
        case {"map": list(pairs)}:
            return {_from_lua(key): _from_lua(element) for key, element in pairs}
        case {"set": list(members)}:
            return Members(map(_from_lua, members))
    raise ValueError("a script's reply is malformed")
