"""`kv_requests_total`: the requests of all protocols in common terms, derived from their counters at each scrape."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

_MONITORING: Final = frozenset(
    {"/v1/cluster", "/metrics", "/v1/metrics/recent", "/livez", "/readyz", "/docs", "/openapi.json"}
    | {"/", "/ui", "/ui/{file}"}
)


class Requests(NamedTuple):
    """So many requests of a kind (read, write, other) had this outcome."""

    kind: str
    outcome: str
    number: float


def is_monitoring(route: str) -> bool:
    """Whether requests of this HTTP route observe the node, and are not load."""
    return route in _MONITORING


def outcome_of(status: int) -> str:
    """The outcome of an HTTP status, or of an error of another protocol that has this status in HTTP."""
    if status < 400:
        return "ok"
    if status == 429:
        return "refused"
    return "rejected" if status < 500 else "failed"


class RequestCounts:
    """The protocols of one process."""

    def __init__(self) -> None:
        self._protocols: dict[str, Callable[[], Iterable[Requests]]] = {}

    def add_protocol(self, protocol: str, counted: Callable[[], Iterable[Requests]]) -> None:
        """`counted` returns all requests so far."""
        self._protocols[protocol] = counted

    def totals(self) -> dict[tuple[str, ...], float]:
        """By protocol, kind and outcome. Rates need a series before its first request, so all start at 0."""
        outcomes = [outcome_of(status) for status in (200, 400, 429, 500)]
        totals: dict[tuple[str, ...], float] = {}
        for protocol, counted in self._protocols.items():
            totals |= {(protocol, kind, outcome): 0 for kind in ("read", "write", "other") for outcome in outcomes}
            for kind, outcome, number in counted():
                totals[protocol, kind, outcome] += number
        return totals
