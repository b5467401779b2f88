"""Members of a live cluster are added and removed under load; wiped and foreign data directories are refused."""

import asyncio
import contextlib
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvjepsen.run.ledger import Ledger, audit_by_range
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.errors import CannotConnect, MembershipRefused, NotAVoter
from tests.support.cluster.load import load
from tests.support.cluster.nodes import ExtraNodes, wait_for_log
from tests.support.commands import kv
from tests.support.steady import STEADY, eventually

PATIENCE_S = 30.0


@pytest.fixture
def extra_nodes(tmp_path: Path) -> Iterator[ExtraNodes]:
    started = ExtraNodes(tmp_path, STEADY)
    try:
        yield started
    finally:
        started.stop()


async def wait_for_view(client: AsyncClient, condition: Any) -> dict[str, Any]:
    """Poll the cluster's status until `condition(view)` holds, and return that view."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        view = None
        with contextlib.suppress(CannotConnect):  # it may not have started yet
            view = await client.cluster_document()
        if view is not None and condition(view):
            return view
        assert time.monotonic() < deadline, view
        await asyncio.sleep(0.05)


def voters(view: dict[str, Any]) -> list[str]:
    return [member["name"] for member in view["members"] if member["voter"]]


@pytest.mark.long
async def test_cluster_grows_and_shrinks_under_load_despite_a_kill(
    steady_cluster: ClusterFactory, extra_nodes: ExtraNodes
) -> None:
    cluster = steady_cluster(3)
    founders = cluster.topology.endpoints
    ledger = Ledger()

    async with AsyncClient(founders, timeout_s=20) as client, load(founders, ledger, seed=5):
        for name in ("n4", "n5"):
            await client.add_member(name, extra_nodes.reserve_addresses(name))
            extra_nodes.start(name, founders[0])
            await wait_for_view(client, lambda view, name=name: name in voters(view))
        await eventually(lambda: len(ledger) > 500)

        leader = cluster.wait_leader()
        cluster.kill(leader)
        await wait_for_view(client, lambda view: view["leader"] not in (None, leader))
        with pytest.raises(MembershipRefused, match="by force"):
            await client.remove_member(leader)
        assert await client.remove_member(leader, force=True) is None
        cluster.start(leader)

        other = next(name for name in cluster.topology.names if name != leader)
        assert await client.remove_member(other) == 0
        # Query a remaining member: a removed one is not notified of its removal.
        async with AsyncClient([extra_nodes.http["n4"]]) as staying:
            view = await wait_for_view(staying, lambda view: len(view["members"]) == 3 and view["leader"])

    remaining = {member["name"]: member["http"] for member in view["members"]}
    assert {"n4", "n5"} < set(remaining)
    report = await audit_by_range(ledger, remaining, [b"load/"])
    assert report.findings == []


async def test_single_node_adds_a_member_without_a_restart(extra_nodes: ExtraNodes) -> None:
    extra_nodes.reserve_addresses("n1")
    extra_nodes.start("n1")
    async with AsyncClient([extra_nodes.http["n1"]], timeout_s=20) as client:
        await wait_for_view(client, lambda view: view["leader"] == "n1")
        await client.put(b"from", b"before")

        host, port = extra_nodes.peer["n1"].rsplit(":", 1)
        with socket.create_server((host, int(port))):  # a node that is alone leaves its port to others
            await client.add_member("n2", extra_nodes.reserve_addresses("n2"))
            extra_nodes.start("n2", join=extra_nodes.http["n1"])
            await extra_nodes.wait_for_log("n1", "cannot_listen_for_peers")
            assert (await client.put(b"while", b"no peer can connect")).outcome == "committed"

        await wait_for_view(client, lambda view: voters(view) == ["n1", "n2"])
        async with AsyncClient([extra_nodes.http["n2"]], timeout_s=20) as other:
            assert await other.get_value(b"from") == b"before"
            assert (await other.put(b"to", b"both", level="all")).outcome == "committed"
    assert extra_nodes.terminate("n2") == 0


@pytest.mark.long
async def test_a_wiped_directory_is_refused_under_its_old_name(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    leader = cluster.leader()
    assert leader is not None
    victim = next(name for name in cluster.topology.names if name != leader)

    async with AsyncClient([node.http for node in cluster.topology.nodes if node.name != victim]) as client:
        await client.put(b"kept", b"1", level="all")

        cluster.kill(victim)
        shutil.rmtree(cluster.topology.data_dir(victim))
        cluster.start(victim)
        await wait_for_log(cluster, victim, "peer_refuses_us")

        def refused(view: dict[str, Any]) -> bool:
            (wiped_member,) = (member for member in view["members"] if member["name"] == victim)
            return not wiped_member["reachable"] and "another data directory" in str(wiped_member["refusal"])

        await wait_for_view(client, refused)

        # The doctor advises replacing the member, not starting it.
        output = await asyncio.to_thread(kv, "--endpoints", cluster.topology.node(leader).http, "doctor")
        assert f"kv cluster add {victim} --force --dir" in output.stdout
        assert (await client.put(b"still", b"2")).outcome == "committed"

    # The wiped node must not report the key as absent: the write at level ALL was on its lost disk.
    async with AsyncClient([cluster.topology.node(victim).http], timeout_s=PATIENCE_S) as wiped:
        with pytest.raises(NotAVoter, match="is new"):
            await wiped.get(b"kept", level="one")


async def test_leadership_can_be_handed_to_a_named_member(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    leader = cluster.leader()
    target = next(name for name in cluster.topology.names if name != leader)
    async with AsyncClient(cluster.topology.endpoints) as client:
        assert (await client.transfer_leader(target)).leader == target


@pytest.mark.long
async def test_running_client_follows_the_cluster_when_its_members_are_replaced(
    steady_cluster: ClusterFactory, extra_nodes: ExtraNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 2.0)
    cluster = steady_cluster(1)
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        await client.enable_auth("root's password")

    login = {"user": "root", "password": "root's password", "timeout_s": PATIENCE_S}
    async with AsyncClient(cluster.endpoints, **login) as client:
        counts = await client.mirror("count/")
        changes = asyncio.Queue()
        counts.on_change(changes.put_nowait)
        assert await client.increment("count/a") == 1
        await changes.get()

        token, _ = await client.get_token("root", "root's password")
        token_file = cluster.topology.data_dir("n1").parent / "join.token"
        token_file.write_text(token)

        await client.add_member("n2", extra_nodes.reserve_addresses("n2"))
        extra_nodes.start("n2", cluster.endpoints[0])
        await extra_nodes.wait_for_log("n2", "Set join_token_file")
        extra_nodes.kill("n2")
        extra_nodes.start("n2", cluster.endpoints[0], None, "--join-token-file", str(token_file))
        await wait_for_view(client, lambda view: "n2" in voters(view) and client._members.candidates)

        async with AsyncClient(extra_nodes.http["n2"], **login) as operator:
            await operator.transfer_leader("n2")
            await operator.remove_member("n1")
        cluster.kill("n1")

        assert await client.increment("count/a") == 2
        assert client.endpoints == (extra_nodes.http["n2"],)
        await asyncio.wait_for(changes.get(), PATIENCE_S)
        assert counts["a"] == "2"
