"""With two of three nodes down, writes are refused at once as not applied, and work again when one node returns."""

import asyncio
import json
import subprocess
import time
import urllib.error
import urllib.request
from statistics import median
from typing import Any

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient, Client
from tests.support.commands import kv
from tests.support.long_cases import long_except


def http_put(endpoint: str, key: str, value: bytes) -> tuple[int, dict[str, Any], float]:
    """Status, body and duration of a PUT over plain HTTP, so that no library retries it."""
    request = urllib.request.Request(f"{endpoint}/v1/kv/{key}", data=value, method="PUT")
    started = time.monotonic()
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return response.status, json.load(response), time.monotonic() - started
    except urllib.error.HTTPError as refused:
        return refused.code, json.load(refused), time.monotonic() - started


def kv_put(cluster: Cluster, key: str, value: str) -> subprocess.CompletedProcess[str]:
    return kv("--endpoints", ",".join(cluster.topology.endpoints), "put", key, value)


@pytest.mark.parametrize("survivor_leads", long_except([True, False], [True]))
async def test_a_write_without_a_majority_is_refused_at_once(kv_cluster: ClusterFactory, survivor_leads: bool) -> None:
    cluster = kv_cluster(3)
    names = cluster.topology.names
    with Client(cluster.endpoints, timeout_s=30) as before:
        before.put(b"before", b"1")

    leader = cluster.wait_leader()
    survivor = leader if survivor_leads else next(name for name in names if name != leader)
    endpoint = cluster.topology.node(survivor).http
    killed = [name for name in names if name != survivor]
    for name in killed:
        cluster.kill(name)
    await asyncio.sleep(2)  # refusals are immediate from two seconds after the loss

    responses = [http_put(endpoint, "refused", b"x") for _ in range(5)]
    for status, problem, _ in responses:
        assert (status, problem["code"], problem["outcome"]) == (503, "no_quorum", "not_applied")
    assert median(seconds for _, _, seconds in responses) < 0.5  # a stall of the machine delays one, not most

    refused = kv_put(cluster, "refused", "x")
    assert refused.returncode == 4
    assert "Nothing was applied" in refused.stderr

    cluster.restart(killed[0])
    assert kv_put(cluster, "accepted", "y").returncode == 0
    async with AsyncClient([endpoint, cluster.topology.node(killed[0]).http], timeout_s=30) as client:
        assert await client.get_value(b"before") == b"1"
        assert await client.get_value(b"refused") is None
        assert await client.get_value(b"accepted") == b"y"
