"""Metrics: the table of all that a node exports, and their registry."""

import math
import sys
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, Literal, NamedTuple, cast

import structlog
from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder, generate_latest
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from kvstore import limits
from kvstore.telemetry.requests import RequestCounts, Requests, is_monitoring, outcome_of
from kvstore.util.reloader import Reloader

# The table of metrics: every one that a node exports, with what it means. What has no row cannot be published
# (`Metrics.watch`), and `docs/reference/metrics.md` is made from it.
#
# Names follow the conventions of Prometheus: the unit in the name, counters end in `_total`, and no label takes values
# from clients: routes, levels, outcomes, codes and members of the cluster are few.

Kind = Literal["gauge", "counter", "histogram"]


class Row(NamedTuple):
    """One metric. `name` as it is exported, a counter's with `_total`; `unit` of its value, "" for a plain number."""

    name: str
    kind: Kind
    labels: tuple[str, ...]
    unit: str
    meaning: str


def _gauge_row(name: str, meaning: str, *labels: str, unit: str = "") -> Row:
    return Row(name, "gauge", labels, unit, meaning)


def _counter_row(name: str, meaning: str, *labels: str, unit: str = "") -> Row:
    return Row(name, "counter", labels, unit, meaning)


def _histogram_row(name: str, meaning: str, *labels: str) -> Row:
    return Row(name, "histogram", labels, "seconds", meaning)


