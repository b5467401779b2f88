"""Finds the address at which other hosts reach this one, for an agent without the setting `address`."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

import structlog

from kvfleet.process.trust import is_loopback
from kvfleet.registry.checks import is_own_address
from kvstore.errors import CannotConnect, LocalError

log = structlog.get_logger("kvfleet")


class UnknownAddress(LocalError):
    """This host's address cannot be determined now. Unlike a wrong setting, that may pass, so systemd tries again."""

    exit_code = CannotConnect.exit_code


def detect_address(endpoints: Sequence[str], previous: str) -> str:
    """The local address from which this host reaches the store, or else the `previous` one ("" for none). It is a
    loopback address only if all `endpoints` are on this machine. Raises UnknownAddress.
    """
    loopback_sources: dict[str, str] = {}
    for endpoint in endpoints:
        for source in _source_addresses(endpoint):
            if not is_loopback(source):
                return source
            # IPv4 sorts first, because most services listen at 0.0.0.0.
            loopback_sources[endpoint] = min(source, loopback_sources.get(endpoint, source))

    # Debian maps the machine's own name to 127.0.1.1, so a name that leads to loopback shows no such intention.
    loopback_is_intended = all(is_loopback(urlsplit(endpoint).hostname or "") for endpoint in endpoints)
    if not loopback_is_intended and previous and not is_loopback(previous) and is_own_address(previous):
        log.warning("no endpoint leads to another host; keeping the previous address", address=previous)
        return previous

    if unreachable := [endpoint for endpoint in endpoints if endpoint not in loopback_sources]:
        raise UnknownAddress(
            f"cannot determine this host's address, because {unreachable[0]} does not resolve or has no route. "
            "Correct the endpoints, or set 'address' in [agent]"
        )
    if not loopback_is_intended:
        log.warning("all endpoints resolve to loopback; other hosts cannot reach this one unless 'address' is set")
    return loopback_sources[endpoints[0]]


def _source_addresses(endpoint: str) -> Iterator[str]:
    """The local address of the route to each address of `endpoint`. No packet is sent to the endpoint."""
    url = urlsplit(endpoint)
    try:
        results = socket.getaddrinfo(url.hostname, url.port or 80, type=socket.SOCK_DGRAM)
    except OSError:
        return

    for family, kind, _, _, remote in results:
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.connect(remote)
            yield str(probe.getsockname()[0])
