"""`kv bench` runs every workload over every protocol on a three-node cluster, and deletes its keys afterwards."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvcli.bench.protocols import PROTOCOLS
from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvstore.client import Client
from tests.support.commands import kv
from tests.support.steady import STEADY


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory: Path = tmp_path_factory.mktemp("bench") / "kv"
    cluster = bring_up(directory, nodes=3, env=STEADY, redis=True, etcd=True)
    yield cluster
    cluster.down()


def run_bench(cluster: Cluster, *arguments: str) -> Any:
    done = kv(
        *("--endpoints", ",".join(cluster.endpoints), "--timeout", "20", "-o", "json"),
        *("bench", *arguments, "--seconds", "0.5", "--warmup", "0.1", "--keys", "200"),
        *("--redis-endpoints", ",".join(node.redis or "" for node in cluster.topology.nodes)),
        *("--etcd-endpoints", ",".join(node.etcd or "" for node in cluster.topology.nodes)),
    )
    assert done.returncode == 0, done.stderr

    report = json.loads(done.stdout)
    assert report["errors"] == []
    assert report["operations"] > 0
    # The leader may change during the run.
    assert report["nodes"] == 3
    assert report["leader"] in cluster.topology.names

    # Deletes at level one are acknowledged before they are applied.
    deadline = time.monotonic() + 20
    with Client(cluster.endpoints, timeout_s=20) as client:
        while client.range(prefix=b"bench/").count:
            assert report["level"] == "one"
            assert time.monotonic() < deadline
            time.sleep(0.02)
    return report


def test_shell_environment_has_endpoints_of_all_protocols(cluster: Cluster) -> None:
    variables = json.loads(kv("cluster", "env", "--dir", str(cluster.topology.directory), "-o", "json").stdout)
    redis, etcd = ([str(getattr(node, protocol)) for node in cluster.topology.nodes] for protocol in ("redis", "etcd"))
    assert variables["KV_REDIS_ENDPOINTS"].split(",") == redis
    assert variables["KV_ETCD_ENDPOINTS"].split(",") == etcd
    assert variables["ETCDCTL_ENDPOINTS"].split(",") == [f"http://{address}" for address in etcd]


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("workload", ["mixed", "put", "get"])
@pytest.mark.long
def test_each_workload_runs_over_each_protocol(cluster: Cluster, workload: str, protocol: str) -> None:
    report = run_bench(cluster, workload, "--protocol", protocol, "--clients", "32")
    assert (report["workload"], report["protocol"], report["clients"]) == (workload, protocol, 32)
    assert sum(report["rate"]["operations_per_second"]) > 0


@pytest.mark.parametrize("level", ["one", "all"])
@pytest.mark.long
def test_redis_pipeline_workload_runs_at_one_and_all(cluster: Cluster, level: str) -> None:
    report = run_bench(cluster, "batch", "--protocol", "redis", "--batch", "50", "--clients", "4", "--level", level)
    assert (report["protocol"], report["level"], report["operations"] % 50) == ("redis", level, 0)


@pytest.mark.long
def test_watches_at_every_node_see_every_put(cluster: Cluster) -> None:
    report = run_bench(cluster, "watch", "--watches", "6", "--clients", "4")
    assert report["operations"] == 6 * report["by_operation"]["put"]["operations"]