GROUPS: Final[tuple[tuple[str, tuple[Row, ...]], ...]] = (
    (
        "The node",
        (
            _gauge_row(
                "kv_node_info",
                "Always 1; the labels give the node, its cluster, its version and its feature level.",
                "node",
                "cluster_id",
                "version",
                "features",
            ),
            _gauge_row(
                "kv_alarms", "Alarms that this node has raised: divergence, clock_drift, backup_failed, ...", "code"
            ),
            _counter_row(
                "kv_log_lines_dropped_total", "Log lines dropped because standard error was not read fast enough."
            ),
        ),
    ),
    (
        "Requests",
        (
            _gauge_row(
                "kv_buffer_bytes",
                "Memory held for clients: requests, responses, messages (published), watches, http2.",
                "kind",
                unit="bytes",
            ),
            _gauge_row(
                "kv_buffer_limit_bytes",
                "The bound on memory held for clients (`buffer_bytes_max`), summed over all processes.",
                unit="bytes",
            ),
            _counter_row(
                "kv_buffer_evictions_total", "Clients that were disconnected to stay within `buffer_bytes_max`.", "kind"
            ),
            _counter_row(
                "kv_requests_total",
                "Requests of all protocols (http, redis, etcd) except monitoring, by `kind` (read, write, other) and "
                "outcome: ok, rejected (a client's error, an absent key), refused (overload), failed (as with 5xx).",
                "protocol",
                "kind",
                "outcome",
            ),
            _counter_row("kv_http_requests_total", "HTTP requests answered.", "method", "route", "status"),
            _histogram_row(
                "kv_http_request_seconds",
                "Time from the arrival of a request's head until its response is ready.",
                "method",
                "route",
                "level",
            ),
            _histogram_row(
                "kv_request_seconds",
                "Latency of requests that take a level, by `kind` (read, write) and outcome: ok, pending (level ONE, "
                "acknowledged), absent (a read), not_applied, unknown, committed (but not at its level), failed (a "
                "read).",
                "kind",
                "level",
                "outcome",
            ),
            _counter_row(
                "request_count_total",
                "HTTP requests answered, by part of the API.",
                "service",
                "method",
                "status",
            ),
            _histogram_row(
                "request_duration_seconds",
                "Latency of HTTP requests. A streamed response counts until it begins.",
                "service",
                "method",
                "status",
            ),
            _counter_row(
                "kv_slow_requests_total",
                "Requests that took longer than `slow_request_ms`; the log has the slowest of each second.",
            ),
            _gauge_row("kv_http_connections", "Open HTTP connections."),
            _gauge_row("kv_redis_connections", "Open connections of Redis clients."),
            _counter_row("kv_redis_commands_total", "Redis commands answered.", "command", "outcome"),
            _histogram_row(
                "kv_redis_wait_seconds",
                "How long a batch of Redis reads or writes waited in the node.",
                "kind",
                "level",
            ),
        ),
    ),
    (
        "etcd's API",
        (
            _gauge_row("kv_etcd_connections", "Open connections of etcd clients."),
            _counter_row("kv_etcd_requests_total", "Calls answered, by etcd's name and gRPC's code.", "method", "code"),
            _histogram_row(
                "kv_etcd_request_seconds", "Latency of etcd calls. A stream counts for its whole duration.", "method"
            ),
        ),
    ),
    (
        "Queues",
        (
            _gauge_row("kv_writes_pending", "Writes that wait here for their level."),
            _gauge_row("kv_writes_pending_bytes", "Size of the writes that wait here for their level.", unit="bytes"),
            _gauge_row("kv_proposals_waiting", "Writes that wait on the leader for the next log entry."),
            _gauge_row("kv_reads_pending", "Reads that wait here until the state is fresh enough."),
            _gauge_row("kv_peer_calls_pending", "Requests of other nodes that are being answered here."),
            _gauge_row("kv_intents_pending", "Level ONE writes of this node that it has not applied."),
            _gauge_row(
                "kv_intents_oldest_seconds",
                "Age of this node's oldest unapplied level ONE write; 0 if there is none.",
                unit="seconds",
            ),
            _counter_row("kv_intent_batches_total", "Batches of level ONE writes handed off to the leader."),
        ),
    ),
    (
        "Raft",
        (
            _gauge_row("kv_raft_term", "Current term."),
            _gauge_row("kv_raft_is_leader", "1 while this node leads."),
            _gauge_row("kv_raft_has_leader", "1 while this node knows of a leader."),
            _gauge_row("kv_raft_voters", "Voters of the configuration in effect."),
            _gauge_row(
                "kv_raft_quorum_margin",
                "How many more voters may fail, as this node sees it: reachable voters minus a majority; negative "
                "without a quorum.",
            ),
            _gauge_row("kv_raft_member_reachable", "1 while this node reaches that member.", "member"),
            _gauge_row(
                "kv_raft_member_lag_entries",
                "Entries of the leader's log that the member is not known to hold; on the leader only.",
                "member",
                unit="entries",
            ),
            _gauge_row(
                "kv_raft_member_backlog_bytes",
                "Snapshot and log that a member needs to catch up; on the leader, while the member is far behind.",
                "member",
                unit="bytes",
            ),
            _gauge_row("kv_raft_commit_index", "Highest log index known to be committed."),
            _gauge_row("kv_raft_applied_index", "Highest log index applied."),
            _gauge_row("kv_raft_last_index", "Last log index."),
            _gauge_row(
                "kv_raft_commit_stalled_seconds",
                "On the leader: for how long entries have been waiting while none was committed; 0 if none waits.",
                unit="seconds",
            ),
            _histogram_row(
                "kv_commit_seconds", "Time from the creation of a log entry on the leader until it is applied there."
            ),
            _gauge_row(
                "kv_staleness_seconds", "Age of what this node has applied; +Inf while unknown.", unit="seconds"
            ),
            _counter_row("kv_raft_leader_changes_total", "Leaders seen by this node, one for each term."),
            _counter_row("kv_raft_elections_total", "Elections that this node began."),
            _counter_row("kv_raft_elections_won_total", "Elections that this node won."),
            _counter_row(
                "kv_raft_step_downs_total",
                "Leaderships that ended: higher_term, no_majority, handed_over, no_room, stopped.",
                "reason",
            ),
            _counter_row("kv_raft_votes_granted_total", "Votes given to others."),
            _counter_row("kv_raft_dropped_messages_total", "Messages that a safety rule refused."),
            _counter_row("kv_raft_read_rounds_total", "ReadIndex rounds begun as leader."),
            _counter_row("kv_raft_reads_total", "Reads confirmed by this leader's ReadIndex rounds."),
            _counter_row("kv_read_index_questions_total", "Read index requests of this follower."),
            _counter_row("kv_read_index_forwarded_total", "Reads served by this follower's read index requests."),
            _gauge_row(
                "kv_clock_offset_seconds",
                "On the leader: by how much the wall clock of a voter is ahead of its own.",
                "member",
                unit="seconds",
            ),
        ),
    ),
    (
        "Disk",
        (
            _histogram_row("kv_journal_sync_seconds", "Duration of journal syncs."),
            _gauge_row(
                "kv_journal_sync_recent_p99_seconds",
                "The 99th percentile of sync durations in the last five minutes.",
                unit="seconds",
            ),
            _gauge_row(
                "kv_journal_sync_latest_max_seconds",
                "The longest of the last 100 syncs within five minutes, including one that has not ended.",
                unit="seconds",
            ),
            _histogram_row("kv_intent_sync_seconds", "Duration of syncs of the hint log (level ONE writes)."),
            _gauge_row("kv_journal_bytes", "Size of the journal's segments.", unit="bytes"),
            _gauge_row("kv_journal_since_snapshot_bytes", "Log that the newest snapshot does not cover.", unit="bytes"),
            _gauge_row(
                "kv_snapshot_log_limit_bytes",
                "The log size at which a snapshot is due (`snapshot_log_bytes`).",
                unit="bytes",
            ),
            _gauge_row("kv_disk_free_bytes", "Free space on the file system of the data directory.", unit="bytes"),
            _gauge_row("kv_disk_size_bytes", "Size of the file system of the data directory.", unit="bytes"),
            _gauge_row("kv_storage_full", "1 while this node has no room for new entries."),
            _counter_row("kv_snapshots_taken_total", "Snapshots taken of this node's own state."),
            _counter_row("kv_snapshot_failures_total", "Snapshots that this node failed to write."),
            _counter_row("kv_snapshots_sent_total", "Snapshots sent whole to another member."),
            _counter_row("kv_snapshots_installed_total", "Snapshots of a leader installed."),
            _counter_row("kv_backups_total", "Scheduled backups made."),
            _counter_row("kv_backup_failures_total", "Scheduled backups that failed."),
            _gauge_row("kv_backup_last_seconds", "Unix time of the last scheduled backup.", unit="seconds"),
            _gauge_row(
                "kv_backup_interval_seconds",
                "The interval between scheduled backups (`backup_every_s`).",
                unit="seconds",
            ),
            _gauge_row("kv_encryption_key_active", "Number of the key for new files; 0 for unencrypted."),
            _gauge_row(
                "kv_encryption_files", "Files of this node by the number of their key; 0 for unencrypted.", "key"
            ),
            _counter_row("kv_encryption_reloads_total", "Keys reloaded after a change.", "outcome"),
        ),
    ),
    (
        "The store",
        (
            _gauge_row("kv_store_revision", "Revision of the store."),
            _gauge_row("kv_store_keys", "Keys in the store."),
            _gauge_row("kv_data_bytes", "Estimated memory of the stored data.", unit="bytes"),
            _gauge_row("kv_data_limit_bytes", "This node's bound on stored data (`data_bytes_max`).", unit="bytes"),
            _gauge_row("kv_store_compacted_revision", "Revision below which history is forgotten."),
            _gauge_row("kv_streams", "Streams of events."),
            _gauge_row("kv_stream_events", "Events in all streams."),
            _gauge_row("kv_stream_bytes", "Size of all events, as counted against `streams_bytes_max`.", unit="bytes"),
            _gauge_row(
                "kv_stream_events_pending", "Events that were delivered and not acknowledged, over all consumer groups."
            ),
            _gauge_row("kv_stream_lag_events", "Undelivered events of the consumer group that is furthest behind."),
            _gauge_row("kv_collections", "Lists, hashes, sets and sorted sets."),
            _gauge_row(
                "kv_collections_bytes", "Estimated memory of all collections; part of the stored data.", unit="bytes"
            ),
            _gauge_row("kv_handouts", "Pops whose elements are held until the client has received them."),
            _gauge_row("kv_leases", "Leases."),
            _counter_row("kv_leases_expired_total", "Leases that this node expired as leader."),
            _gauge_row("kv_keys_with_deadline", "Keys of all types that a Redis client has given a time to live."),
            _counter_row("kv_keys_expired_total", "Keys that were deleted at their deadlines."),
            _counter_row("kv_keys_evicted_total", "Keys that Redis databases have evicted at their bounds."),
            _gauge_row("kv_expiry_overdue_seconds", "How long the oldest due key has been waiting for its expiry."),
            _gauge_row("kv_watches", "Watches open on this node."),
            _gauge_row("kv_watch_queue_changes", "Changes that wait for the readers of all watches.", unit="changes"),
            _gauge_row(
                "kv_watch_lag_revisions",
                "How many revisions the slowest watch is behind.",
                unit="revisions",
            ),
            _counter_row("kv_watches_lagged_total", "Watches that ended while their reader was too slow."),
            _gauge_row("kv_sessions_open", "Sessions of clients."),
            _gauge_row("kv_answers_kept", "Results that are stored for retries of writes."),
        ),
    ),
    (
        "Peers, TLS, auth",
        (
            _counter_row("kv_peer_bad_frames_total", "Frames from peers that could not be read."),
            _counter_row("kv_peer_truncated_frames_total", "Connections of peers that ended within a frame."),
            _counter_row("kv_peer_refused_handshakes_total", "Handshakes refused."),
            _counter_row("kv_peer_late_handshakes_total", "Handshakes that took too long."),
            _counter_row("kv_peer_reconnects_total", "Reconnections to peers."),
            _counter_row("kv_tls_handshakes_total", "TLS handshakes done.", "door"),
            _gauge_row("kv_tls_handshakes_pending", "TLS handshakes in progress.", "door"),
            _counter_row("kv_tls_refused_total", "TLS connections refused.", "door", "reason"),
            _counter_row("kv_tls_reloads_total", "Certificates reloaded after a change.", "outcome"),
            _gauge_row(
                "kv_tls_certificate_expires_seconds",
                "Unix time at which this node's certificate expires.",
                unit="seconds",
            ),
            _gauge_row("kv_auth_enabled", "1 while auth is enabled."),
            _gauge_row("kv_auth_revision", "How often users or roles have changed."),
            _counter_row("kv_auth_refused_total", "Requests that were refused: 401 and 403."),
            _counter_row("kv_audit_entries_total", "Entries of the audit log."),
            _counter_row(
                "kv_audit_lost_total",
                "Audit entries that were dropped: the queue was full, or the file could not be written.",
            ),
        ),
    ),
    (
        "Workers (requests, connections and watches above include theirs; `process_*` does not)",
        (
            _gauge_row("kv_workers", "The setting `workers`."),
            _gauge_row("kv_workers_ready", "Workers that take new connections."),
            _counter_row("kv_worker_restarts_total", "Workers that were started to replace another."),
            _gauge_row("kv_worker_connections", "Open connections of a worker, of all protocols.", "worker"),
            _counter_row("kv_worker_cpu_seconds_total", "Time that a worker spent on a CPU.", "worker", unit="seconds"),
            _gauge_row("kv_worker_resident_memory_bytes", "Resident memory size of a worker.", "worker", unit="bytes"),
        ),
    ),
    (
        "The process (`process_` and `python_` as the client library of Prometheus has them)",
        (
            _histogram_row("kv_event_loop_lag_seconds", "How late the main process runs a timer; 20 samples a second."),
            _gauge_row(
                "kv_event_loop_lag_recent_max_seconds",
                "The highest event loop lag of the last five minutes.",
                unit="seconds",
            ),
            _gauge_row("process_virtual_memory_bytes", "Virtual memory size.", unit="bytes"),
            _gauge_row("process_resident_memory_bytes", "Resident memory size.", unit="bytes"),
            _gauge_row(
                "kv_python_allocated_blocks",
                "Blocks that the interpreter has allocated. If this is flat while memory grows, the cause is "
                "fragmentation, not a leak.",
            ),
            _gauge_row("process_start_time_seconds", "Unix time at which the process started.", unit="seconds"),
            _counter_row("process_cpu_seconds_total", "Time spent on a CPU.", unit="seconds"),
            _gauge_row("process_open_fds", "Open file descriptors."),
            _gauge_row("process_max_fds", "The limit of open files."),
            _gauge_row(
                "python_info", "1; the interpreter.", "version", "implementation", "major", "minor", "patchlevel"
            ),
        ),
    ),
)

