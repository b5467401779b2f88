"""The register and counter workloads over the Redis protocol, with real commands and one connection per client.

kvstore.redis.client never retries, so the history shows what a user would see: an error is recorded with its outcome,
and an unanswered request as unknown. The level is set on the connection, as users set it: READONLY for a read at ONE,
KV.LEVEL for ALL. That command, the request, and the command that resets the level go in one packet.
"""

import json
from collections.abc import Sequence
from typing import Any, Final

from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, ReadResult, Worker
from kvstore import limits
from kvstore.client import LevelName
from kvstore.errors import CannotConnect, KvError, LocalError, NotFound, PreconditionFailed
from kvstore.redis.client import Answer, Command, RedisClient

# Most requests time out before the server does; this share waits for the server's own timeout reply.
_LONG_TIMEOUT_SHARE: Final = 0.2
_LONG_TIMEOUT_S: Final = limits.REDIS_COMMAND_S_MAX + 1

# For each level: the commands that set it before a request, and those that reset it afterwards.
_LEVEL_COMMANDS: Final[dict[str, tuple[tuple[Command, ...], tuple[Command, ...]]]] = {
    "one": (((b"READONLY",),), ((b"READWRITE",),)),
    "quorum": ((), ()),
    "all": (((b"KV.LEVEL", b"all"),), ((b"KV.LEVEL", b"quorum"),)),
}


class NothingWritten(CannotConnect):
    """The connection was lost or timed out before any write command was sent."""


class RedisRegister:
    """A register client for the Redis protocol, which reports no revisions.

    It uses GET, SET and DEL. Its compare-and-set uses SET NX, or WATCH and EXEC.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    async def read(self, key: str, level: LevelName, timeout_s: float) -> ReadResult | None:
        """Read the key. Return None if the read failed."""
        worker = self._worker
        value = await worker.query(
            key,
            lambda: _send_command(worker, (b"GET", key.encode()), level=level, timeout_s=timeout_s),
            _decode,
            level=level,
        )
        return ReadResult(_decode(value)) if worker.succeeded else None

    async def write(self, key: str, value: int, level: LevelName) -> None:
        worker = self._worker
        command = (b"SET", key.encode(), _encode(value))
        await worker.mutate("write", key, value, lambda: _send_command(worker, command, level=level), level=level)

    async def delete(self, key: str, level: LevelName) -> None:
        worker = self._worker

        async def send() -> None:
            if not await _send_command(worker, (b"DEL", key.encode()), level=level):
                raise NotFound("there was nothing to delete")

        await worker.mutate("delete", key, None, send, level=level)

    async def cas(self, key: str, seen: ReadResult, new: int, level: LevelName) -> None:
        worker = self._worker
        raw_key = key.encode()
        old = seen.value
        if old is None and worker.rng.random() < 0.5:
            await worker.mutate("cas", key, [None, new], lambda: self._put_if_absent(raw_key, new, level), level=level)
        else:
            await worker.mutate(
                "cas", key, [old, new], lambda: self._watch_and_set(raw_key, old, new, level), level=level
            )

    async def _put_if_absent(self, raw_key: bytes, new: int, level: LevelName) -> None:
        if await _send_command(self._worker, (b"SET", raw_key, _encode(new), b"NX"), level=level) is None:
            raise PreconditionFailed("it is there")

    async def _watch_and_set(self, raw_key: bytes, old: int | None, new: int, level: LevelName) -> None:
        worker = self._worker
        try:
            *_, current = await _send_commands(
                worker, ((b"WATCH", raw_key), (b"GET", raw_key)), level="quorum", timeout_s=READ_S_MAX
            )
        except (KvError, LocalError) as error:
            _redis(worker).close()  # a leftover WATCH must not affect a later transaction on another key
            raise NothingWritten(str(error)) from error

        if _decode(current) != old:
            await _redis(worker).request((b"UNWATCH",), timeout_s=READ_S_MAX)
            raise PreconditionFailed("another value is there")

        *_, exec_reply = await _send_commands(
            worker, ((b"MULTI",), (b"SET", raw_key, _encode(new)), (b"EXEC",)), level=level
        )
        if exec_reply is None:
            raise PreconditionFailed("it has changed since it was watched")


async def increment(worker: Worker, key: str, amount: int, *, guarded: bool = False) -> None:
    """Send INCR, or INCRBY if `amount` is not 1, and record the new value from the reply.

    If `guarded`, send INCRBYFLOAT, for which the node reads the value and writes the sum under a guard.
    """
    raw_key = key.encode()
    name = b"INCRBYFLOAT" if guarded else b"INCRBY"
    command = (b"INCR", raw_key) if amount == 1 and not guarded else (name, raw_key, b"%d" % amount)
    await worker.mutate(
        "increment", key, amount, lambda: _send_command(worker, command), lambda new_value: {"stands": int(new_value)}
    )


async def read_counter(worker: Worker, key: str, level: LevelName, timeout_s: float = READ_S_MAX) -> None:
    """Read a counter with GET."""
    await worker.query(
        key,
        lambda: _send_command(worker, (b"GET", key.encode()), level=level, timeout_s=timeout_s),
        lambda reply: 0 if reply is None else int(reply),
        level=level,
    )


async def _send_command(
    worker: Worker, command: Command, *, level: LevelName = "quorum", timeout_s: float | None = None
) -> Answer:
    (response,) = await _send_commands(worker, (command,), level=level, timeout_s=timeout_s)
    return response


async def _send_commands(
    worker: Worker, commands: Sequence[Command], *, level: LevelName, timeout_s: float | None = None
) -> list[Answer]:
    """Send the commands at `level` and return their replies.

    Raises the first error, a KvError or LocalError. `timeout_s` defaults to the timeout for writes.
    """
    if timeout_s is None:
        timeout_s = _LONG_TIMEOUT_S if worker.rng.random() < _LONG_TIMEOUT_SHARE else WRITE_S_MAX

    before, after = _LEVEL_COMMANDS[level]
    replies = await _redis(worker).request(*before, *commands, *after, timeout_s=timeout_s)
    for response in replies[: len(before) + len(commands)]:
        if isinstance(response, (KvError, LocalError)):
            raise response
    return replies[len(before) : len(before) + len(commands)]


def _redis(worker: Worker) -> RedisClient:
    assert worker.redis is not None
    return worker.redis


def _encode(value: int) -> bytes:
    return json.dumps(value).encode()


def _decode(reply: bytes | None) -> Any:
    return None if reply is None else json.loads(reply)
