"""Which endpoint gets the first attempt of a call.

By default a client stays with the endpoint that responded last, and moves to the next one when it fails. With an
algorithm of `kvstore.balancing`, each request is placed among the healthy endpoints:

1. An endpoint is set aside when an attempt fails because of it (no connection, a timeout, an error that another
   endpoint might not return): for ENDPOINT_ASIDE_S_MIN, doubled with each consecutive failure up to
   ENDPOINT_ASIDE_S_MAX. An error about the request itself (not found, a failed condition) counts as a response.
2. After that time one request tries it; the others avoid it for as long again, or until that one succeeds.
3. A response makes it healthy.
"""

import socket
from collections.abc import Mapping, Sequence

from kvstore import limits
from kvstore.balancing import ALGORITHMS, Balancer, Node


class Choice:
    """The endpoints as one client sees them: the requests in progress at each, and which are healthy."""

    def __init__(
        self,
        endpoints: Sequence[str],
        balance: str | Balancer | None = None,
        weights: Mapping[str, int] | None = None,
        address: str | None = None,
    ) -> None:
        """`balance`: a name in ALGORITHMS, or a Balancer. Raises ValueError for an unknown name or endpoint, for
        weights without an algorithm, and for a weight that is not an integer of 0 or more.
        """
        self.endpoints = tuple(endpoints)
        self._balancer = _balancer(balance, address)
        self._weights = _weights(self.endpoints, weights or {}, has_algorithm=balance is not None)
        self._preferred = 0
        self._open = [0] * len(self.endpoints)
        self._failures = [0] * len(self.endpoints)
        self._aside_until = [0.0] * len(self.endpoints)

    def first(self, now: float) -> int:
        """The index of the endpoint for the first attempt of a request."""
        if self._balancer is None:
            return self._preferred

        nodes = [
            Node(endpoint, weight, aside_until <= now, open_requests)
            for endpoint, weight, aside_until, open_requests in zip(
                self.endpoints, self._weights, self._aside_until, self._open, strict=True
            )
        ]
        index = self._balancer.choose(nodes)
        if self._failures[index]:
            self._set_aside(index, now)  # rule 2: only this request tries it
        return index

    def begun(self, index: int) -> None:
        """An attempt at this endpoint has started; `ended` follows."""
        self._open[index] += 1

    def ended(self, index: int) -> None:
        """An attempt at this endpoint has ended, with any result."""
        self._open[index] -= 1

    def responded(self, index: int) -> None:
        """The endpoint executed the request, or reported an error of the request itself."""
        self._preferred = index
        self._failures[index] = 0
        self._aside_until[index] = 0.0

    def failed(self, index: int, now: float) -> None:
        """An attempt failed because of this endpoint."""
        if self._preferred == index:
            self._preferred = (index + 1) % len(self.endpoints)
        self._failures[index] += 1
        self._set_aside(index, now)

    def _set_aside(self, index: int, now: float) -> None:
        doublings = min(self._failures[index] - 1, 10)
        aside_s = min(limits.ENDPOINT_ASIDE_S_MIN * 2.0**doublings, limits.ENDPOINT_ASIDE_S_MAX)
        self._aside_until[index] = now + aside_s


def _balancer(balance: str | Balancer | None, address: str | None) -> Balancer | None:
    if not isinstance(balance, str):
        return balance
    if balance not in ALGORITHMS:
        raise ValueError(f"'balance' must be one of {', '.join(ALGORITHMS)}, not {balance!r}")
    return ALGORITHMS[balance](socket.gethostname() if address is None else address)


def _weights(endpoints: tuple[str, ...], weights: Mapping[str, int], *, has_algorithm: bool) -> list[int]:
    if weights and not has_algorithm:
        raise ValueError("'weights' need an algorithm: choose one with balance=")
    unknown = [endpoint for endpoint in weights if endpoint not in endpoints]
    if unknown:
        raise ValueError(f"a weight is given for {unknown[0]!r}, which is not an endpoint of this client")
    if any(type(weight) is not int or weight < 0 for weight in weights.values()):
        raise ValueError("a weight is a whole number, 0 or more")
    return [weights.get(endpoint, 1) for endpoint in endpoints]
