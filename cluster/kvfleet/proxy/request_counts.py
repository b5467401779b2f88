"""The requests that this host's HAProxy has handled, added up across its reloads."""

from collections import Counter
from collections.abc import Iterable, Mapping

from kvfleet.deploy.traffic import RequestTally
from kvfleet.proxy.haproxy import STATUS_CLASSES, Stats


class RequestCounts:
    """Request counters per service.

    `responses`: the number of responses, by service and status class (such as "2xx").
    `refusals`: the number of refused requests, by service and caller.
    `current`: the latest HAProxy statistics of each service.
    `routes`: the latest route of each service.
    """

    def __init__(self) -> None:
        self.responses: Counter[tuple[str, str]] = Counter()
        self.refusals: Counter[tuple[str, str]] = Counter()
        self._last_refusals: Mapping[tuple[str, str], int] = {}
        self.current: dict[str, Stats] = {}
        self.routes: dict[str, str] = {}
        self._worker: str | None = None
        self._last: dict[tuple[str, str], Stats] = {}

    def total(self, service: str) -> int:
        """The total number of responses that a service has sent."""
        return sum(self.responses[service, status_class] for status_class in STATUS_CLASSES)

    def observe(
        self, worker: str, stats: Iterable[Stats], refusals: Mapping[tuple[str, str], int]
    ) -> dict[tuple[str, str], RequestTally]:
        """Update the counters from HAProxy's statistics, and return the requests handled since the last call, by
        backend and server. `worker` is the pid of HAProxy's worker process; when it changes, HAProxy's counters have
        restarted at 0.
        """
        previous = self._last if worker == self._worker else {}
        is_first_call = self._worker is None
        self.refusals += Counter(refusals) - Counter(self._last_refusals if worker == self._worker else {})

        self._worker = worker
        self._last_refusals = refusals
        # A backend with a dot in its name is internal, and no service.
        self._last = {(row.backend, row.server): row for row in stats if "." not in row.backend}
        self.current = {name: row for (name, server), row in self._last.items() if server == "BACKEND"}

        tallies = {}
        for (name, server), current in self._last.items():
            before = previous.get((name, server)) or Stats(name, server)
            added = [max(0, count - old) for count, old in zip(current.responses, before.responses, strict=True)]
            errors = max(0, current.errors - before.errors)
            if server == "BACKEND":
                self.responses.update({(name, status): n for status, n in zip(STATUS_CLASSES, added, strict=True)})
            elif not is_first_call:  # counts from before this agent started may belong to other instances
                responses_5xx = added[-1]
                tallies[name, server] = RequestTally(sum(added) + errors, responses_5xx + errors)
        return tallies
