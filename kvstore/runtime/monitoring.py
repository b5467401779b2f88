"""A server's periodic checks, and the metrics that it publishes about its parts."""

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import kvstore
from kvstore.auth import Authenticator
from kvstore.config import ServerConfig
from kvstore.config.summary import summarize
from kvstore.encryption.envelope import Vault
from kvstore.encryption.reloader import KeyReloader
from kvstore.model.features import LEVEL
from kvstore.model.lineage import BACKUP_REVISION
from kvstore.node.backups.backup_schedule import ScheduledBackups
from kvstore.node.base.alarms import CERTIFICATE_EXPIRED, Alarm
from kvstore.node.health.database_alarms import update_database_alarms, update_table_alarm
from kvstore.node.local.watches import Watches
from kvstore.node.node import Node
from kvstore.raft.busy_reports import BusyReports
from kvstore.runtime.busy_reporter import BusyReporter
from kvstore.runtime.memory_guard import MemoryGuard
from kvstore.state.effects.eviction_policies import DatabaseUsage
from kvstore.storage.disk import OsDisk
from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.logging import dropped_lines
from kvstore.telemetry.metrics import Metrics, Value
from kvstore.tls.expiry import expired_message
from kvstore.tls.reloader import CertificateReloader
from kvstore.transport.packet_loss import LossMonitor
from kvstore.transport.peers import PeerTransport
from kvstore.util.memory_budget import MemoryBudget
from kvstore.util.tasks import Tasks

CHECK_EVERY_S: Final = 1.0
# How often the leader compares the members' digests, which they compute anyway.
COMPARE_EVERY_S: Final = 15.0


class Monitor:
    """Periodic checks for conditions that no request would reveal: stored data near its bound, an expired certificate,
    the node's removal, members that are stuck or distant, and replicas that differ.
    """

    def __init__(self, node: Node, loop: asyncio.AbstractEventLoop, tls: CertificateReloader | None = None) -> None:
        self._node = node
        self._loop = loop
        self._tls = tls
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = Tasks("monitoring", loop)
        self._latest_runs: dict[Callable[[], object], asyncio.Task[None]] = {}
        self._compared_s = loop.time()

    def start(self) -> None:
        """Schedule the next check."""
        self._timer = self._loop.call_later(CHECK_EVERY_S, self._check)

    def close(self) -> None:
        """Stop."""
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.cancel()

    def _check(self) -> None:
        self.start()  # schedules the next check

        node = self._node
        node.quota.update_alarms()
        update_database_alarms(node.alarms, node.name, node.machine.database_usage())
        update_table_alarm(node.alarms, node.name, node.machine.contents.full_tables(node.clock.wall_ms()))
        if self._tls is not None:
            self._check_certificate(self._tls.contexts.expires_s)

        # These may outlast the interval, so each starts again only after its last run has ended.
        for check in (self._check_peers, self._node.peer_poll.run_once, self._node.divergence.run_once):
            if check not in self._latest_runs or self._latest_runs[check].done():
                self._latest_runs[check] = self._tasks.start(check())

    def _check_certificate(self, expires_s: float) -> None:
        name = self._node.name
        alarms = self._node.alarms
        if expires_s <= time.time():
            alarms.set(Alarm(CERTIFICATE_EXPIRED, name, expired_message(name, expires_s)))
        else:
            alarms.clear(CERTIFICATE_EXPIRED, name)

    async def _check_peers(self) -> None:
        if not self._node.engine.leads:
            await self._node.removal.check()
        elif self._loop.time() - self._compared_s > COMPARE_EVERY_S:
            self._compared_s = self._loop.time()
            await self._node.cluster()  # compares the digests of the members that respond, and raises the alarm


# The metrics of a server's parts (`kvstore.telemetry.metrics`). Their values are read at each scrape.


