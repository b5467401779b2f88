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
    """What `kv top` shows at one moment.

    `seconds` is the time between the rounds; 0 in a first frame, which has no rates. `statuses` are HTTP responses per
    second. `silent` are the nodes that the user has named, and whose view or metrics cannot be read.
    """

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


class _Interval(NamedTuple):
    """The metrics of one node in two rounds, and the time between them."""

    now: Samples
    former: Samples
    seconds: float


def frame(now: Sequence[Scrape], before: Sequence[Scrape]) -> Frame:
    """Compute a frame. At least one node has responded in `now`; `before` is empty for the first frame."""
    view = best([scrape.view for scrape in now if isinstance(scrape.view, ClusterView)])
    current = _by_name(now)
    former = _by_name(before)
    scraped_twice = [name for name in current if name in former]
    seconds = max((current[name].at - former[name].at for name in scraped_twice), default=0.0)
    intervals = [interval for name in scraped_twice if (interval := _interval(current[name], former[name]))]

    samples = _cluster_samples(now, view.leader)
    failed = [scrape for scrape in now if isinstance(scrape.view, Exception) or isinstance(scrape.metrics, Exception)]
    return Frame(
        leader=view.leader,
        term=view.term,
        revision=view.revision,
        commit_index=view.commit_index,
        keys=_sum(samples, "kv_store_keys", "kv_collections", "kv_streams"),
        leader_changes=_int_total(samples, "kv_raft_leader_changes_total"),
        seconds=round(seconds, 3),
        nodes=[_node(member, view, current.get(member.name), former.get(member.name)) for member in view.members],
        loads=sorted([*_loads(intervals), *_other_loads(intervals)], key=lambda load: -load.hz),
        statuses=_statuses(intervals),
        alarms=view.alarms,
        silent=sorted(scrape.name or scrape.endpoint for scrape in failed if scrape.given),
    )


def _interval(scrape: Scrape | None, before: Scrape | None) -> _Interval | None:
    """The interval between two scrapes of a node; None unless both have metrics, and time has passed."""
    if scrape is None or before is None or scrape.at <= before.at:
        return None
    if isinstance(scrape.metrics, Samples) and isinstance(before.metrics, Samples):
        return _Interval(scrape.metrics, before.metrics, scrape.at - before.at)
    return None


def _cluster_samples(scrapes: Sequence[Scrape], leader: str | None) -> Samples | None:
    """The metrics for the figures of the whole cluster: the leader's, or else any node's."""
    leader_first = sorted(scrapes, key=lambda scrape: scrape.name != leader)
    for scrape in leader_first:
        if isinstance(scrape.metrics, Samples):
            return scrape.metrics
    return None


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
    requests_hz = None
    errors_hz = None
    sync_p99_s = None
    if interval := _interval(scrape, before):
        now, former, seconds = interval
        by_status = _responses_by_status(now, former)
        other_protocols = _non_http_requests(now, former)
        failed = sum(count for status, count in by_status.items() if status >= "5")  # 5xx
        failed += sum(count for (_, _, outcome), count in other_protocols.items() if outcome == "failed")
        requests_hz = round((sum(by_status.values()) + sum(other_protocols.values())) / seconds, 1)
        errors_hz = round(failed / seconds, 1)
        sync_p99_s = now.buckets(_SYNCS).since(former.buckets(_SYNCS)).quantile(0.99)

    lag = None if member.applied_index is None else max(0, view.commit_index - member.applied_index)
    samples = _samples(scrape)
    return Node(
        name=member.name,
        role=member.role,
        reachable=member.reachable,
        applied_index=member.applied_index,
        lag=lag,
        pending=member.intents_pending,
        requests_hz=requests_hz,
        errors_hz=errors_hz,
        sync_p99_s=sync_p99_s,
        connections=_sum(samples, "kv_http_connections", "kv_redis_connections", "kv_etcd_connections"),
        watches=_int_total(samples, "kv_watches"),
        memory_bytes=_int_total(samples, "process_resident_memory_bytes"),
        disk_free_bytes=_int_total(samples, "kv_disk_free_bytes"),
        ready=member.ready,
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


def _loads(intervals: Iterable[_Interval]) -> Iterable[Load]:
    """The HTTP load by kind, level and outcome. Requests with a level use the outcome histogram if the node
    exports it.
    """
    totals: dict[tuple[str, str, str], tuple[Buckets, float]] = {}  # the latencies and the rate, by `_load_key`
    for now, former, seconds in intervals:
        has_outcomes = f"{_OUTCOMES}_count" in now
        for name in (_OUTCOMES, _REQUESTS):
            for labels, _ in now.rows(f"{name}_count"):
                key = _load_key(labels)
                is_in_outcomes = name == _REQUESTS and has_outcomes and labels.get("level")
                if key is None or is_in_outcomes:
                    continue
                observed = now.buckets(name, **labels).since(former.buckets(name, **labels))
                buckets, hz = totals.get(key, (_EMPTY, 0.0))
                totals[key] = buckets.plus(observed), hz + observed.total / seconds

    for (kind, level, outcome), (buckets, hz) in totals.items():
        if buckets.total:
            yield Load(kind, level, outcome, round(hz, 1), buckets.quantile(0.5), buckets.quantile(0.99))


def _other_loads(intervals: Iterable[_Interval]) -> Iterable[Load]:
    """The Redis and etcd load by kind and outcome. Latencies are not known by outcome, and go with "ok"."""
    rates: dict[tuple[str, str, str], float] = {}
    latencies = dict.fromkeys(_LATENCIES, _EMPTY)
    for now, former, seconds in intervals:
        for key, count in _non_http_requests(now, former).items():
            rates[key] = rates.get(key, 0.0) + count / seconds
        for protocol_and_kind, (name, rows) in _LATENCIES.items():
            for labels in rows:
                observed = now.buckets(name, **labels).since(former.buckets(name, **labels))
                latencies[protocol_and_kind] = latencies[protocol_and_kind].plus(observed)

    for (protocol, kind, outcome), hz in rates.items():
        buckets = latencies.get((protocol, kind), _EMPTY) if outcome == "ok" else _EMPTY
        if hz:
            p50_s = buckets.quantile(0.5)
            p99_s = buckets.quantile(0.99)
            yield Load(kind, level="", outcome=outcome, hz=round(hz, 1), p50_s=p50_s, p99_s=p99_s, protocol=protocol)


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


def _statuses(intervals: Iterable[_Interval]) -> dict[str, float]:
    """HTTP responses per second by status."""
    totals: dict[str, float] = {}
    for now, former, seconds in intervals:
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
