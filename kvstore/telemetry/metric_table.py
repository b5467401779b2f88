"""The table of all metrics that a node or an agent exports, with their meanings.

A metric without a row cannot be published (`Metrics.watch`). `docs/reference/metrics.md` is generated from the table.

Names follow the conventions of Prometheus: the unit is in the name, and counters end in `_total`. No label takes values
from clients: routes, levels, outcomes, codes and members of the cluster are bounded sets.
"""

from typing import Final, Literal, NamedTuple

Kind = Literal["gauge", "counter", "histogram"]


class Row(NamedTuple):
    """One metric. `name` is the exported name, with `_total` for a counter; `unit` is "" for a plain number."""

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
                "Always 1; the labels give the node, its cluster, its version and that version's feature level.",
                "node",
                "cluster_id",
                "version",
                "features",
            ),
            _gauge_row(
                "kv_setting_info",
                "Always 1, for each node setting that is not the default, except peers and join. Secrets are hashed.",
                "name",
                "value",
            ),
            _gauge_row(
                "kv_plan_generation", "The generation of the plan that `kv cluster` has stored on this host.", "digest"
            ),
            _gauge_row("kv_feature_level", "The cluster's feature level, as this node has applied it."),
            _gauge_row("kv_feature_level_max", "The level at which this node holds the feature level; 0: no hold."),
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
            _counter_row(
                "kv_intents_superseded_total",
                "Level ONE writes of this node that a later write or delete has superseded.",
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
            _gauge_row("kv_ready", "1 while this node can serve, which means that it could answer a quorum read."),
            _gauge_row("kv_raft_voters", "Voters of the configuration in effect."),
            _gauge_row(
                "kv_raft_quorum_margin",
                "How many more voters may fail, as this node sees it: voters that it reaches and that can serve, "
                "minus a majority; negative without a quorum.",
            ),
            _gauge_row("kv_raft_election_timeout_seconds", "This node's `election_ms_min`.", unit="seconds"),
            _gauge_row(
                "kv_peer_round_trip_seconds",
                "The shortest of the last ten round trips to that member, measured once a second.",
                "member",
                unit="seconds",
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
                "Leaderships that ended: higher_term, no_majority, cannot_commit, handed_over, no_room, stopped.",
                "reason",
            ),
            _counter_row("kv_raft_votes_granted_total", "Votes given to others."),
            _counter_row("kv_raft_dropped_messages_total", "Messages that a safety rule refused."),
            _counter_row("kv_raft_read_rounds_total", "ReadIndex rounds begun as leader."),
            _counter_row("kv_raft_reads_total", "Reads confirmed by this leader. A follower's request counts once."),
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
            _gauge_row("kv_journal_memory_bytes", "Log that is in memory; the rest is read from disk.", unit="bytes"),
            _counter_row(
                "kv_snapshot_write_delays_total",
                "Times that this leader delayed writes, because its snapshot fell behind them.",
            ),
            _gauge_row(
                "kv_disk_free_wanted_bytes",
                "Free space for the log and the next snapshot. With less, snapshots are more frequent or fail.",
                unit="bytes",
            ),
            _gauge_row("kv_disk_free_bytes", "Free space on the file system of the data directory.", unit="bytes"),
            _gauge_row("kv_disk_size_bytes", "Size of the file system of the data directory.", unit="bytes"),
            _gauge_row("kv_storage_full", "1 while this node has no room for new entries."),
            _counter_row("kv_snapshots_taken_total", "Snapshots taken of this node's own state."),
            _counter_row("kv_snapshot_failures_total", "Snapshots that this node failed to write or found damaged."),
            _counter_row("kv_snapshots_sent_total", "Snapshots sent whole to another member."),
            _counter_row("kv_snapshots_installed_total", "Snapshots of a leader installed."),
            _gauge_row("kv_restored_seconds", "Unix time at which this cluster was restored, or 0.", unit="seconds"),
            _gauge_row("kv_restored_from_revision", "The revision of the backup from which it was restored."),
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
            _gauge_row(
                "kv_data_uncounted_bytes",
                "What `kv_data_bytes` omits (docs/operations/upgrades.md).",
                unit="bytes",
            ),
            _gauge_row(
                "kv_state_bytes", "Estimated memory of each table of the replicated state.", "table", unit="bytes"
            ),
            _gauge_row(
                "kv_memory_limit_bytes",
                "The lowest memory limit: of the machine, the control group or `memory_bytes_max`.",
                unit="bytes",
            ),
            _gauge_row("kv_memory_available_bytes", "Memory that is left before one of these limits.", unit="bytes"),
            _gauge_row("kv_data_limit_bytes", "This node's bound on stored data (`data_bytes_max`).", unit="bytes"),
            _gauge_row(
                "kv_database_bytes", "Memory of each Redis database that has a bound.", "database", unit="bytes"
            ),
            _gauge_row(
                "kv_database_unevictable_bytes",
                "Memory of such a database that eviction cannot free. At its bound, writes are refused.",
                "database",
                unit="bytes",
            ),
            _gauge_row(
                "kv_database_limit_bytes", "The bound of a Redis database (`dbN_bytes_max`).", "database", unit="bytes"
            ),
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
            _counter_row(
                "kv_peer_retransmissions_total", "TCP packets sent again to that member. Linux only.", "member"
            ),
            _gauge_row(
                "kv_peer_packet_loss_ratio",
                "The share of the packets to that member that were lost in the last 30 s, apart from outages. "
                "Linux only.",
                "member",
            ),
            _counter_row("kv_tls_handshakes_total", "TLS handshakes done.", "door"),
            _gauge_row("kv_tls_handshakes_pending", "TLS handshakes in progress.", "door"),
            _counter_row("kv_tls_refused_total", "TLS connections refused.", "door", "reason"),
            _counter_row("kv_tls_reloads_total", "Certificates reloaded after a change.", "outcome"),
            _gauge_row(
                "kv_tls_certificate_expires_seconds",
                "Unix time at which this node's certificate expires.",
                unit="seconds",
            ),
            _gauge_row(
                "kv_tls_ca_expires_seconds",
                "Unix time at which the CA of this node's certificate expires; of a chain, the first to expire.",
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
            _histogram_row(
                "kv_event_loop_lag_seconds", "How late the main process runs a timer, sampled at least every 40 ms."
            ),
            _gauge_row(
                "kv_event_loop_lag_recent_max_seconds",
                "The highest event loop lag of the last five minutes.",
                unit="seconds",
            ),
            _gauge_row("kv_busy_reporter_supported", "1 if this platform can run the busy reporter."),
            _gauge_row("kv_busy_reporter_connected", "1 if the busy reporter is connected to this member.", "member"),
            _counter_row("kv_busy_reporter_failures_total", "Exits, hangs and failed starts of the busy reporter."),
            _counter_row("kv_busy_reports_total", "Peers' busy reports that postponed an election or check-quorum."),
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
        _counter_row("fleet_events_dropped_total", "Events of this agent that the store has refused.", "stream"),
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
