"""The audit of the harness's ledger passes a correct node, and detects changes that bypass the ledger."""

import shutil

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvjepsen.run.ledger import Audit, Ledger, RecordingClient, audit_by_range
from kvstore.client import AsyncClient
from kvstore.errors import NotFound, PreconditionFailed

KEYS = [b"audit/%02d" % number for number in range(20)]


@pytest.fixture
def cluster(kv_cluster: ClusterFactory) -> Cluster:
    return kv_cluster(1)


async def write_sample_keys(cluster: Cluster) -> Ledger:
    """Put twenty keys, delete the last, and make two writes that are refused; return the ledger."""
    ledger = Ledger()
    async with RecordingClient(cluster.topology.endpoints, ledger) as client:
        for key in KEYS:
            await client.put(key, b"value of " + key)
        await client.delete(KEYS[-1])
        with pytest.raises(NotFound):
            await client.delete(KEYS[-1])
        with pytest.raises(PreconditionFailed):
            await client.put(KEYS[0], b"refused", if_absent=True)
    assert (ledger.acknowledged, ledger.refused, ledger.unknown) == (21, 2, 0)
    return ledger


async def audit_all_nodes(cluster: Cluster, ledger: Ledger) -> Audit:
    nodes = {node.name: node.http for node in cluster.topology.nodes}
    return await audit_by_range(ledger, nodes, [b"audit/"])


def finding_kinds(audit: Audit) -> dict[bytes, str]:
    """The kind of the audit's finding for each key. The audits at both read levels must agree."""
    assert len(audit.findings) == 2 * len({finding.key for finding in audit.findings})
    return {finding.key: finding.kind for finding in audit.findings}


async def test_acknowledged_writes_are_found_at_every_level(cluster: Cluster) -> None:
    report = await audit_all_nodes(cluster, await write_sample_keys(cluster))
    assert report.findings == []
    assert report.reads == 2 * len(KEYS)


async def test_changes_that_bypass_the_ledger_are_detected(cluster: Cluster) -> None:
    ledger = await write_sample_keys(cluster)

    async with AsyncClient(cluster.topology.endpoints) as client:
        await client.delete(KEYS[3])
        await client.put(KEYS[5], b"another value")
        await client.put(b"audit/stranger", b"")

    report = await audit_all_nodes(cluster, ledger)
    assert finding_kinds(report) == {KEYS[3]: "lost", KEYS[5]: "altered", b"audit/stranger": "invented"}


async def test_node_that_lost_its_data_is_detected(cluster: Cluster) -> None:
    ledger = await write_sample_keys(cluster)
    cluster.kill("n1")
    shutil.rmtree(cluster.topology.data_dir("n1"))
    cluster.restart("n1")

    report = await audit_all_nodes(cluster, ledger)
    assert finding_kinds(report) == dict.fromkeys(KEYS[:-1], "lost")


async def test_unresponsive_node_fails_the_audit(cluster: Cluster) -> None:
    ledger = await write_sample_keys(cluster)
    cluster.kill("n1")
    report = await audit_all_nodes(cluster, ledger)
    assert {finding.kind for finding in report.findings} == {"unreadable"}