ROWS: Final = {row.name: row for _, rows in GROUPS for row in rows}

# The metrics of a host's agent (`kvfleet.agent.metrics`).
AGENT_ROWS: Final = {
    row.name: row
    for row in (
        _gauge_row(
            "fleet_agent_age_seconds",
            "The staleness of this agent's view of the services; negative until it has one.",
            unit="seconds",
        ),
        _gauge_row("fleet_agent_problems", "Problems of this agent; `GET /v1/agent` lists them."),
        _gauge_row("fleet_hosts", "Hosts whose agents are alive."),
        _gauge_row("fleet_hosts_silent", "Hosts that have instances, but whose agents are not alive."),
        _gauge_row("fleet_hosts_vanished_together", "1 while a third of the hosts are silent."),
        _gauge_row("fleet_instances_silent", "Instances on silent hosts."),
        _gauge_row("fleet_own_instances", "Instances that are registered on this host."),
        _gauge_row("fleet_own_instances_unhealthy", "Instances on this host that are not healthy."),
        _counter_row(
            "fleet_process_restarts_total", "Times that processes of this host ended by themselves.", "service"
        ),
        _gauge_row("fleet_controller", "1 on the host that is the controller, 0 on other candidates."),
        _gauge_row(
            "fleet_deployments",
            "Services by the state of their newest release; on the controller.",
            "status",
        ),
        _gauge_row("fleet_deployed_instances_wanted", "Desired instances of a service; on the controller.", "service"),
        _gauge_row("fleet_deployed_instances_ready", "Ready instances of a service; on the controller.", "service"),
        _gauge_row("fleet_deployed_instances_max", "The maximum of a scaled service; on the controller.", "service"),
        _gauge_row(
            "fleet_service_load",
            "`cpu`, `memory` or `response_ms` of a scaled service, divided by its threshold; on the controller.",
            "service",
            "figure",
        ),
        _counter_row(
            "fleet_requests_total", "Responses of this host's HAProxy, by class (`2xx`).", "service", "route", "code"
        ),
        _histogram_row(
            "fleet_request_duration_seconds", "Requests at this host's HAProxy.", "service", "method", "status"
        ),
        _counter_row(
            "fleet_requests_refused_total",
            "Requests from sources other than a service's `callers`.",
            "service",
            "caller",
        ),
        _gauge_row("fleet_requests_active", "Requests in progress at this host's HAProxy.", "service"),
        _gauge_row(
            "fleet_response_seconds",
            "Mean response time of the last 1,024 requests.",
            "service",
            "route",
            unit="seconds",
        ),
        _gauge_row("fleet_proxy_behind", "1 while HAProxy's configuration is out of date."),
        _counter_row("fleet_proxy_reloads_total", "Reloads of HAProxy."),
        _counter_row("fleet_proxy_failures_total", "Times that HAProxy was down, or rejected a change."),
    )
}


