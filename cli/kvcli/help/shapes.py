"""The fields of `-o json`, which programs may rely on. A test runs the commands and compares.

Notation: `{a, b: {c}, d: [{e}]}` lists fields in order, with nested objects and arrays. NAME stands for any name.
"""

from typing import Final

_CHECK: Final = "check: {http, tcp, ttl_s, command: [], interval_s, timeout_s, rise, fall}"
_INSTANCE: Final = (
    f"id, service_name, host, port, created_at_ms, tags: [], weight, metadata: {{}}, {_CHECK}, "
    "health_status: {status, since_ms, error_message}, maintenance, configured, restarts"
)
_DEPLOYMENT: Final = (
    "release, version, status, created_at_ms, updated_at_ms, reason, log: [], deployed_by, change, skipped: {}"
)
_CLUSTER: Final = (
    "{cluster_id, node, leader, term, commit_index, revision, members: [{name, role, voter, reachable, "
    "http, peer, match_index, applied_index, intents_pending, digest: {index, value}, refusal, "
    "catch_up, priority, ready, not_ready, feature_level_known, feature_level_max, round_trip_ms, writable}], "
    "alarms: [], feature_level}"
)
_BACKUP: Final = (
    "{file, bytes, revision, compacted, keys, leases, digest, index, term, last_write, members: [], collections, "
    "streams}"
)

SHARED_FIELDS: Final = {
    "RECORD": "key, value, value_base64, create_revision, mod_revision, version, lease, stamp",
    "INSTANCE": _INSTANCE,
    "DEPLOYMENT": _DEPLOYMENT,
}
"""Runs of fields that many documents have. The reference page spells each out once."""

