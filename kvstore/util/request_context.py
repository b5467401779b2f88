"""The context of a request: its id, its `traceparent` (W3C Trace Context), and whether its client still waits.

A context variable carries it, so that code without interest in it need not pass it on. It is read where a request is
forwarded or logged, and only within the request's own task: work that serves many requests has none.
"""

import re
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol

from kvstore.limits import REQUEST_ID_CHARS_MAX

REQUEST_ID: Final = re.compile(rf"[A-Za-z0-9._~:/+=@-]{{1,{REQUEST_ID_CHARS_MAX}}}")
# Version 00 only. Later versions are ignored, because their meaning is unknown.
_TRACEPARENT: Final = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")


class RequestContext(NamedTuple):
    """`traceparent` is "" if the request had no valid one."""

    request_id: str
    traceparent: str = ""

    def log_fields(self) -> dict[str, str]:
        """The fields for a log line."""
        fields = {"request_id": self.request_id}
        return fields | {"traceparent": self.traceparent} if self.traceparent else fields


# The request id and the unvalidated traceparent, which most requests never need. Set in the request's own task.
REQUEST: Final[ContextVar[tuple[str, str | None] | None]] = ContextVar("request", default=None)


def _never() -> bool:
    return False


# Returns whether the client has closed its connection or cancelled its call. Set in the request's own task, and
# inherited by the tasks that it starts.
CLIENT_HAS_LEFT: Final[ContextVar[Callable[[], bool]]] = ContextVar("client_has_left", default=_never)


class ClientLink(Protocol):
    """The connection or stream on which a request has arrived."""

    def is_abandoned(self) -> bool: ...


def attach_to_client(link: ClientLink) -> None:
    """Make `client_has_left` report on `link` in this task, and in the tasks and timers that it starts.

    `link` may own such tasks and timers. A strong reference to it would then form a cycle, which a node collects only
    rarely (`kvstore.runtime.garbage`).
    """
    reference = weakref.ref(link)

    def has_left() -> bool:
        live_link = reference()
        return live_link is None or live_link.is_abandoned()

    CLIENT_HAS_LEFT.set(has_left)


def client_has_left() -> bool:
    """Whether the client that this task serves has closed its connection or cancelled its call."""
    return CLIENT_HAS_LEFT.get()()


def detach_from_client() -> None:
    """This task works for the node: its writes may be repeated after the client that caused them has left."""
    CLIENT_HAS_LEFT.set(_never)


def current_context() -> RequestContext | None:
    """The context of the request that this task serves, if any."""
    request = REQUEST.get()
    return None if request is None else context_of(*request)


def context_of(request_id: str, parent: str | None) -> RequestContext:
    """The context of a request; an invalid `parent` is dropped."""
    return RequestContext(request_id, traceparent(parent))


def traceparent(text: str | None) -> str:
    """`text` if it is a valid traceparent, else ""."""
    return text if text and _TRACEPARENT.fullmatch(text) else ""


def context_from_peer(request_id: str, parent: str) -> RequestContext | None:
    """The context that a peer has sent; None if it is invalid."""
    if REQUEST_ID.fullmatch(request_id) is None or (parent and not traceparent(parent)):
        return None
    return RequestContext(request_id, parent)