# Each server has its own registry, so that several nodes can share a process.
#
# Frequent events are counted where they happen, through an object resolved in advance (`HttpMeter`, `RedisMeter`,
# `journal_sync_seconds`). Current values are read by a callable at each scrape (`watch`).

_log = structlog.get_logger("kvstore.telemetry")

# Seconds. The lower end tells an in-memory read from one that took a round, the upper end is the default deadline.
REQUEST_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
_SYNC_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)

# The outcome of a success or a read follows from its status.
_OUTCOMES = {202: "pending", 404: "absent"}

# The metric families whose recent values are kept for the charts of the web page.
CHARTED: Final = frozenset(
    {
        "kv_requests",
        "kv_request_seconds",
        "kv_http_request_seconds",
        "kv_redis_wait_seconds",
        "kv_etcd_request_seconds",
        "kv_journal_sync_seconds",
        "kv_staleness_seconds",
        "kv_raft_commit_index",
        "kv_raft_leader_changes",
        "process_resident_memory_bytes",
        "kv_journal_bytes",
        "kv_writes_pending_bytes",
        "kv_writes_pending",
        "kv_reads_pending",
        "kv_intents_pending",
    }
)

Value = float | Mapping[str, float] | Mapping[tuple[str, ...], float] | Mapping[tuple[str, str], float]
Histograms = Mapping[tuple[str, ...], "Seconds"]


