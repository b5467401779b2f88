"""An agent of the previous release is replaced by this one, and its services and its HAProxy keep running."""

import json
import os
import urllib.request

import pytest

from tests.support.fleet.proxied import ProxiedHost, needs_haproxy, running_agent, steady_requests
from tests.support.releases import RELEASE_0_21, unpack_source
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]


def running_pids(host):
    with urllib.request.urlopen(f"{host.env['KV_AGENT']}/v1/tasks", timeout=60) as response:
        return {task["id"]: task["pid"] for task in json.load(response)["tasks"] if task["state"] == "running"}


def test_services_keep_running_while_their_agent_is_upgraded(kv_cluster, tmp_path):
    old = unpack_source(RELEASE_0_21, tmp_path / "old")
    host = ProxiedHost(tmp_path, kv_cluster(1).endpoints[0], settings="")
    current_path = host.env["PYTHONPATH"]
    host.env["PYTHONPATH"] = os.pathsep.join(str(old / folder) for folder in (".", "cli", "cluster", "jepsen-like"))

    try:
        with running_agent(host):
            assert "0.21.0" in host.kv("--version")
            host.deploy("shop", "replicas = 2\nerrors_max = 5")
            pids_before = running_pids(host)

        old.rename(tmp_path / "replaced")  # an upgrade removes the old modules
        host.env["PYTHONPATH"] = current_path
        with steady_requests(host, "shop", "/", per_s=20) as results, running_agent(host):
            wait_for(lambda: "fleet_request_duration_seconds_count" in host.metrics(), within_s=120)
            assert running_pids(host) == pids_before
            host.kv("restart", "shop")

        assert {status for _, status, _ in results} == {200}
        assert {instance.rsplit("-", 1)[0] for _, _, instance in results} == {"shop-1", "shop-2"}
    finally:
        host.kv("agent", "--stop")
