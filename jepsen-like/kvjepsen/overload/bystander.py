"""A client that has nothing to do with the load, and opens a new connection for each of its small requests.

Under load, each request must be answered or clearly refused in time. Soon after the load, all must be served as before.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import ExitStack, asynccontextmanager
from typing import Any, Final, NamedTuple

from kvjepsen.overload.http import open_api
from kvjepsen.overload.operation import Target, WrongReply, expect_equal, is_refusal, read_metric, run_concurrently
from kvjepsen.overload.redis import Subscriber, connect, pipeline
from kvstore import limits
from kvstore.errors import KvError, LocalError

RECOVERY_S_MAX: Final = 5.0

_KEY: Final = "overload-bystander"
_PAUSE_S: Final = 0.25
# "As before" allows for the noise of a shared machine.
_RECOVERED_FACTOR: Final = 3
_RECOVERED_EXTRA_S: Final = 0.25
_RECOVERED_BUFFER_BYTES_MAX: Final = 16 * limits.BUFFER_SMALL_BYTES
_FAILURES: Final = (WrongReply, KvError, LocalError, OSError)


async def _probe(target: Target) -> None:
    async with open_api(target) as api:
        await api.get_without_timeout("/livez")


async def _put(target: Target) -> None:
    async with open_api(target) as api:
        await api.read("PUT", f"/v1/kv/{_KEY}", 1)


async def _get(target: Target) -> None:
    async with open_api(target) as api:
        await api.read("GET", f"/v1/kv/{_KEY}")


async def _script(target: Target) -> None:
    with connect(target) as client:
        replies = await pipeline(client, [(b"EVAL", b"return redis.call('EXISTS', KEYS[1])", b"1", b"absent")])
    expect_equal("the script's reply", replies, [0])


async def _message(target: Target) -> None:
    channel = f"{_KEY}-{secrets.token_hex(4)}".encode()
    with connect(target) as publisher, ExitStack() as stack:

        async def subscribe() -> Subscriber:
            subscriber = await Subscriber.open(target, stack)
            await subscriber.send((b"SUBSCRIBE", channel), replies=1)
            return subscriber

        connecting: list[Coroutine[Any, Any, Any]] = [subscribe(), pipeline(publisher, [(b"PING",)])]
        subscriber, _ = await run_concurrently(connecting)
        await pipeline(publisher, [(b"PUBLISH", channel, b"message")])
        await subscriber.read(1)


class _Outcome(NamedTuple):
    took_s: float
    request: str
    error: Exception | None

    def __str__(self) -> str:
        ending = "" if self.error is None else f" and ended with {self.error!r}"
        return f"the bystander's {self.request} took {self.took_s:.1f} s{ending}"


class Bystander:
    """The bystander of one heavy operation, whose requests may take `wait_s_max`. `problems` lists what went wrong."""

    def __init__(self, target: Target, wait_s_max: float) -> None:
        self.problems: list[str] = []
        self.longest_s = 0.0
        self._target = target
        self._wait_s_max = wait_s_max
        self._requests: dict[str, Callable[[Target], Awaitable[None]]] = {"probe": _probe, "put": _put, "get": _get}
        if target.redis is not None:
            self._requests |= {"script": _script, "message": _message}

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Sends requests before, during and after the load, which is the body of the context."""
        before_s = {request: (await self._send(request)).took_s for request in self._requests}
        ended = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for request in self._requests:
                group.create_task(self._repeat(request, ended))
            yield
            ended.set()
            await self._check_recovery(before_s)

    async def _send(self, request: str) -> _Outcome:
        now = asyncio.get_running_loop().time
        began = now()
        try:
            async with asyncio.timeout(self._wait_s_max + RECOVERY_S_MAX):
                await self._requests[request](self._target)
        except _FAILURES as error:
            return _Outcome(now() - began, request, error)
        return _Outcome(now() - began, request, None)

    async def _repeat(self, request: str, ended: asyncio.Event) -> None:
        while not ended.is_set():
            outcome = await self._send(request)
            self.longest_s = max(self.longest_s, outcome.took_s)
            if outcome.took_s > self._wait_s_max or (outcome.error is not None and not is_refusal(outcome.error)):
                self.problems.append(str(outcome))
                return
            await asyncio.sleep(_PAUSE_S)

    async def _check_recovery(self, before_s: dict[str, float]) -> None:
        now = asyncio.get_running_loop().time
        until = now() + RECOVERY_S_MAX
        while True:
            is_last_try = now() >= until
            if (problem := await self._aftereffect(before_s)) is None:
                return
            if is_last_try:
                self.problems.append(f"{RECOVERY_S_MAX:g} s after the load, {problem}")
                return
            await asyncio.sleep(_PAUSE_S)

    async def _aftereffect(self, before_s: dict[str, float]) -> str | None:
        """How the node still differs from before the load; None if it does not."""
        for request, took_s in before_s.items():
            outcome = await self._send(request)
            if outcome.error is not None or outcome.took_s > _RECOVERED_FACTOR * took_s + _RECOVERED_EXTRA_S:
                return str(outcome)

        try:
            buffered = await read_metric(self._target, "kv_buffer_bytes")
        except _FAILURES as error:
            return f"the metrics could not be read: {error}"
        return f"clients' buffers hold {buffered:,.0f} bytes" if buffered > _RECOVERED_BUFFER_BYTES_MAX else None
