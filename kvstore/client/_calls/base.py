"""The base of every client method: endpoints, failover, the session and deadlines."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import ClassVar, Final, Self
from urllib.parse import quote_from_bytes

from kvstore import limits
from kvstore.balancing import Balancer
from kvstore.client import _lazy, config
from kvstore.client._calls.levels import HasDefaultLevel
from kvstore.client._http.interface import node_name
from kvstore.client._http.lineage import LastRestore
from kvstore.client._http.stamps import StampedTransport
from kvstore.client._retry.calls import Naming, automatic_naming
from kvstore.client._retry.choice import Choice
from kvstore.client._retry.discovery import DiscoveringTransport, Members
from kvstore.client._retry.failover import Failover
from kvstore.client._retry.login import Login
from kvstore.client.arguments import Duration, LevelName, level_name, seconds
from kvstore.client.batches import key_problem
from kvstore.client.data import Data, as_bytes, maybe_bytes
from kvstore.client.endpoints import DEFAULT_ENDPOINT, DEFAULT_PORT, parse_endpoints
from kvstore.client.retry import Pacing
from kvstore.client.transport import NotSent, Reply, Request, Stream, Transport
from kvstore.errors import BadRequest, KeyTooLong
from kvstore.util.tasks import Tasks

JSON: Final = {"Accept": "application/json"}
JSON_BODY: Final = {**JSON, "Content-Type": "application/json"}

type Send = Callable[[Request], Awaitable[Reply]]

_ENDPOINTS: Final = "KV_ENDPOINTS"
_BUSY_SHARE: Final = 0.1  # of the timeout; a caller that reads a page for longer gets a new attempt at the next
_UNRESERVED: Final = re.compile(rb"[A-Za-z0-9_.~-]*")
_DOTS: Final = {b".": "%2E", b"..": "%2E%2E"}  # percent-encoding leaves dots alone, but a proxy would resolve these


def bounds(prefix: Data | None, start: Data | None, end: Data | None, *, read: bool) -> list[tuple[str, bytes | None]]:
    """The query parameters of a range. Raises BadRequest if both a prefix and a bound are given."""
    if prefix is not None and (start is not None or end is not None):
        raise BadRequest("give a prefix, or start and end, not both", read=read)
    named = (("prefix", prefix), ("start", start), ("end", end))
    return [(name, maybe_bytes(name, bound)) for name, bound in named]


def key_path(key: Data) -> str:
    """The path of a key. Raises BadRequest for an empty key and KeyTooLong for a long one; neither is sent.

    A key is percent-encoded exactly once, slashes too, so that no proxy sees a path to normalize: `a//b`, `..` and a
    literal `%2F` arrive unchanged.
    """
    key = as_bytes("key", key)
    if not key:
        raise BadRequest("the key is empty; a key has 1 to 4,096 bytes")
    if len(key) > limits.KEY_BYTES_MAX:
        raise KeyTooLong(f"the key has {len(key):,} bytes; at most {limits.KEY_BYTES_MAX:,} are allowed")
    return "/v1/kv/" + (_DOTS.get(key) or _percent_encoded(key))


def query(parameters: Iterable[tuple[str, str | bytes | float | None]]) -> str:
    """An encoded query, without the question mark; parameters that are None are left out."""
    pairs: list[str] = []
    for name, value in parameters:
        if value is None:
            continue
        data = value if isinstance(value, bytes) else str(value).encode()
        pairs.append(f"{name}={_percent_encoded(data)}")
    return "&".join(pairs)


def _percent_encoded(data: bytes) -> str:
    return data.decode() if _UNRESERVED.fullmatch(data) else quote_from_bytes(data, safe=b"")


# Keeps alive what a forked child has inherited: finalizing a connection there would take it from the parent, too.
INHERITED: Final[list[object]] = []


class Calls(HasDefaultLevel):
    """Sends requests for the methods of its subclasses. AsyncClient describes the arguments."""

    _default_port: ClassVar[int] = DEFAULT_PORT

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        level: LevelName = "quorum",
        timeout_s: Duration = 5.0,
        sessions: bool = True,
        stamps: bool = True,
        balance: str | Balancer | None = None,
        weights: Mapping[str, int] | None = None,
        address: str | None = None,
        discover: bool = False,
        token: str | None = None,
        user: str | None = None,
        password: str | None = None,
        tls: _lazy.Tls | None = None,
        transport: Transport | None = None,
        pacing: Pacing | None = None,
    ) -> None:
        self._set_default_level(level)

        uses_default_endpoint = False
        if endpoints is None:
            sources = config.environment(read_profile=None)
            setting = config.lookup(sources, "endpoints")
            tls = tls or config.tls_of(sources)
            uses_default_endpoint = setting is None
            endpoints = "" if setting is None else setting.text
            # An identity among the arguments wins over the environment's.
            has_credentials = token is not None or user is not None or password is not None
            has_certificate = getattr(tls, "cert", None) is not None  # the type of `tls` is checked only below
            if not has_credentials and not has_certificate:
                token, user, password = _credentials(sources)

        if (user is None) != (password is None):
            raise ValueError("'user' and 'password' must be given together")
        if tls is not None and not isinstance(tls, _lazy.Tls):
            raise TypeError(f"'tls' must be a Tls, not {type(tls).__name__}. For example: Tls(cacert=\"ca.pem\")")

        parsed_endpoints = parse_endpoints(DEFAULT_ENDPOINT if uses_default_endpoint else endpoints, self._default_port)
        pacing = pacing or Pacing()
        self._pacing = pacing
        self._timeout_s = seconds("timeout_s", timeout_s)
        self._use_sessions = sessions
        members = Members(parsed_endpoints)
        self._members = members
        last_restore = LastRestore()  # outside the transport, which a fork replaces

        # `_open` calls these factories: now, and again in each forked child.
        def new_login() -> Login | None:
            return None if token is None and user is None else Login(pacing.now, token, user, password)

        def new_transport(login: Login | None) -> Transport:
            carrier = _http_transport(tls, last_restore) if transport is None else transport
            if uses_default_endpoint:
                carrier = _DefaultEndpointTransport(carrier)
            if discover and transport is None:
                carrier = DiscoveringTransport(carrier, members, login, pacing.now)
            return StampedTransport(carrier) if stamps else carrier

        self._new_login = new_login
        self._new_transport = new_transport
        self._new_choice: Callable[[], Choice] = lambda: Choice(parsed_endpoints, balance, weights, address)
        self._open()

    def _open(self) -> None:
        """Creates what belongs to one process: connections and the session. Nothing connects before it is used."""
        login = self._new_login()
        self._transport = self._new_transport(login)
        self._failover = Failover(self._new_choice(), self._transport, login, self._pacing)
        self._read_aheads = Tasks("client read-ahead")
        self._pid = os.getpid()

    def _reopen_if_forked(self) -> None:
        """A forked child gets its own connections and session, and leaves those of its parent alone."""
        if self._pid != os.getpid():
            INHERITED.append(vars(self).copy())
            self._open()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints in use: those that were given, or the replacements of members that have left the cluster."""
        replacements = self._members.replacements
        return tuple(dict.fromkeys(replacements.get(endpoint, endpoint) for endpoint in self._members.endpoints))

    @property
    def retries(self) -> int:
        """The number of attempts beyond the first of each operation."""
        return self._failover.retries

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the session, if that can be done quickly, and every connection."""
        self._reopen_if_forked()
        self._read_aheads.cancel()
        await self._failover.close()

    async def _write(
        self, request: Request, level: str, idempotency_key: str | None, timeout_s: Duration | None, key: bytes = b""
    ) -> Reply:
        """Sends a write under `idempotency_key`, or under an automatic name. `key` is that of a put or a delete."""
        self._reopen_if_forked()
        if idempotency_key is not None:
            request = request.with_name("Idempotency-Key", _checked(idempotency_key))
        level = level_name(level)
        naming = automatic_naming(level, sessions=self._use_sessions)
        hinted_key = key if level == "one" else b""
        try:
            return await self._failover.send(request, self._timeout(timeout_s), naming, hinted_key)
        except BadRequest as error:
            self._explain_default_level(error, level)
            raise

    async def _administer(self, request: Request, timeout_s: Duration | None) -> Reply:
        """Like `_write`, but it also works while there is no room for sessions (rule 10 of the retry loop)."""
        self._reopen_if_forked()
        naming = Naming.SESSION_IF_POSSIBLE if self._use_sessions else Naming.NONE
        try:
            return await self._failover.send(request, self._timeout(timeout_s), if_unnamed=naming)
        except BadRequest as error:
            self._explain_default_level(error, error.level)
            raise

    async def _send(self, request: Request, timeout_s: Duration | None, is_nested: bool = False) -> Reply:
        self._reopen_if_forked()
        try:
            return await self._failover.send(request, self._timeout(timeout_s), is_nested=is_nested)
        except BadRequest as error:
            self._explain_default_level(error, error.level)
            raise

    async def _paged[Page](
        self,
        fetch: Callable[[Page | None, Send], Awaitable[Page]],
        is_last: Callable[[Page], bool],
        timeout_s: Duration | None,
    ) -> AsyncIterator[Page]:
        """Yields the pages of a read that may need several requests, such as a scan or a dump.

        `fetch(previous, send)` requests one page through `send`, and parses it. `previous` is None for the first page.

        The next page is fetched while the caller reads this one. That begins with the second, because many callers
        stop within the first.

        Only the node that sent a page may have the rest. The caller's own requests open further connections, which a
        load balancer may lead to other nodes. So each page prefers the node of the last one.

        If the client is closed meanwhile, each further page has a connection of its own. A connection that was kept
        between pages would leak if the caller stopped reading.
        """
        node = ""
        has_begun = False

        async def send(request: Request) -> Reply:
            nonlocal node, has_begun
            reply = await self._send(request._replace(prefer=node), timeout_s, is_nested=has_begun)
            node = node_name(reply.headers)
            has_begun = True
            return reply

        async def attempt(previous: Page) -> Page | Exception:
            try:
                return await fetch(previous, send)
            except Exception as error:  # returned, since the caller may never ask for this page
                return error

        page = await fetch(None, send)
        yield page
        if is_last(page):
            return

        page = await fetch(page, send)
        while not is_last(page):
            ahead = self._read_aheads.start(attempt(page))
            try:
                await asyncio.sleep(0)  # sends the request, even if the caller does not await while it reads
                began = self._pacing.now()
                yield page
                was_busy = self._pacing.now() - began > _BUSY_SHARE * self._timeout(timeout_s)
                await asyncio.wait([ahead])
            finally:
                ahead.cancel()

            following = None if ahead.cancelled() else ahead.result()  # closing the client cancels it
            if isinstance(following, Exception):
                if not was_busy:
                    raise following
                following = None  # the error is outdated, or the caller has caused it by blocking the event loop
            page = await fetch(page, send) if following is None else following
        yield page

    def _timeout(self, timeout_s: Duration | None) -> float:
        return self._timeout_s if timeout_s is None else seconds("timeout_s", timeout_s)


def _http_transport(tls: _lazy.Tls | None, last_restore: LastRestore) -> Transport:
    from kvstore.client._http.pool import HttpTransport

    return HttpTransport(tls, last_restore)


def _credentials(sources: list[config.Source]) -> tuple[str | None, str | None, str | None]:
    """Token, user and password. Incomplete ones are ignored: they are meant for `kv`, which can prompt."""
    try:
        credentials = config.credentials_of(sources)
    except config.InvalidConfig:
        credentials = {}
    user = credentials.get("user") if "password" in credentials else None
    return credentials.get("token"), user, credentials.get("password")


class _DefaultEndpointTransport:
    """The transport of a client that was given no endpoint: a failure to connect says how to give one."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """See Transport.send."""
        with _explaining_default_endpoint():
            return await self._transport.send(endpoint, request, total_s=total_s, idle_s=idle_s)

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """See Transport.open."""
        with _explaining_default_endpoint():
            return await self._transport.open(endpoint, request, begin_s=begin_s, idle_s=idle_s)

    async def close(self) -> None:
        """Closes every connection."""
        await self._transport.close()


@contextmanager
def _explaining_default_endpoint() -> Iterator[None]:
    try:
        yield
    except NotSent as error:
        raise NotSent(f"{error}; {_ENDPOINTS} is not set, and the client was given no endpoint") from error


def _checked(idempotency_key: str) -> str:
    problem = key_problem(idempotency_key)
    if problem is not None:
        raise BadRequest(problem)
    return idempotency_key