def publish_node(metrics: Metrics, node: Node, transport: PeerTransport, cluster_id: str) -> None:
    """Publish the metrics of consensus, the store and the queues."""
    engine = node.engine
    reads = node.read_index
    stats = transport.stats
    trace = node.trace
    info: dict[tuple[str, ...], float] = {(node.name, cluster_id, kvstore.__version__, str(LEVEL)): 1.0}
    table: tuple[tuple[str, Callable[[], Value]], ...] = (
        ("kv_node_info", lambda: info),
        ("kv_feature_level", lambda: node.machine.feature_level),
        ("kv_feature_level_max", lambda: node.announcements.own.feature_level_max or 0),
        ("kv_alarms", node.alarms.counts),
        ("kv_log_lines_dropped_total", dropped_lines),
        ("kv_raft_term", lambda: engine.term),
        ("kv_raft_is_leader", lambda: int(engine.leads)),
        ("kv_raft_has_leader", lambda: int(engine.leader is not None)),
        ("kv_ready", lambda: int(node.ready() is None)),  # `ready` returns the reason why the node is not
        ("kv_raft_commit_stalled_seconds", lambda: node.commit_watchdog.stalled_s),
        ("kv_raft_voters", lambda: len(engine.configuration.voters)),
        ("kv_raft_quorum_margin", lambda: node.peer_poll.quorum_margin(self_is_healthy=node.why_unhealthy() is None)),
        ("kv_peer_round_trip_seconds", node.peer_poll.round_trips_s),
        ("kv_restored_seconds", lambda: node.machine.contents.restored_ms / 1000),
        ("kv_restored_from_revision", lambda: node.machine.settings.get(BACKUP_REVISION, 0)),
        ("kv_raft_member_reachable", lambda: _reachable(node)),
        ("kv_raft_member_lag_entries", lambda: _lag(node)),
        ("kv_raft_member_backlog_bytes", lambda: _backlogs(node)),
        ("kv_raft_commit_index", lambda: engine.status().commit_index),
        ("kv_raft_applied_index", lambda: engine.applied_index),
        ("kv_raft_last_index", lambda: engine.status().last_index),
        ("kv_raft_leader_changes_total", lambda: engine.leader_changes_total),
        ("kv_raft_elections_total", lambda: trace.counts["election"]),
        ("kv_raft_elections_won_total", lambda: trace.counts["leads"]),
        ("kv_raft_step_downs_total", lambda: {reason: float(count) for reason, count in trace.reasons.items()}),
        ("kv_raft_votes_granted_total", lambda: trace.counts["vote_granted"]),
        ("kv_raft_dropped_messages_total", lambda: engine.dropped_total),
        ("kv_raft_read_rounds_total", lambda: engine.reads_served()[0]),
        ("kv_raft_reads_total", lambda: engine.reads_served()[1]),
        ("kv_read_index_questions_total", lambda: reads.requests_total),
        ("kv_read_index_forwarded_total", lambda: reads.forwarded_total),
        ("kv_clock_offset_seconds", lambda: _offsets(node)),
        ("kv_staleness_seconds", engine.staleness_s),
        ("kv_store_revision", lambda: node.machine.revision),
        ("kv_store_keys", lambda: len(node.machine)),
        ("kv_data_bytes", lambda: node.machine.contents.data_bytes()),
        ("kv_data_uncounted_bytes", lambda: node.machine.contents.uncounted_bytes()),
        (
            "kv_state_bytes",
            lambda: {name: float(size) for name, size in node.machine.contents.memory_by_table().items()},
        ),
        ("kv_data_limit_bytes", lambda: node.quota.bytes_max),
        ("kv_database_bytes", lambda: _by_database(node, lambda usage: usage.size)),
        ("kv_database_unevictable_bytes", lambda: _by_database(node, lambda usage: usage.unevictable)),
        ("kv_database_limit_bytes", lambda: _by_database(node, lambda usage: usage.bytes_max)),
        ("kv_store_compacted_revision", lambda: node.machine.history.compacted),
        ("kv_streams", lambda: len(node.machine.streams)),
        ("kv_stream_events", lambda: node.machine.streams.events),
        ("kv_collections", lambda: len(node.machine.collections)),
        ("kv_collections_bytes", lambda: node.machine.collections.bytes),
        ("kv_handouts", lambda: len(node.machine.collections.handouts)),
        ("kv_stream_bytes", lambda: node.machine.streams.bytes),
        ("kv_stream_events_pending", lambda: node.machine.streams.pending),
        ("kv_stream_lag_events", lambda: node.machine.streams.lag),
        ("kv_leases", lambda: len(node.machine.leases)),
        ("kv_leases_expired_total", lambda: node.leases.expired_total),
        ("kv_keys_with_deadline", lambda: node.machine.deadlines.key_count),
        ("kv_keys_expired_total", lambda: node.machine.deadlines.expired_total),
        ("kv_keys_evicted_total", lambda: node.machine.deadlines.evicted_total),
        ("kv_expiry_overdue_seconds", lambda: node.expiry.overdue_s),
        ("kv_sessions_open", lambda: len(node.machine.sessions)),
        ("kv_answers_kept", lambda: node.machine.contents.count_kept_results()),
        ("kv_intents_pending", lambda: node.hints_pending),
        ("kv_intents_oldest_seconds", lambda: node.oldest_hint_age_s),
        ("kv_intents_superseded_total", lambda: node.hints_superseded_total),
        ("kv_intent_batches_total", lambda: node.handoff.batches_total),
        ("kv_writes_pending", lambda: node.writes_pending[0]),
        ("kv_writes_pending_bytes", lambda: node.writes_pending[1]),
        ("kv_proposals_waiting", lambda: node.proposals_waiting),
        ("kv_reads_pending", lambda: node.reads.open),
        ("kv_peer_calls_pending", lambda: node.calls_pending),
        ("kv_peer_bad_frames_total", lambda: stats.bad_frames),
        ("kv_peer_truncated_frames_total", lambda: stats.truncated_frames),
        ("kv_peer_refused_handshakes_total", lambda: stats.handshakes_refused),
        ("kv_peer_late_handshakes_total", lambda: stats.handshakes_late),
        ("kv_peer_reconnects_total", lambda: stats.reconnects),
    )
    for name, read in table:
        metrics.watch(name, read)
    publish_watches(metrics, node.watches)


