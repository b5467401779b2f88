"""Observability of a running cluster: every metric in the table, protocol events, and slow request logs."""

import base64
import json
import os
import re
import ssl
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvcluster.lifecycle import bring_up
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.programs import fault_agent
from kvstore.client import Client, traced
from kvstore.telemetry.metric_table import ROWS
from tests.support.steady import PATIENCE_S, STEADY, wait_for

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def metric_names(text: str) -> set[str]:
    return set(re.findall(r"^# TYPE (\S+) ", text, re.MULTILINE))


def test_a_node_exports_every_metric_of_the_table_and_no_other(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_text(f"1 {base64.b64encode(os.urandom(32)).decode()}\n")
    keys.chmod(0o600)
    settings = {
        "KV_AUDIT_LOG": str(tmp_path / "audit"),
        "KV_BACKUP_DIR": str(tmp_path),
        "KV_ENCRYPTION_KEY_FILE": str(keys),
    }
    cluster = bring_up(tmp_path / "c", nodes=1, env=settings, redis=True, etcd=True, tls=True)

    try:
        assert cluster.tls is not None
        with Client(cluster.endpoints, tls=cluster.tls) as client:
            client.put(b"a", b"1")
        context = ssl.create_default_context(cafile=cluster.tls.cacert)
        range_url = f"https://{cluster.topology.nodes[0].etcd}/v3/kv/range"
        with urlopen(range_url, b'{"key":"YQ=="}', context=context) as response:
            assert b'"value":"MQ=="' in response.read()
        with urlopen(cluster.endpoints[0] + "/metrics", context=context) as response:
            text = response.read().decode()
    finally:
        cluster.down()

    rows = {name: row for name, row in ROWS.items() if not name.startswith("kv_worker")}  # see test_workers.py
    assert metric_names(text) == set(rows)
    for name, row in rows.items():
        kind = re.search(rf"^# TYPE {name} (\S+)$", text, re.MULTILINE)
        assert kind is not None
        assert kind[1] == row.kind, name
        for sample in re.findall(rf"^{name}(?:_bucket|_sum|_count)?{{(.*)}} \S+$", text, re.MULTILINE):
            labels = set(re.findall(r'(\w+)="', sample)) - ({"le"} if row.kind == "histogram" else set())
            assert labels == set(row.labels), (name, sample)


def test_slow_request_id_is_logged_by_receiving_node_and_leader(tmp_path: Path) -> None:
    cluster = bring_up(tmp_path / "c", nodes=3, env={**STEADY, "KV_SLOW_REQUEST_MS": "40"}, program=fault_agent.PROGRAM)
    try:
        leader = cluster.wait_leader()
        follower = next(node for node in cluster.topology.nodes if node.name != leader)
        for name in cluster.topology.names:
            fault_agent.send_command(cluster, name, slow_sync_ms=[60, 61])

        with Client([follower.http]) as client, traced(request_id="order-7", traceparent=TRACEPARENT):
            client.put(b"a", b"1", idempotency_key="k")

        follower_entry = wait_for(lambda: log_entries(cluster, follower.name, "slow_request", "order-7"))[-1]
        assert follower_entry["request_id"] == "order-7"
        assert follower_entry["traceparent"] == TRACEPARENT
        assert follower_entry["at_level"] == "quorum"
        assert follower_entry["ms"] > 40

        # The leader logs it after its response.
        leader_entry = wait_for(lambda: log_entries(cluster, leader, "slow_call", "order-7"))[-1]
        assert leader_entry["request_id"] == "order-7"
        assert leader_entry["traceparent"] == TRACEPARENT
        assert leader_entry["of"] == follower.name

        with urlopen(follower.http + "/metrics") as response:
            assert re.search(r"^kv_slow_requests_total [1-9]", response.read().decode(), re.MULTILINE)
    finally:
        cluster.down()


def log_entries(cluster: Cluster, name: str, event: str, request_id: str) -> list[dict[str, str]]:
    text = cluster.topology.log_path(name).read_text()
    entries = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    return [line for line in entries if (line["event"], line.get("request_id")) == (event, request_id)]


@pytest.mark.long
def test_trace_records_a_killed_leader_and_the_next_election(
    steady_cluster: ClusterFactory,
) -> None:
    cluster = steady_cluster(3)
    old_leader = cluster.leader()
    assert old_leader is not None
    events = trace_events(cluster, old_leader)
    assert [event["seq"] for event in events] == list(range(1, len(events) + 1))
    term = next(event["term"] for event in events if event["event"] == "leads")

    cluster.kill(old_leader)
    others = [name for name in cluster.topology.names if name != old_leader]
    with Client([cluster.topology.node(name).http for name in others], timeout_s=PATIENCE_S) as client:
        client.put(b"a", b"1")
        new_leader = client.cluster().leader

    assert new_leader in others
    won = [event for event in trace_events(cluster, new_leader) if event["event"] == "leads"]
    assert won[-1]["term"] > term
    voter = next(name for name in others if name != new_leader)
    granted = [event for event in trace_events(cluster, voter) if event["event"] == "vote_granted"]
    assert (granted[-1]["to"], granted[-1]["term"]) == (new_leader, won[-1]["term"])

    request = Request(cluster.topology.node(new_leader).http + f"/debug/trace?from={won[-1]['seq']}&limit=1")
    with urlopen(request) as response:
        assert response.headers["Content-Type"] == "application/x-ndjson"
        assert json.loads(response.read()) == won[-1]


def trace_events(cluster: Cluster, name: str) -> list[dict[str, object]]:
    with urlopen(cluster.topology.node(name).http + "/debug/trace") as response:
        return [json.loads(line) for line in response.read().splitlines()]
