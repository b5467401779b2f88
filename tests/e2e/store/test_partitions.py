"""Partitions made with link proxies: the majority continues, the minority refuses in time, and healing rejoins them."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import aiohttp
import pytest

from kvcluster import faults, probe
from kvcluster.lifecycle import bring_up
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import PROXIES_PROCESS
from kvjepsen.run.ledger import Ledger, audit_by_range
from kvjepsen.run.observer import wait_converged
from kvstore.client import AsyncClient
from kvstore.errors import NoLeader, NoQuorum
from tests.support.cluster.load import load
from tests.support.commands import kv
from tests.support.steady import eventually

PATIENCE_S = 30.0
# Below the default timeout of a request, and above a stall of the machine.
REFUSAL_S_MAX = 4.5


async def next_leader(others: list[str], former: str) -> tuple[str, float]:
    """The new leader according to one of the endpoints `others`, and the seconds until it was reported."""
    started = time.monotonic()
    async with AsyncClient(others) as client:
        while (view := await client.cluster_document())["leader"] in (None, former):
            assert time.monotonic() - started < PATIENCE_S, view
            await asyncio.sleep(0.02)
    return view["leader"], time.monotonic() - started


async def put_once(endpoint: str, timeout_ms: int) -> tuple[int, str, float]:
    """Send one PUT through one node. Returns the status, the error code or outcome, and the duration in seconds."""
    started = time.monotonic()
    async with (
        aiohttp.ClientSession() as session,
        session.put(f"{endpoint}/v1/kv/cut-off?timeout_ms={timeout_ms}", data=b"x") as response,
    ):
        payload: dict[str, Any] = json.loads(await response.read())
    return response.status, payload.get("code", payload["outcome"]), time.monotonic() - started


async def read_after_healing(endpoint: str, key: bytes) -> bytes | None:
    """Read a key at one node, retrying until that node reaches a majority again."""
    deadline = time.monotonic() + PATIENCE_S
    async with AsyncClient([endpoint]) as client:
        while True:
            try:
                return await client.get_value(key)
            except NoQuorum, NoLeader:
                assert time.monotonic() < deadline
                await asyncio.sleep(0.02)


async def assert_converged_and_intact(cluster: Cluster, ledger: Ledger) -> None:
    await wait_converged(cluster)
    report = await audit_by_range(ledger, {node.name: node.http for node in cluster.topology.nodes}, [b"load/"])
    assert report.findings == []


def endpoints_without(cluster: Cluster, name: str) -> list[str]:
    return [node.http for node in cluster.topology.nodes if node.name != name]


@pytest.mark.parametrize("fault", ["stalled", pytest.param("reset", marks=pytest.mark.long)])
async def test_isolated_leader_is_replaced_and_refuses_requests_until_healed(
    kv_cluster: ClusterFactory, fault: str
) -> None:
    cluster = kv_cluster(3, proxy=True)
    old = cluster.wait_leader()
    others = ",".join(name for name in cluster.topology.names if name != old)
    ledger = Ledger()

    async with (
        load(cluster.topology.endpoints, ledger, seed=3, keys_per_writer=20),
        AsyncClient(endpoints_without(cluster, old), timeout_s=PATIENCE_S) as majority,
    ):
        faults.partition(cluster.topology, f"{old}|{others}", reset=fault == "reset")
        # Before it notices the partition, a write has an unknown outcome or is refused.
        status, code, seconds = await put_once(cluster.topology.node(old).http, timeout_ms=1_000)
        assert (status, code) in ((504, "timeout"), (503, "no_quorum"), (503, "no_leader"))
        assert seconds < REFUSAL_S_MAX

        new, _ = await next_leader(endpoints_without(cluster, old), old)
        assert new != old
        assert (await majority.put(b"other-side", b"1")).outcome == "committed"

        await eventually(lambda: "no quorum" in (probe.readiness_error(cluster.topology.node(old), ()) or ""))
        # From now on it refuses without waiting for the request's timeout.
        status, code, seconds = await put_once(cluster.topology.node(old).http, timeout_ms=20_000)
        assert (status, code) == (503, "no_quorum")
        assert seconds < REFUSAL_S_MAX

        faults.heal(cluster.topology)
        assert await read_after_healing(cluster.topology.node(old).http, b"other-side") == b"1"
        await eventually(lambda: ledger.acknowledged > 50)
    await assert_converged_and_intact(cluster, ledger)


@pytest.mark.long
async def test_one_way_partitions_converge_on_one_leader(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3, proxy=True)
    ledger = Ledger()

    async with load(cluster.topology.endpoints, ledger, seed=4, keys_per_writer=20):
        # A leader that receives messages but cannot send any must be replaced.
        mute = cluster.leader()
        assert mute is not None
        others = ",".join(name for name in cluster.topology.names if name != mute)
        faults.partition(cluster.topology, f"{mute}|{others}", one_way=True)
        await next_leader(endpoints_without(cluster, mute), mute)
        async with AsyncClient(endpoints_without(cluster, mute), timeout_s=PATIENCE_S) as majority:
            assert (await majority.put(b"mute", b"1")).outcome == "committed"
        faults.heal(cluster.topology)
        await wait_for_common_leader(cluster)

        # A follower that can send but not receive must not depose the leader (pre-vote).
        leader = cluster.leader()
        assert leader is not None
        deaf = next(name for name in cluster.topology.names if name != leader)
        term = await term_at(cluster, leader)
        others = ",".join(name for name in cluster.topology.names if name != deaf)
        ignored = ignored_vote_requests(cluster, leader, deaf)

        faults.partition(cluster.topology, f"{others}|{deaf}", one_way=True)
        await eventually(lambda: ignored_vote_requests(cluster, leader, deaf) > ignored)
        assert [await term_at(cluster, name) for name in cluster.topology.names] == [term] * 3
        assert cluster.leader() == leader

        faults.heal(cluster.topology)
        await eventually(lambda: ledger.acknowledged > 50)
    await assert_converged_and_intact(cluster, ledger)


def ignored_vote_requests(cluster: Cluster, name: str, candidate: str) -> int:
    """How many vote or pre-vote requests from `candidate` the node `name` has received and ignored."""
    with urlopen(f"{cluster.topology.node(name).http}/debug/trace", timeout=PATIENCE_S) as response:
        events = [json.loads(line) for line in response]
    return sum(event["event"] == "vote_ignored" and event["of"] == candidate for event in events)


async def wait_for_common_leader(cluster: Cluster) -> None:
    """Wait until every node names the same leader."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        leaders = set()
        for node in cluster.topology.nodes:
            async with AsyncClient([node.http]) as client:
                leaders.add((await client.cluster_document())["leader"])
        if len(leaders) == 1 and None not in leaders:
            return
        assert time.monotonic() < deadline, leaders
        await asyncio.sleep(0.02)