class _Watched(NamedTuple):
    row: Row
    read: Callable[[], Value | Histograms]


class _Watches(Collector):
    """Turns the callables given to `Metrics.watch` into samples at scrape time."""

    def __init__(self) -> None:
        self.watched: dict[str, _Watched] = {}

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        for row, read in self.watched.values():
            try:
                value = read()
            except Exception as failed:
                # One failing metric must not hide the others.
                _log.warning("metric_unreadable", metric=row.name, error=repr(failed))
                continue
            yield (_histogram if row.kind == "histogram" else _family)(row, cast(Any, value))


def agent_exposition(values: Mapping[str, Callable[[], Value | Histograms]], accept: str) -> tuple[bytes, str]:
    """As `Metrics.exposition`, for an agent: what `values`, by name, return now. Raises KeyError for a name without a
    row in `AGENT_ROWS`.
    """
    registry, watches = CollectorRegistry(), _Watches()
    watches.watched = {name: _Watched(AGENT_ROWS[name], read) for name, read in values.items()}
    ProcessCollector(registry=registry)
    registry.register(watches)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


def _family(row: Row, value: Value) -> Metric:
    kind = GaugeMetricFamily if row.kind == "gauge" else CounterMetricFamily
    family = kind(row.name, row.meaning, labels=row.labels or None)
    if isinstance(value, Mapping):
        for label, number in list(value.items()):
            family.add_metric([label] if isinstance(label, str) else list(label), number)
    else:
        family.add_metric([], value)
    return family


