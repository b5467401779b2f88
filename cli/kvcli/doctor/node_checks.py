"""Checks of each node, by its metrics. A node whose metrics cannot be read is left out; if all are, the check is
skipped. A finding with Exit.OK is only advice; any other is a fault.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from statistics import median
from typing import Final

from kvcli.display.progress import human_bytes
from kvcli.doctor.report import Evidence, Finding, Outcome
from kvcli.exit_codes import Exit
from kvcli.help.cluster_diagnosis import catch_up_progress
from kvcli.help.sizes import duration
from kvstore.limits import DATA_ALARM_SHARE, ETCD_HISTORY_BYTES_MAX, ETCD_HISTORY_DATA_SHARE
from kvstore.model.results import ClusterView
from kvstore.tls.expiry import expired_message
from kvstore.util.plurals import plural

ROOM_SHARE_MIN: Final = 0.1
ROOM_BYTES_MIN: Final = 1 << 30  # with less free space, a disk gets advice
ROOM_BYTES_FEW: Final = 128 << 20  # with less, it counts as full
VOLUME_BASE_BYTES: Final = 150 << 20  # what a node needs without any data (docs/operations/sizing.md)
DATA_BOUND_BYTES_MIN: Final = 4 << 20  # a quarter of it is the lowest valid history_bytes_max
DATA_SHARE_MAX: Final = 0.2  # of a volume beyond VOLUME_BASE_BYTES; the rest is for the log and further snapshots
SYNC_S_SLOW: Final = 0.1
LOOP_LAG_S_LONG: Final = 0.25
CLOCK_SHARE_MAX: Final = 0.5  # a clock may be off by this share of the setting clock_drift_ms_max
CERTIFICATE_S_SOON: Final = 14 * 86_400.0
CA_S_SOON: Final = 90 * 86_400.0
FILES_SHARE_MAX: Final = 0.8
FILES_MIN: Final = 1_024
LAG_ENTRIES_MANY: Final = 10_000
GROWTH_SHARE: Final = 0.9  # a table gets advice above this share of its bound
FULL_BYTES_SHARE: Final = 0.99
WATCHES_MANY: Final = 10_000
UNCOVERED_TIMES: Final = 3.0  # the log may reach this multiple of the size at which a snapshot is due

# Metric, the replicated setting that bounds it, what it counts, and the remedy.
_TABLES: Final = (
    ("kv_leases", "leases_max", "leases", "revoke some (kv lease list), or: kv settings set leases_max N"),
    ("kv_sessions_open", "sessions_max", "sessions of clients", "close clients, and use one for a process"),
    ("kv_answers_kept", "answers_max", "answers kept", "fewer idempotency keys, or a shorter window"),
    (
        "kv_stream_bytes",
        "streams_bytes_max",
        "bytes of events",
        "bound streams (kv events limit), or: kv settings set streams_bytes_max N",
    ),
)


def metrics(evidence: Evidence) -> Outcome:
    """Which nodes' metrics can be read."""
    readable = evidence.nodes()
    unreadable: dict[str, Exception] = {}
    for scrape in evidence.scrapes:
        if scrape.name is not None and isinstance(scrape.metrics, Exception):
            unreadable[scrape.name] = scrape.metrics
    known = {member.name for view in evidence.views.values() for member in view.members if member.reachable}
    if not known:
        return Outcome(None, skipped="no endpoint answers")

    findings = [
        Finding(
            "metrics_unreadable",
            f"the metrics of {name} cannot be read ({reason})",
            "with metrics_private they need the password or token of a user: --user, KV_TOKEN",
            Exit.OK,
        )
        for name, reason in sorted(unreadable.items())
    ]

    unseen = sorted(known - set(readable) - set(unreadable))
    if unseen:
        detail = f"{', '.join(unseen)} cannot be reached from here, so the checks of single nodes leave it out"
        findings.append(Finding("nodes_unseen", detail, "name their endpoints with --endpoints", Exit.OK))
    return Outcome(f"of {_names(readable)}", findings)


def disk(evidence: Evidence) -> Outcome:
    """Free space on the data disk. For production, also whether it may fill before the bound on data is reached."""
    free = evidence.values("kv_disk_free_bytes")
    sizes = evidence.values("kv_disk_size_bytes")
    todo = "make room, or lower the bounds on history (kv settings list); a full disk refuses writes"
    findings = []
    for name, room in free.items():
        share = room / sizes[name] if sizes.get(name) else 1.0
        detail = f"{name} has {human_bytes(int(room))} of room left, {share:.0%}"
        if room < ROOM_BYTES_FEW:
            findings.append(Finding("disk_full", detail, todo))
        elif room < ROOM_BYTES_MIN or share < ROOM_SHARE_MIN:
            findings.append(Finding("disk_room", detail, todo, Exit.OK))
        elif room < (wanted := evidence.values("kv_disk_free_wanted_bytes").get(name, 0)):
            detail += f"; with less than {human_bytes(int(wanted))}, snapshots are more frequent or fail"
            findings.append(Finding("disk_room", detail, todo, Exit.OK))

    if evidence.production:
        findings += _data_bound_advice(evidence)
    return _by_node(free, lambda name: f"{human_bytes(int(free[name]))} free", findings)


