"""Resolves the name of one endpoint, so that a slow lookup delays as little as possible.

1. Concurrent dials share a lookup. Once that is overdue, as after a lost packet, the next dial starts another.
2. While lookups are slow or fail, dials use the last answer. It stands until a newer answer or "no such name".
3. It expires once the client has been idle for `ADDRESS_IDLE_S_MAX`, because the name may have moved to another cluster
   unnoticed. From then on, only a successful lookup gives ordinary requests an address.
4. A lookup outlives its dial, so that its result serves later ones.
"""

import asyncio
import math
import socket
import threading
from concurrent.futures import Future
from typing import Any, Final

from kvstore.util.tasks import Tasks

ADDRESS_IDLE_S_MAX: Final = 30.0

_SLOW_S: Final = 0.05  # well below CLIENT_PROBE_S_MIN, because the time of a probe includes its dial
_OVERDUE_S: Final = 0.25
_LOOKUPS_MAX: Final = 3  # each occupies a thread, and cannot be interrupted
_NO_SUCH_NAME: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))  # FreeBSD lacks the second


class Resolver:
    """The addresses of `host`, in the format of `socket.getaddrinfo`."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._addresses: list[Any] = []
        self._expires_at = math.inf
        self._lookups = Tasks("client lookups")
        self._waiters = 0  # the dials that are waiting for a lookup
        self._dialed_at = -math.inf  # when a dial last asked for the addresses
        self._started_at = -math.inf  # of the latest lookup
        self._answer_started_at = -math.inf  # of the latest lookup that the name server answered
        self._lookup_ended: asyncio.Future[Exception | None] | None = None  # its result is the error, if any

    @property
    def has_expired(self) -> bool:
        """Whether the last known addresses may no longer be used for ordinary requests."""
        return asyncio.get_running_loop().time() >= self._expires_at

    async def resolve(self, *, allow_expired: bool = False) -> list[Any]:
        """The addresses for a dial (rules 1 to 3). Raises what `getaddrinfo` raises."""
        now = asyncio.get_running_loop().time()
        self._dialed_at = now
        lookup_ended = self._ensure_lookup(now)

        has_fallback = bool(self._addresses) and (allow_expired or not self.has_expired)
        timeout_s = max(self._started_at + _SLOW_S - now, 0.0) if has_fallback else None
        self._waiters += 1
        try:
            await asyncio.wait([lookup_ended], timeout=timeout_s)
        finally:
            self._waiters -= 1

        # Without a fallback the lookup has ended by now. Its result is its error, or None after a success.
        if self._addresses and (has_fallback or lookup_ended.result() is None):
            return self._addresses
        raise lookup_ended.result() or socket.gaierror(socket.EAI_NONAME, "the name has no address")

    def postpone_expiry(self, active_at: float) -> None:
        """Rule 3: the client was not idle at `active_at`."""
        if active_at < self._expires_at:
            self._expires_at = max(self._expires_at, active_at + ADDRESS_IDLE_S_MAX)

    def refresh(self) -> None:
        """Looks the name up in the background, if it has addresses that could expire."""
        if self._addresses:
            self._ensure_lookup(asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Stops waiting for lookups, unless a dial still needs one."""
        if not self._waiters:
            self._lookup_ended = None
            await self._lookups.stop()

    def _ensure_lookup(self, now: float) -> asyncio.Future[Exception | None]:
        """Starts a lookup unless a recent one is in progress (rule 1). Returns `_lookup_ended`."""
        self.postpone_expiry(now)
        if self._lookup_ended is None or self._lookup_ended.done():
            self._lookup_ended = asyncio.get_running_loop().create_future()
            self._start_lookup(now)
        elif now - self._started_at >= _OVERDUE_S and len(self._lookups) < _LOOKUPS_MAX:
            self._start_lookup(now)
        return self._lookup_ended

    def _start_lookup(self, now: float) -> None:
        self._started_at = now
        self._lookups.start(self._look_up(now))

    async def _look_up(self, started_at: float) -> None:
        addresses = []
        error = None
        try:
            addresses = await _getaddrinfo(self._host, self._port)
        except Exception as raised:
            error = raised
        if started_at < self._answer_started_at:
            return  # a later lookup has overtaken this one

        if error is None:
            self._answer_started_at = started_at
            self._addresses = addresses
            self._expires_at = asyncio.get_running_loop().time() + ADDRESS_IDLE_S_MAX
        elif isinstance(error, socket.gaierror) and error.errno in _NO_SUCH_NAME:
            self._answer_started_at = started_at
            self._expires_at = -math.inf
            # After a mere refresh, keepalives keep the addresses: the name may be back before they have to dial.
            if self._dialed_at >= started_at:
                self._addresses = []

        if self._lookup_ended is not None and not self._lookup_ended.done():
            self._lookup_ended.set_result(error)


async def _getaddrinfo(host: str, port: int) -> list[Any]:
    """asyncio would use its default executor, which the application may fill, and which ends with the main thread.
    Other loops, such as uvloop, have their own resolver.
    """
    loop = asyncio.get_running_loop()
    has_own_resolver = getattr(loop.getaddrinfo, "__func__", None) is not asyncio.BaseEventLoop.getaddrinfo
    if has_own_resolver:
        return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    lookup: Future[list[Any]] = Future()
    lookup.set_running_or_notify_cancel()  # so that the thread can always set its result

    def look_up() -> None:
        try:
            lookup.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:
            lookup.set_exception(error)

    try:
        threading.Thread(target=look_up, name="kvstore-lookup", daemon=True).start()
    except RuntimeError:  # Python starts no thread while it exits
        look_up()
    return await asyncio.wrap_future(lookup)
