"""Autoscaling with real processes: the number of instances follows the load, and no request fails.

The test prints how long each step took.
"""

import json
import time
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore.client import Client
from tests.support.fleet.proxied import needs_haproxy, proxied_host, steady_requests
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]


def test_autoscaler_follows_the_load_from_two_instances_to_five_and_back(
    kv_cluster: ClusterFactory, tmp_path: Path
) -> None:
    with proxied_host(tmp_path, kv_cluster(1).endpoints[0]) as host:

        def status() -> dict:
            time.sleep(4)
            return json.loads(host.kv("deploy", "status", "-o", "json"))["shop"]

        host.deploy("shop", "replicas = 2\nscaling = {min_replicas = 2, max_replicas = 4, cpus = 0.1}")
        assert host.kv("scale", "shop", "2-10") == "shop: 2 to 10 instances, as the load needs\n"

        with steady_requests(host, "shop", "/burn/0.065", per_s=5) as busy:  # about 0.35 CPUs
            started_at = time.monotonic()
            wait_for(lambda: status()["replicas"] >= 5, within_s=400)
            print(f"5 instances after {time.monotonic() - started_at:.0f} s")
            time.sleep(50)
            assert (status()["replicas"], status()["scaling"][:11]) == (5, "(2-10) cpu ")

        with steady_requests(host, "shop", "/", per_s=2) as idle:
            started_at = time.monotonic()
            wait_for(lambda: status()["replicas"] == 2, within_s=900)
            print(f"2 instances after {time.monotonic() - started_at:.0f} s")
            wait_for(lambda: host.kv("service", "resolve", "shop").count("\n") == 2, within_s=120)

        assert {code for _, code, _ in (*busy, *idle)} == {200}
        with Client(host.env["KV_ENDPOINTS"]) as client:
            steps = [
                each.text("to") for each in client.events("deployments") if each.text("type") == "deployment.scaled"
            ]
        assert steps == ["3", "5", "4", "3", "2"]

        host.kv("scale", "shop", "3")
        assert (status()["replicas"], status()["scaling"]) == (3, "")