def _data_bound_advice(evidence: Evidence) -> list[Finding]:
    """Deletes bring a store back from its bound at once, whereas a full volume may stay full."""
    sizes = {name: size for name, size in evidence.values("kv_disk_size_bytes").items() if size}
    bounds = evidence.values("kv_data_limit_bytes").values()
    if not sizes or not bounds:
        return []

    # Every node stores what the leader admits, and any node may lead.
    smallest = min(sizes, key=lambda name: sizes[name])
    safe_bytes = (sizes[smallest] - VOLUME_BASE_BYTES) * DATA_SHARE_MAX
    if max(bounds) <= safe_bytes:
        return []

    detail = (
        f"the volume of {smallest} ({human_bytes(int(sizes[smallest]))}) may fill before the data reaches "
        f"data_bytes_max ({human_bytes(int(max(bounds)))}), and may then stay full after deletes"
    )
    advised_bytes = min(safe_bytes, *bounds)  # a lower bound may be all that a node's memory allows
    stored_bytes = max(evidence.values("kv_data_bytes").values(), default=0)
    if safe_bytes < DATA_BOUND_BYTES_MIN or stored_bytes >= DATA_ALARM_SHARE * advised_bytes:
        todo = (
            f"enlarge the volume to {VOLUME_BASE_BYTES >> 20} MiB plus five times data_bytes_max; "
            "it is too small for a bound that suits the data"
        )
    else:
        # A history that was sized for the old bound, as by `listen_etcd`, could alone fill the new one.
        history_bytes = min(advised_bytes * ETCD_HISTORY_DATA_SHARE, ETCD_HISTORY_BYTES_MAX)
        todo = (
            f"set data_bytes_max={int(advised_bytes) >> 20}MiB on all nodes (kv cluster set), and keep "
            f"history_bytes_max within {int(history_bytes) >> 20}MiB (kv settings set); or enlarge the volume"
        )
    return [Finding("data_bound", detail, todo, Exit.OK)]


def memory(evidence: Evidence) -> Outcome:
    """Clients that were cut off for their buffers. Stored data is only shown: near its bound, nodes raise alarms."""
    used = evidence.values("kv_data_bytes")
    bounds = evidence.values("kv_data_limit_bytes")
    findings = [
        Finding(
            "clients_evicted",
            f"{name} has cut off {count:,.0f} clients since its start, because their buffers took too much memory",
            "look for clients that do not read their responses, or raise buffer_bytes_max",
            Exit.OK,
        )
        for name, samples in evidence.nodes("kv_buffer_evictions_total").items()
        if (count := samples.total("kv_buffer_evictions_total"))
    ]
    return _by_node(
        bounds, lambda name: f"{human_bytes(int(used[name]))} of {human_bytes(int(bounds[name]))}", findings
    )


def sync(evidence: Evidence) -> Outcome:
    """The slowest of each node's last syncs."""
    slowest = evidence.values("kv_journal_sync_latest_max_seconds")
    findings = [
        Finding(
            "disk_slow",
            f"recent syncs of {name} took up to {duration(seconds)}",
            "give it a faster or a dedicated disk: docs/runbooks/alerts.md#kvfsyncslow",
            Exit.OK,
        )
        for name, seconds in slowest.items()
        if seconds >= SYNC_S_SLOW
    ]
    return _by_node(slowest, lambda name: duration(slowest[name]), findings)


def event_loop(evidence: Evidence) -> Outcome:
    """The largest lag of the event loop in the last five minutes, and whether long turns are reported."""
    lags = evidence.values("kv_event_loop_lag_recent_max_seconds")
    findings = [
        Finding(
            "event_loop_lags",
            f"{name} stalled for {duration(seconds)} in the last five minutes, which can cause an election",
            "give it a processor of its own, and no swap: docs/runbooks/alerts.md#kveventlooplags",
            Exit.OK,
        )
        for name, seconds in lags.items()
        if seconds >= LOOP_LAG_S_LONG
    ]
    return _by_node(lags, lambda name: f"lag {duration(lags[name])}", findings + _unreported_turns(evidence))


