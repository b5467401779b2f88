"""A frame of `kv top`: rates and latencies computed from two rounds of scrapes. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvcli.help.cluster_diagnosis import best
from kvcli.metrics.metrics_text import Buckets, Samples
from kvcli.metrics.scraping import Scrape
from kvstore.model.results import ClusterView, MemberView
from kvstore.telemetry.requests import is_monitoring

_REQUESTS: Final = "kv_http_request_seconds"
_OUTCOMES: Final = "kv_request_seconds"
_STATUSES: Final = "kv_http_requests_total"
_SYNCS: Final = "kv_journal_sync_seconds"
_ALL_PROTOCOLS: Final = "kv_requests_total"
# The histogram that has the latencies of a protocol's reads or writes, and the labels of their rows.
_LATENCIES: Final = {
    ("redis", "read"): ("kv_redis_wait_seconds", [{"kind": "read"}]),
    ("redis", "write"): ("kv_redis_wait_seconds", [{"kind": "write"}]),
    ("etcd", "read"): ("kv_etcd_request_seconds", [{"method": "Range"}]),
    ("etcd", "write"): ("kv_etcd_request_seconds", [{"method": name} for name in ("Put", "DeleteRange", "Txn")]),
}
_EMPTY: Final = Buckets(())


class Node(NamedTuple):
    """One member now, and between the rounds; None for what is not known. `lag`: entries behind the commit index."""

    name: str
    role: str
    reachable: bool
    applied_index: int | None
    lag: int | None
    pending: int
    requests_hz: float | None
    errors_hz: float | None
    sync_p99_s: float | None
    connections: int | None
    watches: int | None
    memory_bytes: int | None
    disk_free_bytes: int | None
    ready: bool | None = None


class Load(NamedTuple):
    """The requests of one kind (read, write or other) between two rounds, summed over all nodes. `outcome` is empty
    unless the nodes export kv_request_seconds.
    """

    kind: str
    level: str
    outcome: str
    hz: float
    p50_s: float | None
    p99_s: float | None
    protocol: str = "http"


class Frame(NamedTuple):
    """`seconds`: between the rounds; 0 in a first frame, which has no rates."""

    leader: str | None
    term: int
    revision: int
    commit_index: int
    keys: int | None
    leader_changes: int | None
    seconds: float
    nodes: Sequence[Node]
    loads: Sequence[Load]
    statuses: Mapping[str, float]
    alarms: Sequence[Mapping[str, Any]]
    silent: Sequence[str]

    def to_json(self) -> dict[str, Any]:
        """The document of `-o json`."""
        return {
            **self._asdict(),
            "nodes": [node._asdict() for node in self.nodes],
            "loads": [load._asdict() for load in self.loads],
            "statuses": dict(self.statuses),
            "alarms": [dict(alarm) for alarm in self.alarms],
            "silent": list(self.silent),
        }


def frame(now: Sequence[Scrape], before: Sequence[Scrape]) -> Frame:
    """Compute a frame. At least one node has responded in `now`; `before` is empty for the first frame."""
    view = best([scrape.view for scrape in now if isinstance(scrape.view, ClusterView)])
    current = _by_name(now)
    former = _by_name(before)
    seconds = {name: scrape.at - former[name].at for name, scrape in current.items() if name in former}
    passed = max(seconds.values(), default=0.0)
    pairs = [(_samples(current[name]), _samples(former[name]), seconds[name]) for name in seconds]
    known = [pair for pair in pairs if pair[0] is not None and pair[1] is not None and pair[2] > 0]
    leading = next((samples for scrape in now if scrape.name == view.leader and (samples := _samples(scrape))), None)
    any_samples = leading or next((samples for scrape in now if (samples := _samples(scrape))), None)
    return Frame(
        view.leader,
        view.term,
        view.revision,
        view.commit_index,
        _sum(any_samples, "kv_store_keys", "kv_collections", "kv_streams"),
        _int_total(any_samples, "kv_raft_leader_changes_total"),
        round(passed, 3),
        [_node(member, view, current.get(member.name), former.get(member.name)) for member in view.members],
        sorted([*_loads(known), *_other_loads(known)], key=lambda load: -load.hz),
        _statuses(known),
        view.alarms,
        sorted(
            scrape.name or scrape.endpoint
            for scrape in now
            if scrape.given and (isinstance(scrape.view, Exception) or isinstance(scrape.metrics, Exception))
        ),
    )


def _by_name(scrapes: Sequence[Scrape]) -> dict[str, Scrape]:
    return {scrape.name: scrape for scrape in scrapes if scrape.name is not None}


def _samples(scrape: Scrape | None) -> Samples | None:
    return scrape.metrics if scrape is not None and isinstance(scrape.metrics, Samples) else None


def _int_total(samples: Samples | None, name: str, **labels: str) -> int | None:
    value = None if samples is None else samples.total(name, **labels)
    return None if value is None else int(value)


def _sum(samples: Samples | None, *names: str) -> int | None:
    values = [value for name in names if (value := _int_total(samples, name)) is not None]
    return sum(values) if values else None


def _node(member: MemberView, view: ClusterView, scrape: Scrape | None, before: Scrape | None) -> Node:
    now = _samples(scrape)
    former = _samples(before)
    seconds = scrape.at - before.at if scrape is not None and before is not None else 0.0

    rates: tuple[float, float] | None = None
    sync_p99_s: float | None = None
    if now is not None and former is not None and seconds > 0:
        by_status = _responses_by_status(now, former)
        other_protocols = _non_http_requests(now, former)
        failed = sum(count for status, count in by_status.items() if status >= "5")
        failed += sum(count for (_, _, outcome), count in other_protocols.items() if outcome == "failed")
        rates = (sum(by_status.values()) + sum(other_protocols.values())) / seconds, failed / seconds
        sync_p99_s = now.buckets(_SYNCS).since(former.buckets(_SYNCS)).quantile(0.99)

    lag = None if member.applied_index is None else max(0, view.commit_index - member.applied_index)
    return Node(
        member.name,
        member.role,
        member.reachable,
        member.applied_index,
        lag,
        member.intents_pending,
        None if rates is None else round(rates[0], 1),
        None if rates is None else round(rates[1], 1),
        sync_p99_s,
        _sum(now, "kv_http_connections", "kv_redis_connections", "kv_etcd_connections"),
        _int_total(now, "kv_watches"),
        _int_total(now, "process_resident_memory_bytes"),
        _int_total(now, "kv_disk_free_bytes"),
        member.ready,
    )


def _kind(method: str, route: str) -> str:
    if route in ("/v1/batch", "/v1/txn"):
        return "batch, txn"
    if route.startswith("/v1/kv"):
        return "read" if method in ("GET", "HEAD") else "write"
    return "other"


def _load_key(labels: Mapping[str, str]) -> tuple[str, str, str] | None:
    """Kind, level and outcome of a request histogram's row; None if it is counted elsewhere or is not load."""
    if "outcome" in labels:
        return labels.get("kind", ""), labels.get("level", ""), labels["outcome"]
    method = labels.get("method", "")
    route = labels.get("route", "")
    return None if is_monitoring(route) else (_kind(method, route), labels.get("level", ""), "")