class Seconds:
    """A histogram of durations in plain numbers; the library's histograms take a lock."""

    __slots__ = ("_bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = REQUEST_BUCKETS) -> None:
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, seconds: float) -> None:
        """Add one observation."""
        self.counts[bisect_left(self._bounds, seconds)] += 1
        self.total += seconds

    def add(self, other: "Seconds") -> None:
        """Add the observations of `other`, which has the same bounds."""
        self.counts = [own + theirs for own, theirs in zip(self.counts, other.counts, strict=True)]
        self.total += other.total

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)

    def quantile_since(self, earlier: Sequence[int], share: float) -> float:
        """The lower bound of the bucket with this quantile of what was observed since `counts` were `earlier`."""
        totals = list(accumulate(now - then for now, then in zip(self.counts, earlier, strict=True)))
        return (0.0, *self._bounds)[bisect_left(totals, share * totals[-1])]

    def buckets(self) -> list[tuple[str, float]]:
        """The cumulative count for each upper bound."""
        bounds = map(floatToGoString, (*self._bounds, math.inf))
        return [*zip(bounds, map(float, accumulate(self.counts)), strict=True)]


class HttpMeter:
    """One method on one route. A request pays for additions to plain numbers: the library's own counters take a lock
    each time, which costs more than all the rest of what is measured here.
    """

    __slots__ = ("_cells", "kind", "method", "route", "service")

    def __init__(self, method: str, route: str, kind: str) -> None:
        self.method = method
        self.route = route
        self.kind = kind
        self.service = service_of(route)
        self._cells: dict[tuple[int, str, str], Seconds] = {}

    def done(self, status: int, level: str, seconds: float, outcome: str = "") -> None:
        """Counts one answered request. `level` is "" where levels mean nothing; `outcome` of an error, if it has one:
        of others it follows from the status.
        """
        cell = self._cells.get((status, level, outcome))
        if cell is None:
            cell = self._cells[status, level, outcome] = Seconds()
        cell.counts[bisect_left(REQUEST_BUCKETS, seconds)] += 1
        cell.total += seconds

    def __iter__(self) -> Iterator[tuple[int, str, str, Seconds]]:
        """(status, level, outcome, durations)."""
        for (status, level, outcome), cell in list(self._cells.items()):
            if not outcome:
                outcome = _OUTCOMES.get(status) or ("ok" if status < 400 else "failed")
            yield status, level, outcome, cell