SHAPES: Final[dict[str, str]] = {
    "put": "{key, revision, version, level, required, acked, outcome, receipt}",
    "put --level one": "{key, revision, version, level, required, acked, outcome, receipt}",
    "get": "{key, value, value_base64, create_revision, mod_revision, version, lease, stamp}",
    "get --prefix": (
        "{revision, count, records: [{key, value, value_base64, create_revision, mod_revision, version, lease, "
        "stamp}], cursor}"
    ),
    "delete": "{key, revision, version, level, required, acked, outcome, receipt}",
    "delete --prefix": "{deleted, revision, dry_run}",
    "txn": (
        "{succeeded, revision, results: [{op, record: {key, value, value_base64, create_revision, mod_revision, "
        "version, lease, stamp}} or {op, count, more, records: [{key, value, value_base64, create_revision, "
        "mod_revision, version, lease, stamp}]} or {op, key, version} or {op, deleted}]}"
    ),
    "watch": (
        "{event, revision, key, value, value_base64, create_revision, mod_revision, version, lease, stamp} or "
        "{event, revision, key}"
    ),
    "receipt": "{id, level, state, revision, reason}",
    "lease grant": "{id, ttl_seconds}",
    "lease list": "{leases: []}",
    "lease show": "{id, ttl_seconds, remaining_seconds, keys: []}",
    "lease keep-alive": "{id, ttl_seconds}",
    "lease revoke": "{id, deleted}",
    "jobs": "{queues: [{database, library, queue, waiting, running, scheduled, failed}], truncated}",
    "status": _CLUSTER,
    "top": (
        "{leader, term, revision, commit_index, keys, leader_changes, seconds, nodes: [{name, role, reachable, "
        "applied_index, lag, pending, requests_hz, errors_hz, sync_p99_s, connections, watches, memory_bytes, "
        "disk_free_bytes, ready}], loads: [{kind, level, outcome, hz, p50_s, p99_s, protocol}], statuses, "
        "alarms: [], silent: []}"
    ),
    "doctor": (
        "{fine, exit_code, summary, checks: [{name, verdict, seen}], findings: [{check, severity, code, detail, todo}]}"
    ),
    "member list": _CLUSTER,
    "member add": "{name, peer}",
    "member remove": "{name, lost_writes}",
    "settings list": "{feature_level, settings: {NAME: {value, min, max, unit}}}",
    "settings set": "{feature_level, settings: {NAME: {value, min, max, unit}}}",
    "import": (
        "{complete, interrupted, keys, unchanged, unknown, leased, bytes, seconds, retries, longest_pause_seconds, "
        "skipped: [], failed: [], expired, verified, different: [], extra: [], deleted, unchecked: [], shortened, "
        "ignored: {}, revision}"
    ),
    "import --dry-run": "{added: [], changed: [], deleted: [], unchanged}",
    "du": (
        "{keys, memory_bytes, databases: [{database, keys, memory_bytes}], prefixes: [{prefix, database, keys, "
        "memory_bytes}], largest: [{key, type, length, memory_bytes, ttl_ms, lease, own_lease}]}"
    ),
    "snapshot save": _BACKUP,
    "snapshot verify": _BACKUP,
    "snapshot get": "{key, value, value_base64, create_revision, mod_revision, version, lease, stamp}",
    "snapshot restore": "{cluster_id, name, data_dir}",
    "compact": "{compacted}",
    "auth enable": "{auth_revision}",
    "auth disable": "{auth_revision}",
    "auth status": "{enabled, auth_revision, user, roles: []}",
    "auth rotate": "{auth_revision}",
    "user add": "{auth_revision}",
    "user delete": "{auth_revision}",
    "user list": "{users: [{name, password, roles: []}]}",
    "user passwd": "{auth_revision}",
    "user grant": "{auth_revision}",
    "user revoke": "{auth_revision}",
    "role add": "{auth_revision}",
    "role delete": "{auth_revision}",
    "role list": "{roles: [{name, permissions: [{verbs: [], start, end}]}]}",
    "role show": "{name, permissions: [{verbs: [], start, end}]}",
    "role grant": "{auth_revision}",
    "role revoke": "{auth_revision}",
    "token": "{token, user, expires_seconds}",
    "cert ca": "{cert, key, expires, hosts: []}",
    "cert node": "{cert, key, expires, hosts: []}",
    "cert client": "{cert, key, expires, hosts: []}",
    "keyring add": "{file, active, others: []}",
    "keyring move": "{file, active, others: []}",
    "cluster env": "{KV_CLUSTER_DIR, KV_ENDPOINTS}",
    "cluster status": "{dir, cluster_id, endpoints: [], nodes: [{name, http, peer, pid, data_dir, state, role}]}",
    "cluster pause": "{dir, nodes: [{name, state, pid}]}",
    "cluster resume": "{dir, nodes: [{name, state, pid}]}",
    "bench put": (
        "{workload, protocol, level, endpoints: [], redis_endpoints: [], etcd_endpoints: [], nodes, leader, "
        "clients, batch, watches, reads_percent, size_bytes, keys, seed, warmup_seconds, seconds, operations, "
        "operations_per_second, latency_ms: {p50, p90, p99, p999, worst}, by_operation: {put: {operations, latency_ms: "
        "{p50, p90, p99, p999, worst}}}, errors: [], rate: {interval_seconds, operations_per_second: []}, client: "
        "{cpu_share, bottleneck}, keys_left}"
    ),
    "odds": (
        "{p, rows: [{n, majority, documented, raft, one, quorum, all, nines: {documented, raft, one, quorum, "
        "all}, downtime_s_per_year: {documented, raft, one, quorum, all}, even_warning}]}"
    ),
}