def _loads(pairs: Iterable[tuple[Samples | None, Samples | None, float]]) -> Iterable[Load]:
    """The HTTP load by kind, level and outcome. Requests with a level use the outcome histogram if the node
    exports it.
    """
    totals: dict[tuple[str, str, str], tuple[Buckets, float]] = {}
    for now, former, seconds in pairs:
        assert now is not None
        assert former is not None
        has_outcomes = f"{_OUTCOMES}_count" in now
        for name in (_OUTCOMES, _REQUESTS):
            for labels, _ in now.rows(f"{name}_count"):
                key = _load_key(labels)
                if key is None or (name == _REQUESTS and has_outcomes and key[1]):
                    continue
                observed = now.buckets(name, **labels).since(former.buckets(name, **labels))
                buckets, hz = totals.get(key, (_EMPTY, 0.0))
                totals[key] = buckets.plus(observed), hz + observed.total / seconds

    for (kind, level, outcome), (buckets, hz) in totals.items():
        if buckets.total:
            yield Load(kind, level, outcome, round(hz, 1), buckets.quantile(0.5), buckets.quantile(0.99))


def _other_loads(pairs: Iterable[tuple[Samples | None, Samples | None, float]]) -> Iterable[Load]:
    """The Redis and etcd load by kind and outcome. Latencies are not known by outcome, and go with "ok"."""
    rates: dict[tuple[str, str, str], float] = {}
    latencies = dict.fromkeys(_LATENCIES, _EMPTY)
    for now, former, seconds in pairs:
        assert now is not None
        assert former is not None
        for key, count in _non_http_requests(now, former).items():
            rates[key] = rates.get(key, 0.0) + count / seconds
        for protocol_and_kind, (name, rows) in _LATENCIES.items():
            for labels in rows:
                observed = now.buckets(name, **labels).since(former.buckets(name, **labels))
                latencies[protocol_and_kind] = latencies[protocol_and_kind].plus(observed)

    for (protocol, kind, outcome), hz in rates.items():
        buckets = latencies.get((protocol, kind), _EMPTY) if outcome == "ok" else _EMPTY
        if hz:
            yield Load(kind, "", outcome, round(hz, 1), buckets.quantile(0.5), buckets.quantile(0.99), protocol)


def _non_http_requests(now: Samples, former: Samples) -> dict[tuple[str, str, str], float]:
    """The number of Redis and etcd requests between two scrapes, by protocol, kind and outcome."""
    return {
        (labels["protocol"], labels["kind"], labels["outcome"]): _increase(value, former.get(_ALL_PROTOCOLS, **labels))
        for labels, value in now.rows(_ALL_PROTOCOLS)
        if labels["protocol"] != "http"
    }


def _increase(value: float, before: float | None) -> float:
    """The increase of a counter, which starts from zero when its process restarts."""
    return value - before if before is not None and value >= before else value


def _statuses(pairs: Iterable[tuple[Samples | None, Samples | None, float]]) -> dict[str, float]:
    """HTTP responses per second by status."""
    totals: dict[str, float] = {}
    for now, former, seconds in pairs:
        assert now is not None
        assert former is not None
        for status, count in _responses_by_status(now, former).items():
            totals[status] = totals.get(status, 0.0) + count / seconds
    return {status: round(hz, 1) for status, hz in sorted(totals.items()) if hz}


def _responses_by_status(now: Samples, former: Samples) -> dict[str, float]:
    """The number of HTTP responses between two scrapes, by status. Monitoring is left out."""
    counts: dict[str, float] = {}
    for labels, value in now.rows(_STATUSES):
        if not is_monitoring(labels.get("route", "")):
            status = labels.get("status", "?")
            counts[status] = counts.get(status, 0.0) + _increase(value, former.get(_STATUSES, **labels))
    return counts
