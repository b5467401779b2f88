"""Routing through a real HAProxy while services stop, fail and freeze, and while it reloads."""

import http.client
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.fleet.proxied import needs_haproxy, proxied_host, service_table
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]
SETTINGS = 'proxy_trusted = ["127.0.0.0/8"]\nproxy_idle_s = 600'


@pytest.fixture
def host(kv_cluster, tmp_path):
    with proxied_host(tmp_path, kv_cluster(1).endpoints[0], SETTINGS) as host:
        yield host


def deploy_with_route(host, name, route, settings=""):
    table = service_table(name, settings).replace(f'route = "{name}.example"', f"route = {json.dumps(route)}")
    (host.directory / "service.toml").write_text(table)
    host.kv("deploy", "-f", "service.toml")


def test_stopped_service_keeps_its_routes_and_its_requests_get_503(host):
    deploy_with_route(host, "site", ["shop.example", "www.shop.example"])
    deploy_with_route(host, "api", ["shop.example/api", "api.example"])
    assert host.echo("www.shop")["id"].startswith("site-")
    assert json.loads(host.curl("shop", "/api/1")[1])["id"].startswith("api-")

    host.kv("stop", "api")
    wait_for(lambda: "api" not in host.kv("service", "list"))
    for _ in range(20):
        assert (host.curl("shop", "/api/1")[0], host.curl("api", "/")[0], host.curl("shop", "/")[0]) == (503, 503, 200)
    series = 'fleet_request_duration_seconds_count{method="GET",service="api",status="503"} 40.0'
    wait_for(lambda: series in host.metrics())


def test_failing_url_keeps_the_service_up_and_clients_spread_over_instances(host):
    host.deploy("shop", 'replicas = 3\nerrors_max = 2\nbalance = "source"\nenv = {FAIL_EVERY = "1"}')

    instances = set()
    for number in range(40):
        forwarded = "-H", f"X-Forwarded-For: 203.0.113.{number}, 127.0.0.9"
        assert host.curl("shop", "/broken", *forwarded)[0] == 500
        status, body = host.curl("shop", "/up", *forwarded)
        assert status == 200
        instances.add(json.loads(body)["id"])

    assert len(instances) == 3


def test_reload_keeps_requests_in_progress_and_closes_idle_connections(host):
    host.deploy("shop")
    with ThreadPoolExecutor() as pool, closing(http.client.HTTPConnection("127.0.0.1", host.port, timeout=60)) as idle:
        idle.request("GET", "/", headers={"Host": "shop.example"})
        idle.getresponse().read()
        slow = pool.submit(host.curl, "shop", "/sleep/30")
        wait_for(lambda: 'fleet_requests_active{service="shop"} 1.0' in host.metrics())

        host.deploy("other")  # a new route needs a reload

        assert idle.sock.recv(1) == b""  # its next request would reach the instances from before the reload
        assert slow.result()[0] == 200


def test_requests_to_a_frozen_host_are_ended(kv_cluster, tmp_path):
    store = kv_cluster(1).endpoints[0]
    for name in ("front", "back"):
        (tmp_path / name).mkdir()

    with proxied_host(tmp_path / "front", store) as front, proxied_host(tmp_path / "back", store, name="back") as back:
        front.deploy("shop", 'hosts = ["back"]\ntimeout_s = 600')
        tasks = json.loads(
            subprocess.check_output(["curl", "-s", "--noproxy", "*", f"{back.env['KV_AGENT']}/v1/tasks"])
        )
        pids = [back.agent_pid, *(task["pid"] for task in tasks["tasks"] if task["service"] == "shop")]

        with ThreadPoolExecutor() as pool, closing(http.client.HTTPConnection("127.0.0.1", front.port)) as connection:
            connection.request("GET", "/sleep/500", headers={"Host": "shop.example"})
            wait_for(lambda: 'fleet_requests_active{service="shop"} 1.0' in front.metrics())
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            try:
                outcome = pool.submit(connection.getresponse)
                wait_for(outcome.done, within_s=120)
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
                connection.close()
            assert isinstance(outcome.exception(), ConnectionError) or outcome.result().status in (502, 503)
