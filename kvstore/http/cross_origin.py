"""Protection against requests that pages of other sites make a browser send.

A browser lets any page send requests to any address; it only hides the response. The owner of a domain can also point
it at 127.0.0.1 after the page has loaded (DNS rebinding): the page and this node then share an origin, and the page can
read responses too. Without these rules, a node without auth would be open to every page that its user visits.

1. `Sec-Fetch-Site` decides if the browser sends it, as it does over https and to loopback addresses: `same-origin` is
   this node's own page, `none` an address that the user typed.
2. Otherwise an `Origin` must equal the `Host`. On a loopback listener that host must be one that cannot be rebound: a
   loopback name, an IP address, or one of `allowed_hosts`.
3. A same-origin read has neither header. Then only the host is checked, if the client is a browser: all send
   `Accept-Language`, which a page can change but not remove.
4. `allowed_origins` are accepted, and may read responses (CORS).
5. Programs send none of these headers and are not checked. Nor are the open routes: the web page, /docs, the probes. A
   link that the user follows may lead to any read, because no page sees the response.
"""

import ipaddress
import re
from collections.abc import Collection
from typing import Final, Protocol

from aiohttp import hdrs

from kvstore.config import Address
from kvstore.config.values import ORIGIN, USUAL_PORT
from kvstore.errors import Forbidden
from kvstore.http.answer import Answer
from kvstore.http.routes import Permission

_SITE: Final = "Sec-Fetch-Site"
_OWN: Final = ("same-origin", "none")
_HOST: Final = re.compile(r"[a-z0-9._:\[\]-]+")
_NAMES: Final = re.compile(r"[A-Za-z0-9_, -]+")
_PORT: Final = re.compile(r":[0-9]*$")


class RouteInfo(Protocol):
    """The part of a route that matters here."""

    @property
    def read(self) -> bool:
        """Whether it changes nothing."""

    @property
    def permission(self) -> Permission:
        """The permission that it needs."""


class Headers(Protocol):
    """Request headers, with case-insensitive names."""

    def get(self, name: str, /) -> str | None:
        """The value of a header, or None."""

    def __contains__(self, name: object, /) -> bool:
        """Whether a header is present."""


class Request(Protocol):
    """The part of a request that is checked, for HTTP/1 and HTTP/2."""

    @property
    def method(self) -> str:
        """The HTTP method."""

    @property
    def headers(self) -> Headers:
        """The request's headers."""


class CrossOrigin:
    """The rules above for the listener at `listen`."""

    def __init__(self, listen: Address, allowed_hosts: Collection[str], allowed_origins: Collection[str]) -> None:
        self._origins = frozenset(allowed_origins)
        # An allowed origin may be this node's own page behind a proxy that passes the name on.
        self._hosts = frozenset(allowed_hosts) | {_name_of(origin.partition("://")[2]) for origin in allowed_origins}
        # The names of other listeners are unknown, unless the operator lists them.
        self._by_name = listen.is_loopback or bool(allowed_hosts)

    def check(self, route: RouteInfo, request: Request) -> None:
        """Raises Forbidden for a request from a page of another site."""
        headers = request.headers
        site = headers.get(_SITE)
        origin = headers.get(hdrs.ORIGIN)
        if site is None and origin is None and hdrs.ACCEPT_LANGUAGE not in headers:
            return  # not a browser (rule 5)
        if site in _OWN or (route.read and route.permission.of in ("open", "metrics")):
            return
        if origin is not None:
            origin = origin.lower()
            if origin in self._origins:
                return  # rule 4

        # Rule 1.
        if site is not None:
            if route.read and headers.get("Sec-Fetch-User") == "?1":
                return  # the user has followed a link
            raise _refused(origin, "the request comes from a page of another site")

        # Rules 2 and 3.
        host = (headers.get(hdrs.HOST) or "").lower()
        if origin is not None:
            scheme, separator, origin_host = origin.partition("://")
            if not origin_host or origin_host != host.removesuffix(USUAL_PORT.get(scheme + separator, "")):
                raise _refused(origin, "the request comes from a page whose Origin differs from its Host")
        elif "Sec-Fetch-Mode" in headers:  # Node.js sends it without Sec-Fetch-Site
            return

        name = _name_of(host)
        if self._by_name and not self._is_own_host(name):
            raise Forbidden(
                "a browser uses a host name that any site could point at this address; if it is the node's, start "
                f"the node with --allowed-hosts {name if _HOST.fullmatch(name) else 'NAME'}"
            )

    def shared(self, request: Request) -> bytes:
        """The CORS header lines of a response."""
        if not self._origins:
            return b""
        origin = request.headers.get(hdrs.ORIGIN)
        if origin is None or origin.lower() not in self._origins:
            return b"Vary: Origin\r\n"
        return (
            b"Vary: Origin\r\nAccess-Control-Allow-Origin: %b\r\nAccess-Control-Expose-Headers: *\r\n" % origin.encode()
        )

    def preflight(self, request: Request, methods: Collection[str]) -> Answer | None:
        """The response to a CORS preflight request from one of `allowed_origins`; None for any other request."""
        headers = request.headers
        is_preflight = request.method == hdrs.METH_OPTIONS and hdrs.ACCESS_CONTROL_REQUEST_METHOD in headers
        if not is_preflight or not methods or (headers.get(hdrs.ORIGIN) or "").lower() not in self._origins:
            return None

        requested_headers = headers.get(hdrs.ACCESS_CONTROL_REQUEST_HEADERS) or ""
        lines = b"Access-Control-Allow-Methods: %b\r\n" % ", ".join(sorted(methods)).encode()
        if _NAMES.fullmatch(requested_headers):
            lines += b"Access-Control-Allow-Headers: %b\r\n" % requested_headers.encode()
        return Answer(200, lines + b"Access-Control-Max-Age: 600\r\n", b"")

    def _is_own_host(self, host: str) -> bool:
        """Whether `host` is allowed, or cannot be pointed at this node by another site."""
        if host in self._hosts or host == "localhost" or host.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
        except ValueError:
            return not host
        return True


def _name_of(host: str) -> str:
    """`host` without its port."""
    return _PORT.sub("", host)


def _refused(origin: str | None, why: str) -> Forbidden:
    suggestion = origin if origin is not None and ORIGIN.fullmatch(origin) else "ORIGIN"
    return Forbidden(f"{why}; to allow it, start the node with --allowed-origins {suggestion}")