def publish_packet_loss(metrics: Metrics, monitor: LossMonitor) -> None:
    """Publish the retransmissions and the packet loss on the way to each peer."""
    metrics.watch("kv_peer_retransmissions_total", monitor.retransmissions)
    metrics.watch("kv_peer_packet_loss_ratio", monitor.loss_ratios)


def publish_watches(metrics: Metrics, watches: Watches) -> None:
    """Publish the metrics of this process's watches."""
    metrics.watch("kv_watches", lambda: len(watches))
    metrics.watch("kv_watch_queue_changes", lambda: watches.queued_changes_and_lag()[0])
    metrics.watch("kv_watch_lag_revisions", lambda: watches.queued_changes_and_lag()[1])
    metrics.watch("kv_watches_lagged_total", lambda: watches.lagged_total)


def publish_buffers(metrics: Metrics, budget: MemoryBudget) -> None:
    """Publish the memory that this process holds for its clients."""
    metrics.watch("kv_buffer_bytes", budget.usage)
    metrics.watch("kv_buffer_limit_bytes", lambda: budget.bytes_max)
    metrics.watch("kv_buffer_evictions_total", lambda: budget.evictions)


def publish_settings(metrics: Metrics, config: ServerConfig) -> None:
    """Publish the metrics of the settings with which the node runs."""
    metrics.watch("kv_raft_election_timeout_seconds", lambda: config.election_ms_min / 1000)
    rows: dict[tuple[str, ...], float] = dict.fromkeys(summarize(config).items(), 1.0)
    metrics.watch("kv_setting_info", lambda: rows)
    if config.tls_cert:
        metrics.watch("kv_plan_generation", lambda: _plan_generation(Path(config.tls_cert).with_name("generation")))


def _plan_generation(path: Path) -> dict[str, float]:
    """The installer of bundles keeps this file next to the certificate, and changes it while the node runs."""
    try:
        number, generation_id = path.read_text(encoding="ascii").split()
        return {generation_id: int(number)}
    except OSError, ValueError:
        return {}


def publish_memory(metrics: Metrics, guard: MemoryGuard) -> None:
    """Publish the node's limits on memory."""
    metrics.watch("kv_memory_limit_bytes", lambda: min(limit.total_bytes for limit in guard.current_limits()))
    metrics.watch("kv_memory_available_bytes", lambda: min(limit.available_bytes for limit in guard.current_limits()))


def publish_disk(metrics: Metrics, node: Node, config: ServerConfig) -> None:
    """Publish the metrics of the journal, the snapshots and free disk space."""

    def disk_size_bytes() -> float:
        stats = os.statvfs(config.data_dir)
        return float(stats.f_frsize * stats.f_blocks)

    for name, read in (
        ("kv_journal_bytes", lambda: node.journal_bytes),
        ("kv_journal_since_snapshot_bytes", lambda: node.compaction.log_bytes_since_snapshot),
        ("kv_snapshot_log_limit_bytes", lambda: node.compaction.interval.bytes),
        ("kv_journal_memory_bytes", lambda: node.raft_log.memory_bytes),
        ("kv_snapshot_write_delays_total", lambda: node.compaction.pacing.delays_total),
        ("kv_disk_free_wanted_bytes", lambda: node.compaction.interval.free_bytes_wanted),
        ("kv_disk_free_bytes", lambda: OsDisk().free_bytes(config.data_dir)),
        ("kv_disk_size_bytes", disk_size_bytes),
        ("kv_storage_full", lambda: int(node.engine.full)),
        ("kv_snapshots_taken_total", lambda: node.compaction.taken_total),
        ("kv_snapshot_failures_total", lambda: node.compaction.failed_total),
        ("kv_snapshots_sent_total", lambda: node.trace.counts["snapshot_sent"]),
        ("kv_snapshots_installed_total", lambda: node.compaction.installed_total),
    ):
        metrics.watch(name, read)


