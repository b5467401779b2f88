"""The interface between the retry loop and a transport, which sends one request once.

NotSent, Broken and TimedOut differ in what may have happened at the server, which is all that a retry may depend on.
"""

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple, Protocol

CANNOT_SERVE: Final = frozenset({502, 503, 504, 507})
"""The statuses after which another node may do better."""
SUSPICIOUS_SILENCE_S: Final = 0.02
"""A call that is cancelled after this long counts against its node: the caller's own timeout may have ended it."""


class Hedge(Protocol):
    """Sends copies of a request that has been unanswered for `delay_s`. Such a request has no idle timeout."""

    delay_s: float

    def may_copy(self) -> bool:
        """Whether the retry budget allows a copy now."""

    def send_copy(self, response: asyncio.Future[None]) -> None:
        """Another node should get a copy now. If that wins, an exception is set on the awaited `response`."""


class Request(NamedTuple):
    """One operation. `path` and `query` are already percent-encoded."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    body: bytes | None
    write: bool
    timed: bool = True
    """Whether each attempt adds `timeout_ms` to the query."""
    waits_s: float = 0.0
    """How long it asks the node to wait before responding."""
    urgent: bool = False
    """It must not wait behind others, as a keepalive must not."""
    fresh: bool = False
    """The node that responded last cannot serve, so its connections should not be used."""
    is_copy: bool = False
    """It was sent by the `hedge` of another request."""
    avoid: frozenset[str] = frozenset()
    """The names of nodes that must not get it. A probe shows the node of a connection, so this needs `probe_s`."""
    prefer: str = ""
    """The name of a node. If an idle connection leads to it, the request takes that one."""

    # Each attempt sets these four. `for_attempt` relies on their being last.
    movable: bool = False
    """It will be repeated at another endpoint, so the attempt may be given up once the node is found to be frozen."""
    probe_s: float = 0.0
    """Unless 0, a node that has been silent gets the request only if it responds to a probe within this time."""
    only_endpoint: bool = False
    """The client has no other endpoint, so this one may stand for several nodes."""
    hedge: Hedge | None = None

    def for_attempt(
        self, query: str, *, movable: bool, probe_s: float, only_endpoint: bool, hedge: Hedge | None
    ) -> Request:
        """A copy with the fields of one attempt. Faster than `_replace`."""
        fields = (self.method, self.path, query, *self[3:-4], movable, probe_s, only_endpoint, hedge)
        return tuple.__new__(type(self), fields)

    def with_headers(self, headers: Mapping[str, str]) -> Request:
        """A copy with other headers. Faster than `_replace`."""
        return tuple.__new__(type(self), (self.method, self.path, self.query, headers, *self[4:]))

    def with_name(self, header: str, name: str) -> Request:
        """This write with its session sequence or idempotency key."""
        return self.with_headers({**self.headers, header: name})

    @property
    def repeatable(self) -> bool:
        """Whether this write may be sent again after an unknown outcome, which requires that it carries a name.

        It is not enough that applying it twice in a row is harmless: a stalled node may execute the abandoned copy much
        later, and undo another write.
        """
        return "KV-Session" in self.headers or "Idempotency-Key" in self.headers


class RepeatableRequest(Request):
    """A write that needs no name in its headers: it has names in its body, or a late copy of it can undo nothing."""

    @property
    def repeatable(self) -> bool:
        """Always true."""
        return True


class DeliveryRequest(RepeatableRequest):
    """A consumer's request for the next events. It has no name, because delivery is at least once: the events that an
    abandoned attempt takes are pending, and are delivered again.
    """


class Reply(NamedTuple):
    """A complete response. Header names are case-insensitive."""

    status: int
    headers: Mapping[str, str]
    body: bytes


def node_name(headers: Mapping[str, str]) -> str:
    """The name of the node that sent a response; empty if the response is a proxy's."""
    return headers.get("KV-Node", "").partition(";")[0]


class AttemptFailed(Exception):
    """An attempt that got no response."""


class NotSent(AttemptFailed):
    """No connection was established, so nothing was sent."""


class QueueTimedOut(NotSent):
    """The attempt timed out behind others of this client. That says nothing about the endpoint."""


class Broken(AttemptFailed):
    """The connection closed before the response was complete; the request may have been executed."""


class TimedOut(AttemptFailed):
    """The attempt timed out after connecting; the request may still be executed."""


class Frozen(TimedOut):
    """The node has ignored a probe too, so it is not merely slow."""


class Stream(Protocol):
    """A streamed response. Header names are case-insensitive."""

    status: int
    headers: Mapping[str, str]

    async def read(self) -> bytes:
        """The bytes received so far, b"" at the end. Cancelling loses nothing. Raises AttemptFailed, also after the
        idle timeout.
        """
        ...

    def close(self) -> None:
        """Closes the stream and its connection, from any thread. Can be called repeatedly."""
        ...


class Transport(Protocol):
    """Sends one request to one endpoint. It must never retry by itself."""

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """The response, within `total_s` and without being idle for `idle_s`. Raises AttemptFailed."""
        ...

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """The head of a response, within `begin_s`. The stream fails once it is idle for `idle_s`. Raises
        AttemptFailed.
        """
        ...

    async def close(self) -> None:
        """Closes every connection."""
        ...