def service_of(route: str) -> str:
    """The part of the API that `route` belongs to: its first segment after the version. A bounded set."""
    parts = route.removeprefix("/v1").strip("/").split("/")
    return parts[0].partition(".")[0] or "other"


class _Meters(Collector):
    """Collects all meters at scrape time."""

    def __init__(self) -> None:
        self.meters: list[HttpMeter] = []

    def requests(self) -> Iterator[Requests]:
        """What they have counted, without monitoring."""
        for meter in self.meters:
            for status, _, _, cell in () if is_monitoring(meter.route) else meter:
                yield Requests(meter.kind or "other", outcome_of(status), cell.count)

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        by_route: dict[tuple[str, ...], Seconds] = {}
        by_status: dict[tuple[str, ...], int] = {}
        by_outcome: dict[tuple[str, ...], Seconds] = {}
        by_service: dict[tuple[str, ...], Seconds] = {}
        for meter in self.meters:
            for status, level, outcome, cell in meter:
                by_route.setdefault((meter.method, meter.route, level), Seconds()).add(cell)
                place = meter.method, meter.route, str(status)
                by_status[place] = by_status.get(place, 0) + cell.count
                by_service.setdefault((meter.service, meter.method, str(status)), Seconds()).add(cell)
                if level and meter.kind:
                    by_outcome.setdefault((meter.kind, level, outcome), Seconds()).add(cell)
        yield _family(ROWS["kv_http_requests_total"], by_status)
        yield _family(ROWS["request_count_total"], {place: each.count for place, each in by_service.items()})
        for name, found in (
            ("kv_http_request_seconds", by_route),
            ("kv_request_seconds", by_outcome),
            ("request_duration_seconds", by_service),
        ):
            yield _histogram(ROWS[name], found)


class _Timers(Collector):
    """Collects the histograms that belong to no protocol."""

    def __init__(self) -> None:
        self.timers: dict[str, dict[tuple[str, ...], Seconds]] = {}

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        for name, found in self.timers.items():
            yield _histogram(ROWS[name], found)


def _histogram(row: Row, found: Mapping[tuple[str, ...], Seconds]) -> Metric:
    family = HistogramMetricFamily(row.name, row.meaning, labels=row.labels or None)
    for labels, seconds in found.items():
        family.add_metric(list(labels), seconds.buckets(), seconds.total)
    return family


