"""Valid and invalid requests generated from /openapi.json get documented responses; the cluster keeps serving."""

import json
import urllib.request
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.openapi.fuzzing import fuzz


def fetch(url: str, method: str = "GET", body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(urllib.request.Request(url, data=body, method=method), timeout=10) as response:
        return response.read()


def test_every_node_serves_the_document(kv_cluster: ClusterFactory) -> None:
    documents = {fetch(f"{node.http}/openapi.json") for node in kv_cluster(3).topology.nodes}
    assert len(documents) == 1
    assert json.loads(documents.pop())["openapi"] == "3.1.0"


@pytest.mark.long
def test_fuzzed_requests_get_documented_responses_and_the_cluster_survives(
    kv_cluster: ClusterFactory, tmp_path: Path
) -> None:
    nodes = kv_cluster(3).topology.nodes
    for seed, node in enumerate(nodes, start=1):
        folder = tmp_path / node.name
        folder.mkdir()
        # The boundary cases are the same each time; the other nodes have random ones.
        phases = "coverage,fuzzing,stateful" if seed == 1 else "fuzzing,stateful"
        options = ("--phases", phases, "--max-examples", "20", "--exclude-path", "/v1/auth/enable")
        report = fuzz(node.http, folder, *options, seed=seed, bound_s=900, timeout_ms=300)
        assert not report.failures, report.failures
        assert report.cases > 500

    for node in nodes:
        fetch(f"{node.http}/v1/kv/after?level=all", "PUT", node.name.encode())
        for other in nodes:
            assert fetch(f"{other.http}/v1/kv/after") == node.name.encode()