def _unreported_turns(evidence: Evidence) -> list[Finding]:
    findings = []
    for name, samples in evidence.nodes("kv_busy_reporter_supported").items():
        connections = samples.rows("kv_busy_reporter_connected")
        missing = sorted(labels["member"] for labels, is_connected in connections if not is_connected)
        if not samples.get("kv_busy_reporter_supported"):
            problem = "cannot run on its platform"
            advice = "run the node on Linux, with /proc mounted"
        elif missing:
            problem = f"is not connected to {', '.join(missing)}"
            advice = "look for busy_reporter in the node's log"
        else:
            continue
        detail = f"the busy reporter of {name} {problem}, so a large write can cause an election"
        findings.append(Finding("no_busy_reports", detail, f"{advice}: docs/operations/load.md#busy-reports", Exit.OK))
    return findings


def clocks(evidence: Evidence) -> Outcome:
    """Clock offsets, which the leader measures once a second."""
    offsets: dict[str, float] = {}
    for samples in evidence.nodes("kv_clock_offset_seconds").values():
        offsets |= {labels.get("member", "?"): value for labels, value in samples.rows("kv_clock_offset_seconds")}
    if len(offsets) < 2:
        return Outcome(None, skipped="no leader reports more than one clock")

    median_offset = median(offsets.values())
    deviations = {name: offset - median_offset for name, offset in offsets.items()}
    allowed_s = evidence.setting("clock_drift_ms_max") / 1000 * CLOCK_SHARE_MAX
    findings = [
        Finding(
            "clock_off",
            f"the clock of {name} is {offset:+.2f} s from the others",
            "synchronize it with NTP or chrony: writes at level one are ordered by it",
            Exit.OK,
        )
        for name, offset in deviations.items()
        if abs(offset) > allowed_s
    ]
    spread_s = max(deviations.values()) - min(deviations.values())
    return Outcome(f"{_names(deviations)} within {duration(spread_s)}", findings)


def versions(evidence: Evidence) -> Outcome:
    """Whether all nodes run the same version."""
    running = _info(evidence, "version")
    if not running:
        return Outcome(None, skipped="no node reports its version")

    summary = "; ".join(f"{version} on {', '.join(sorted(names))}" for version, names in sorted(running.items()))
    findings = []
    if len(running) > 1:
        todo = "finish the upgrade: docs/operations/upgrades.md"
        findings.append(Finding("versions_differ", f"versions differ: {summary}", todo, Exit.OK))
    return Outcome(summary, findings)


def certificates(evidence: Evidence) -> Outcome:
    """The remaining validity of the nodes' certificates."""
    ends = evidence.values("kv_tls_certificate_expires_seconds")
    if not ends:
        return Outcome(None, skipped="no node uses TLS")

    findings = []
    for name, end_s in ends.items():
        left_s = end_s - evidence.now_s
        todo = f"kv cluster renew, or kv cert node {name} --host HOST --force; the node reloads the new files"
        ca_end_s = evidence.values("kv_tls_ca_expires_seconds").get(name, math.inf)
        if end_s >= ca_end_s:
            todo = "it ends with its CA, so renewing it does not help: docs/operations/tls.md#replace-the-ca"

        if left_s <= 0:
            detail, _, remedy = expired_message(name, end_s).partition("; ")
            findings.append(Finding("certificate_expired", detail, remedy))
        elif left_s < CERTIFICATE_S_SOON:
            detail = f"the certificate of {name} expires in {duration(left_s)}"
            findings.append(Finding("certificate_expires", detail, todo, Exit.OK))
    return _by_node(ends, lambda name: f"{duration(max(0.0, ends[name] - evidence.now_s))} left", findings)


def certificate_authority(evidence: Evidence) -> Outcome:
    """The remaining validity of the CA. Replacing it involves every client, so the advice comes early."""
    end_s = min(evidence.values("kv_tls_ca_expires_seconds").values(), default=math.inf)
    if end_s == math.inf:
        return Outcome(None, skipped="no node reports it")

    left_s = end_s - evidence.now_s
    date = time.strftime("%Y-%m-%d", time.gmtime(end_s))
    validity = f"expires on {date}, in {duration(left_s)}" if left_s > 0 else f"expired on {date}"
    if left_s >= CA_S_SOON:
        return Outcome(validity)

    detail = f"the CA {validity}, and all its certificates with it"
    todo = "replace it: docs/operations/tls.md#replace-the-ca"
    exit_code = Exit.OK if left_s >= CERTIFICATE_S_SOON else Exit.ABSENT
    return Outcome(validity, [Finding("ca_expires", detail, todo, exit_code)])