# Commands that inject faults or take long. Their own tests check these fields.
ELSEWHERE: Final[dict[str, str]] = {
    "member unfence": "{fenced_by: []}",
    "member transfer": "{leader}",
    "elect": "{key, value, token}",
    "events publish": "{id}",
    "events follow": "{id, revision, fields: {}, fields_base64: {}}",
    "events list": "[{stream, events, bytes}]",
    "events show": (
        "{stream, events, bytes, first_id, last_id, bounds: {events, bytes, seconds, discard}, groups: [{name, after, "
        "pending, lag, missed, consumers: [{name, pending, idle_seconds}]}]}"
    ),
    "events limit": "{events, bytes, seconds, discard}",
    "events replay": "{group, ids: []} or {group, after}",
    "events dead": "[{id, revision, fields: {}}]",
    "events webhook add": "{name, stream, url}",
    "events webhook list": "[{name, stream, url, waiting, pending, signed}]",
    "events webhook remove": "{name}",
    "schedule add": "{name, cron, timezone, stream, fields, program, retry, since_ms, next, problem}",
    "schedule list": "[{name, cron, next, last, host, state, reason, problem}]",
    "schedule remove": "{name}",
    "agent remove": f"{{host, instances: [{{{_INSTANCE}}}]}}",
    "agent admit": "{user, password, roles: []}",
    "agent drain": "{host}",
    "agent undrain": "{host}",
    "deploy grant": "{user, password, roles: []}",
    "restart": f"{{service, {_DEPLOYMENT}}}",
    "stop": "{service, replicas}",
    "start": "{service, replicas}",
    "service list": "{NAME: {instances, healthy}}",
    "service show": f"[{{{_INSTANCE}, host_name, connected, healthy}}]",
    "service resolve": "[]",
    "service register": f"{{{_INSTANCE}}}",
    "service deregister": "{id}",
    "service maintenance": f"{{{_INSTANCE}}}",
    "logs": "{id, line}; with -t, new lines also have time",
    "deploy new": f"{{service, {_DEPLOYMENT}}}",
    "deploy manifest": "{apiVersion, kind, items: []}",
    "deploy kubernetes apply": "{service, release, version, status, reason}",
    "deploy kubernetes history": "[{release, version, status, reason}]",
    "deploy kubernetes remove": "{service}",
    "deploy kubernetes rollback": "{service, release, version, status, reason}",
    "deploy remove": "{service}",
    "deploy promote": f"{{service, {_DEPLOYMENT}}}",
    "deploy rollback": f"{{service, {_DEPLOYMENT}}}",
    "deploy status": (
        f"{{NAME: {{replicas, scaling, watch, good, serving, ready, restarts, problems: [], {_DEPLOYMENT}}}}}"
    ),
    "deploy history": f"[{{{_DEPLOYMENT}}}]",
    "scale": "{service, replicas} or {service, min_replicas, max_replicas}",
    "config set": f"{{service, {_DEPLOYMENT}}} or {{service, config}}",
    "config unset": f"{{service, {_DEPLOYMENT}}} or {{service, config}}",
    "config token": f"{{service, {_DEPLOYMENT}}} or {{service, config}}",
    "config trust": f"{{service, {_DEPLOYMENT}}}",
    "config rollback": f"{{service, {_DEPLOYMENT}}}",
    "config show": "{NAME: {value, encrypted, file}}",
    "config history": "[{version, when, changed: []}]",
    "config diff": "[]",
    "user admit": "{user, role, profile}",
    **{
        f"cluster {name}": "{dir, endpoints: [], bundles: [{name, host, file}]}"
        for name in ("init", "add", "replace", "renew", "set", "restore")
    },
    "cluster remove": "{dir, endpoints: [], bundles: []}",
    "cluster up": SHAPES["cluster status"],
    "cluster kill": SHAPES["cluster pause"],
    "cluster restart": SHAPES["cluster pause"],
    "cluster down": SHAPES["cluster pause"],
    "cluster partition": "{dir, links: [{from, to, state, delay_ms}]}",
    "cluster heal": "{dir, links: [{from, to, state, delay_ms}]}",
    "bench get": SHAPES["bench put"],
    "bench mixed": SHAPES["bench put"],
    "bench batch": SHAPES["bench put"],
    "bench watch": "as bench put, plus the latency of events",
    "bench failover": (
        "{dir, nodes, writers, attempt_s, kills: {rounds, median_s, p90_s, worst_s, ...}, pauses: {the same}, "
        "client: {kills, pauses}}"
    ),
    "chaos run": "the run's results.json, without faults and phases; only verdict and problem if the set-up failed",
    "chaos suite": "the suite's summary.json: runs, operations, verdicts, injections, ...",
    "chaos report": "{report}",
    "chaos simulate": (
        "{seeds, failed: [], simulated_hours, acknowledged, reads, events, expired, unknown, entries, elections, "
        "faults, crashes, delivered, lost, cut_short, redis_replies, excuses: {}, wall_seconds}"
    ),
    "chaos check": "{verdict, model, keys, ops, witness: {key, ops: []}, keys_left_out}",
    "chaos odds": "the contents of odds.json (docs/reference/reports.md)",
}

# Commands without JSON output, and the reason.
WITHOUT: Final[dict[str, str]] = {
    "serve": "it logs JSON unless the output is a terminal",
    "agent": "as serve",
    "demo": "use the exit code",
    "shell": "each command in it has its own",
    "config export": "an env file; config show has JSON",
    "run": "the output is that of the command it runs",
    "lock": "the output is that of the command it runs",
    "export": "use --format json: a list of {key, value}; docs/guides/keyspace.md describes other types",
    "member recover": "use the exit code",
    "cluster apply": "use the exit code",
    "cluster adopt": "use the exit code",
    "cluster install": "use the exit code",
    "completion": "it prints a shell script",
    "help": "it prints text",
}
