"""Routes: which requests a service gets from HAProxy, and how they are handled.

A route and its options are normally read from the metadata of the service's instances. For a deployed service they are
read from the release instead (`kvfleet.deploy.deployed_services`), because hosts cannot write releases.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from kvfleet import limits
from kvfleet.deploy.releases import ServiceSpec
from kvfleet.registry.rows import parse_routes

_BALANCE_ALGORITHMS: Final = ("roundrobin", "leastconn", "source")
_ROUTE_OPTION_NAMES: Final = ("timeout_s", "body_mib", "sticky", "encrypted", "restricted")


class Route(NamedTuple):
    """The routing rule of a service. `patterns` select requests by host and path; either may be "". The other fields
    are as in `ServiceSpec`.
    """

    patterns: tuple[tuple[str, str], ...]
    balance: str = _BALANCE_ALGORITHMS[0]
    errors_max: int = 0
    timeout_s: int = limits.FLEET_ROUTE_TIMEOUT_S
    body_mib: int = 0
    sticky: bool = False
    encrypted: bool = False
    callers: tuple[str, ...] | None = None
    callers_dry_run: bool = False

    @property
    def label(self) -> str:
        """The route's first pattern, in the form used as a label in metrics."""
        return "".join(self.patterns[0]) or "/"

    def takes_requests_of(self, other: Route) -> bool:
        """Whether some request matches both routes, and HAProxy may prefer this one."""
        return any(
            precedence(host, path) <= precedence(other_host, other_path)
            and (_has_host(host, other_host) or _has_host(other_host, host))
            and (_has_path(path, other_path) or _has_path(other_path, path))
            for host, path in self.patterns
            for other_host, other_path in other.patterns
        )


def precedence(host: str, path: str) -> tuple[bool, bool, int]:
    """A sort key: exact hosts, then wildcards, then routes without a host; and within each, the longest path first."""
    return not host, host.startswith("*"), -len(path)


def _has_host(pattern: str, host: str) -> bool:
    return host.endswith(pattern[1:]) if pattern[:1] in ("", "*") else host == pattern


def _has_path(pattern: str, path: str) -> bool:
    return f"{path}/".startswith(f"{pattern.rstrip('/')}/")


def route_metadata(spec: ServiceSpec) -> dict[str, str]:
    """Encode the route of a service, with its options, as metadata for its instances. Empty if the service has no
    route.
    """
    if not spec.route:
        return {}
    options = {name: str(value).lower() for name in _ROUTE_OPTION_NAMES if (value := getattr(spec, name))}
    return {"route": spec.route, "balance": spec.balance, "errors_max": str(spec.errors_max), **options}


def is_restricted(metadata: Mapping[str, str]) -> bool:
    """Whether an instance accepts requests only from the `callers` of its release."""
    return "route" in metadata and metadata.get("restricted") == "true"


def route_from_spec(spec: ServiceSpec) -> Route:
    """Build the `Route` of a deployed service from its spec. The spec must have a route."""
    return route_from_metadata(route_metadata(spec))._replace(
        callers=spec.callers, callers_dry_run=spec.callers_dry_run
    )


def route_from_metadata(metadata: Mapping[str, str]) -> Route:
    """Parse the route in an instance's metadata. The metadata comes from other hosts and may be invalid: an invalid
    option falls back to its default, and an invalid route raises BadRequest.
    """

    def number(name: str, maximum: int) -> int:
        text = metadata.get(name, "")
        return min(int(text), maximum) if text.isascii() and text.isdecimal() else 0

    balance = metadata.get("balance", "")
    return Route(
        parse_routes(metadata["route"]),
        balance if balance in _BALANCE_ALGORITHMS else _BALANCE_ALGORITHMS[0],
        number("errors_max", limits.FLEET_ROUTE_ERRORS_MAX),
        number("timeout_s", limits.FLEET_ROUTE_TIMEOUT_S_MAX) or limits.FLEET_ROUTE_TIMEOUT_S,
        number("body_mib", limits.FLEET_ROUTE_BODY_MIB_MAX),
        metadata.get("sticky") == "true",
        metadata.get("encrypted") == "true",
        () if is_restricted(metadata) else None,  # the allowed callers are in the release; without it, allow none
    )