async def term_at(cluster: Cluster, name: str) -> int:
    async with AsyncClient([cluster.topology.node(name).http]) as client:
        return int((await client.cluster_document())["term"])


@pytest.mark.long
def test_partition_commands_control_their_background_process(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    try:
        assert kv("cluster", "up", "--proxy", "--dir", str(directory)).returncode == 0
        cut = kv("cluster", "partition", "n1|n2", "--one-way", "--dir", str(directory), "-o", "json")
        links = [{"from": "n1", "to": "n2", "state": "stalled", "delay_ms": 0}]
        assert json.loads(cut.stdout) == {"dir": str(directory), "links": links}, cut.stderr
        assert "n1    n2  stalled  0" in kv("cluster", "status", "--dir", str(directory)).stdout

        healed = kv("cluster", "heal", "--dir", str(directory), "-o", "json")
        assert json.loads(healed.stdout)["links"] == []

        cluster = Cluster.open(directory)
        ports = cluster.topology.ports(PROXIES_PROCESS)
        assert kv("cluster", "down", "--dir", str(directory)).returncode == 0
        assert [cluster.state(name) for name in cluster.topology.processes] == ["dead"] * 4
        assert bring_up(directory).topology.ports(PROXIES_PROCESS) == ports
    finally:
        cluster = Cluster.open(directory)
        for name in cluster.topology.processes:
            cluster.kill(name)