class Sample(NamedTuple):
    """What `CHARTED` was at `time`, seconds since 1970, in the text format of /metrics."""

    time: float
    text: str


class Metrics:
    """All metrics of one server."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.recent: deque[Sample] = deque(maxlen=limits.METRICS_RECENT_SAMPLES_MAX)
        """The last minutes, so that a chart has a past when it is opened; see `Recording`."""
        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)
        self._meters = _Meters()
        self.registry.register(self._meters)
        self._timers = _Timers()
        self.registry.register(self._timers)
        self.journal_sync_seconds = self.timer("kv_journal_sync_seconds")
        self.hint_sync_seconds = self.timer("kv_intent_sync_seconds")
        self.commit_seconds = self.timer("kv_commit_seconds", bounds=REQUEST_BUCKETS)
        self._watches = _Watches()
        self.registry.register(self._watches)
        self.requests = RequestCounts()
        self.requests.add_protocol("http", self._meters.requests)
        self.watch("kv_requests_total", self.requests.totals)
        self.watch("kv_python_allocated_blocks", sys.getallocatedblocks)
        syncs = self.journal_sync_seconds
        self._sync_counts = deque([tuple(syncs.counts)], maxlen=limits.METRICS_RECENT_SYNC_SAMPLES_MAX)
        self.watch("kv_journal_sync_recent_p99_seconds", lambda: syncs.quantile_since(self._sync_counts[0], 0.99))

    def timer(self, name: str, labels: tuple[str, ...] = (), bounds: tuple[float, ...] = _SYNC_BUCKETS) -> Seconds:
        """A histogram of seconds, for these values of its labels, which must come from a bounded set."""
        timer = self._timers.timers.setdefault(name, {})[labels] = Seconds(bounds)
        return timer

    def http_meter(self, method: str, route: str, kind: str = "") -> HttpMeter:
        """The meter of `method` on `route`, a path template. Both must come from a bounded set. `kind`: read or write,
        where levels mean something.
        """
        meter = HttpMeter(method, route, kind)
        self._meters.meters.append(meter)
        return meter

    def watch(self, name: str, read: Callable[[], Value]) -> None:
        """Publishes what `read` returns at each scrape: a number, or, for a metric with labels, a number for each of
        their values (for several labels, of tuples of them).

        `name` has a row in `kvstore.telemetry.metrics`; raises KeyError otherwise, and ValueError if it is taken.
        """
        if name in self._watches.watched:
            raise ValueError(f"the metric {name} is watched already")
        self._watches.watched[name] = _Watched(ROWS[name], read)

    async def refresh(self) -> None:
        """Before a scrape: fetches what the node's other processes have counted, if it has any. Raises KvError."""

    async def recent_samples(self) -> list[Sample]:
        """The `recent` samples of the node. Raises KvError."""
        return list(self.recent)

    def exposition(self, accept: str) -> tuple[bytes, str]:
        """All samples in the text format that `accept` prefers, and the content type of that format."""
        encode, content_type = choose_encoder(accept)
        return encode(self.registry), content_type

    def record(self) -> None:
        """Record the current values of `CHARTED`, without comments and empty buckets."""
        lines = [
            line
            for line in generate_latest(_Charted(self.registry)).decode().splitlines()
            if line[0] != "#" and not ("_bucket{" in line and line.endswith(" 0.0"))
        ]
        self.recent.append(Sample(time.time(), "\n".join(lines)))
        self._sync_counts.append(tuple(self.journal_sync_seconds.counts))


class Recording(Reloader):
    """Records the metrics periodically."""

    def __init__(self, metrics: Metrics) -> None:
        super().__init__(limits.METRICS_RECENT_EVERY_S)
        self._metrics = metrics

    async def refresh(self) -> None:
        """Record the current values."""
        await self._metrics.refresh()
        self._metrics.record()


class _Charted(Collector):
    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        return (family for family in self._registry.collect() if family.name in CHARTED)