def files(evidence: Evidence) -> Outcome:
    """Open file descriptors against their limit."""
    opened = evidence.values("process_open_fds")
    allowed = evidence.values("process_max_fds")
    findings = []
    for name, limit in allowed.items():
        todo = "raise it: ulimit -n, or LimitNOFILE of its systemd unit"
        if (count := opened.get(name, 0.0)) > FILES_SHARE_MAX * limit:
            detail = f"{name} has {count:,.0f} files open, of {limit:,.0f} allowed"
            findings.append(Finding("files_open", detail, todo))
        elif limit < FILES_MIN:
            findings.append(Finding("files_few", f"{name} may open {limit:,.0f} files only", todo, Exit.OK))
    return _by_node(allowed, lambda name: f"{opened.get(name, 0.0):,.0f} of {allowed[name]:,.0f}", findings)


def lag(evidence: Evidence) -> Outcome:
    """Members that are far behind, and whether they are catching up."""
    if not evidence.views:
        return Outcome(None, skipped="no endpoint answers")

    behind: dict[str, int] = {}  # how many entries each member lacks, in the view that is most favourable to it
    catching_up: dict[str, dict[str, int]] = {}
    for view in evidence.views.values():
        if isinstance(view, ClusterView):
            for member in view.members:
                if member.catch_up is not None:
                    catching_up[member.name] = member.catch_up
                if member.reachable and member.applied_index is not None:
                    entries = view.commit_index - member.applied_index
                    behind[member.name] = min(behind.get(member.name, entries), entries)

    findings = [
        Finding(
            "lag",
            f"{name} is {entries:,} entries behind",
            "wait until it has caught up; if it does not, check its disk and its network",
            Exit.OK,
        )
        for name, entries in sorted(behind.items())
        if entries > LAG_ENTRIES_MANY and name not in catching_up
    ]
    findings += [_catching_up(name, catch_up) for name, catch_up in sorted(catching_up.items())]
    return _by_node(behind, lambda name: plural(max(0, behind[name]), "entry", "entries"), findings)


def _catching_up(name: str, catch_up: dict[str, int]) -> Finding:
    progress = catch_up_progress(name, catch_up)
    if catch_up["snapshot_bytes"] and (installed := catch_up["snapshots_installed"]):
        detail = f"{progress}; this is its snapshot number {installed + 1} in a row, so writes outrun it"
        return Finding("cannot_catch_up", detail, "write less for a while, or give it a faster network or disk")
    return Finding("catching_up", progress, "wait; kv status --watch shows the progress", Exit.OK)


def growth(evidence: Evidence) -> Outcome:
    """Tables and logs that approach their bounds."""
    findings = []
    table_sizes = []
    for metric, setting, unit, todo in _TABLES:
        bound = evidence.setting(setting)
        values = evidence.values(metric)
        if not values:
            continue
        largest = max(values.values())
        table_sizes.append(f"{largest:,.0f} {unit}")
        # No event fits exactly, so the last bytes below the bound are never used.
        full_at = bound * FULL_BYTES_SHARE if metric.endswith("_bytes") else bound
        if largest >= full_at:
            detail = f"{largest:,.0f} {unit}, of {bound:,} at most: new ones are refused"
            findings.append(Finding("bound_reached", detail, todo))
        elif largest > GROWTH_SHARE * bound:
            detail = f"{largest:,.0f} {unit}, of {bound:,} at most; beyond that, new ones are refused"
            findings.append(Finding("growth", detail, todo, Exit.OK))

    snapshot_at = evidence.values("kv_snapshot_log_limit_bytes")
    for name, size in evidence.values("kv_journal_since_snapshot_bytes").items():
        if name in snapshot_at and size > UNCOVERED_TIMES * snapshot_at[name]:
            detail = f"{name} has {human_bytes(int(size))} of log that no snapshot covers"
            todo = "its snapshots fail or are slow: check its log and its free disk space"
            findings.append(Finding("log_uncovered", detail, todo))

    for name, count in evidence.values("kv_watches").items():
        if count > WATCHES_MANY:
            detail = f"{count:,.0f} watches are open on {name}"
            findings.append(Finding("growth", detail, "look for a client that does not close its watches", Exit.OK))

    if not table_sizes:
        return Outcome(None, skipped="no node reports its sizes")
    return Outcome(", ".join(table_sizes), findings)


def _info(evidence: Evidence, label: str) -> dict[str, list[str]]:
    """Node names by the value of a label of `kv_node_info`."""
    names: dict[str, list[str]] = defaultdict(list)
    for name, samples in evidence.nodes("kv_node_info").items():
        for labels, _ in samples.rows("kv_node_info"):
            names[labels.get(label, "?")].append(name)
    return names


def _by_node(values: Mapping[str, object], describe: Callable[[str], str], findings: list[Finding]) -> Outcome:
    """An outcome whose summary names each node of `values`, followed by `describe(node)`."""
    if not values:
        return Outcome(None, skipped="no node reports it")
    return Outcome(", ".join(f"{name} {describe(name)}" for name in sorted(values)), findings)


def _names(by_node: Mapping[str, object]) -> str:
    return ", ".join(sorted(by_node)) or "none"