def publish_auth(metrics: Metrics, node: Node, gate: Authenticator) -> None:
    """Publish the metrics of authentication."""
    metrics.watch("kv_auth_enabled", lambda: int(gate.enabled))
    metrics.watch("kv_auth_revision", lambda: node.machine.auth.revision)
    metrics.watch("kv_auth_refused_total", lambda: gate.denied_total)


def publish_audit(metrics: Metrics, audit: AuditLog) -> None:
    """Publish the metrics of the audit log."""
    metrics.watch("kv_audit_entries_total", lambda: audit.written_total)
    metrics.watch("kv_audit_lost_total", lambda: audit.lost_total)


def publish_handshakes(metrics: Metrics, tls: CertificateReloader) -> None:
    """Publish the counts of this process's TLS handshakes."""
    metrics.watch("kv_tls_handshakes_total", lambda: tls.counts.handshakes)
    metrics.watch("kv_tls_refused_total", lambda: tls.counts.refused)
    metrics.watch("kv_tls_handshakes_pending", lambda: tls.counts.pending)


def publish_tls(metrics: Metrics, tls: CertificateReloader) -> None:
    """Publish the metrics of TLS handshakes and certificates."""
    publish_handshakes(metrics, tls)
    metrics.watch("kv_tls_reloads_total", lambda: tls.counts.reloads)
    metrics.watch("kv_tls_certificate_expires_seconds", lambda: tls.contexts.expires_s)
    metrics.watch("kv_tls_ca_expires_seconds", lambda: tls.contexts.ca_expires_s)


def publish_keys(metrics: Metrics, vault: Vault, keys: KeyReloader, node: Node) -> None:
    """Publish the metrics of encryption at rest."""

    def files_by_key() -> dict[str, float]:
        key_numbers = (0, *vault.numbers)  # 0 stands for files that are not encrypted
        return {str(number): node.renewal.in_use().get(number, 0) for number in key_numbers}

    metrics.watch("kv_encryption_key_active", lambda: vault.active)
    metrics.watch("kv_encryption_files", files_by_key)
    metrics.watch("kv_encryption_reloads_total", lambda: keys.reloads)


def publish_busy_reports(metrics: Metrics, reporter: BusyReporter, reports: BusyReports) -> None:
    """Publish the state of this node's busy reporter, and the number of its peers' reports."""
    metrics.watch("kv_busy_reporter_supported", lambda: reporter.is_supported)
    metrics.watch("kv_busy_reporter_connected", reporter.connections)
    metrics.watch("kv_busy_reporter_failures_total", lambda: reporter.failures_total)
    metrics.watch("kv_busy_reports_total", lambda: reports.accepted_total)


def publish_backups(metrics: Metrics, scheduled: ScheduledBackups) -> None:
    """Publish the metrics of scheduled backups."""
    metrics.watch("kv_backups_total", lambda: scheduled.made_total)
    metrics.watch("kv_backup_failures_total", lambda: scheduled.failed_total)
    metrics.watch("kv_backup_last_seconds", lambda: scheduled.last_s)
    metrics.watch("kv_backup_interval_seconds", lambda: scheduled.schedule.every_s)


def _by_database(node: Node, value: Callable[[DatabaseUsage], int]) -> dict[str, float]:
    return {str(database): value(usage) for database, usage in node.machine.database_usage().items()}


def _reachable(node: Node) -> dict[str, float]:
    unreachable = set(node.unreachable())

    def is_reachable(name: str) -> bool:
        return name == node.name or (name not in unreachable and node.engine.peer(name) is not None)

    return {member.name: float(is_reachable(member.name)) for member in node.engine.configuration.members}


def _lag(node: Node) -> dict[str, float]:
    status = node.engine.status()
    return {name: float(max(0, status.last_index - match)) for name, match in status.match.items()}


def _backlogs(node: Node) -> dict[str, float]:
    """The bytes that each member has yet to receive: the rest of its snapshot, and the log."""
    return {
        name: float(backlog.snapshot_bytes - backlog.snapshot_received_bytes + backlog.log_bytes)
        for name, backlog in node.engine.backlogs().items()
    }


def _offsets(node: Node) -> dict[str, float]:
    if not node.engine.leads:
        return {}
    return {name: ms / 1_000 for name, ms in node.clock_monitor.offsets_ms.items()}
