"""The example in docs/examples/user_service works: one call registers, deploys, routes, scales and measures a service,
and publishes an event.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.commands import ROOT
from tests.support.fleet.proxied import needs_haproxy, proxied_host
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]
EXAMPLE = ROOT / "docs" / "examples" / "user_service" / "main.py"


def test_example_deploys_routes_and_scales_its_service(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    with proxied_host(tmp_path, kv_cluster(1).endpoints[0]) as host:
        command = [sys.executable, EXAMPLE, f"127.0.0.1:{host.port}"]
        done = subprocess.run(command, env=host.env, capture_output=True, text=True, timeout=400)

        assert done.stdout.splitlines() == [
            "Service deployed: release 1",
            'Service response: 200 {"id": "123"}',
            "Event: deployment.success of release 1",
        ], done.stderr
        assert host.kv("service", "resolve", "user-service").count("\n") == 3
        assert json.loads(host.kv("deploy", "status", "-o", "json"))["user-service"]["scaling"].startswith("(2-10)")
        for metric in (
            'fleet_requests_total{code="2xx",route="users.example",service="user-service"} 1.0',
            'fleet_service_load{figure="memory",service="user-service"}',
            'fleet_service_load{figure="response_ms",service="user-service"}',
        ):
            wait_for(lambda metric=metric: metric in host.metrics(), within_s=120)
