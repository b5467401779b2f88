"""`kv agent` and `kv service` end to end: the life cycle of a service on two hosts."""

import json
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvcli.help.shapes import ELSEWHERE
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.topology import free_ports
from kvfleet.agent.settings import load
from tests.support.cli.json_shapes import shape_of
from tests.support.fleet.hosts import PATIENCE_S, AgentProcess
from tests.support.pages import blocks, run_commands
from tests.support.steady import wait_for

AGENT_CONFIG = """
[agent]
listen = "127.0.0.1:0"
listen_dns = "127.0.0.1:0"
address = "127.0.0.1"
[service.shop]
port = {port}
check = {{http = "/", interval_s = 0.2, timeout_s = 30, fall = 1, rise = 1}}
"""


def service_json(host: AgentProcess, *arguments: str) -> Any:
    """Run `kv service ... -o json`, check that the output has the documented shape, and return it."""
    document = host.json(*arguments)
    # The output of `list` has one member for each service.
    shape = f"{{NAME: {shape_of(document['shop'])}}}" if arguments[0] == "list" else shape_of(document)
    assert shape == ELSEWHERE[f"service {arguments[0]}"]
    return document


@pytest.fixture
def web_server_port(tmp_path: Path) -> Iterator[int]:
    """The port of a running web server."""
    command = [sys.executable, "-u", "-m", "http.server", "0", "--bind", "127.0.0.1", "--directory", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        yield int(server.stdout.readline().split(" port ")[1].split()[0])
        server.kill()


@pytest.mark.long
def test_service_is_discovered_from_another_host_until_deregistered(
    kv_cluster: ClusterFactory, tmp_path: Path, web_server_port: int
) -> None:
    endpoints = ",".join(kv_cluster(1).endpoints)
    web = AgentProcess("web", tmp_path, endpoints, AGENT_CONFIG.format(port=web_server_port))
    other = AgentProcess("other", tmp_path, endpoints)

    try:
        web.start()
        other.start()
        wait_for(lambda: other.kv("resolve", "shop").stdout == f"127.0.0.1:{web_server_port}\n")
        assert service_json(other, "list") == {"shop": {"instances": 1, "healthy": 1}}
        (instance,) = service_json(other, "show", "shop")
        assert (instance["id"], instance["host_name"], instance["healthy"]) == (f"shop-{web_server_port}", "web", True)
        if shutil.which("dig"):
            host, dns = web.dns.split(":")
            dig = ["dig", f"@{host}", "-p", dns, "+short", "shop.service.consul", "SRV"]
            response = subprocess.run(dig, capture_output=True, text=True, timeout=PATIENCE_S).stdout
            assert response == f"1 1 {web_server_port} 7f000001.addr.consul.\n"

        # The service stays registered while its agent is killed and restarted.
        web.process.kill()
        web.process.wait()
        assert service_json(other, "resolve", "shop") == [f"127.0.0.1:{web_server_port}"]
        web.start()
        assert service_json(other, "resolve", "shop") == [f"127.0.0.1:{web_server_port}"]

        # Maintenance can be set from another host, through the store.
        changed = service_json(other, "maintenance", instance["id"], "new disk", "--host", "web")
        assert changed["maintenance"] == "new disk"
        wait_for(lambda: other.kv("resolve", "shop").returncode == 1)
        wait_for(lambda: "new disk" in web.kv("show", "shop").stdout)
        service_json(web, "maintenance", instance["id"], "--end")
        wait_for(lambda: other.kv("resolve", "shop").returncode == 0)

        assert service_json(other, "register", "news", str(web_server_port), "--tcp", "--tag", "a")["tags"] == ["a"]
        wait_for(lambda: "news" in service_json(web, "list"))
        service_json(other, "deregister", f"news-{web_server_port}")
        again = other.kv("deregister", f"news-{web_server_port}")
        assert (again.returncode, again.stderr) == (
            1,
            f"kv: no instance 'news-{web_server_port}' is registered on other. Nothing was applied.\n",
        )
        wait_for(lambda: "news" not in service_json(web, "list"))
    finally:
        for host in (web, other):
            host.stop()
    assert "start one with 'kv agent'" in other.kv("list").stderr


@pytest.mark.long
def test_documented_commands_work(kv_cluster: ClusterFactory, tmp_path: Path) -> None:
    (table,) = (block.text for block in blocks("docs/services/discovery.md") if block.language == "toml")
    (tmp_path / "shown.toml").write_text(table)
    settings, services = load(str(tmp_path / "shown.toml"), {})
    assert (settings.listen_dns, services["db"].check.command) == ("127.0.0.1:8600", ("pg_isready",))

    listen = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "agent.toml").write_text(f'[agent]\nlisten = "{listen}"\naddress = "127.0.0.1"\n')
    variables = {
        "KV_ENDPOINTS": ",".join(kv_cluster(1).endpoints),
        "KV_AGENT_CONFIG": str(tmp_path / "agent.toml"),
        "KV_AGENT": f"http://{listen}",
    }
    (script,) = (block.text for block in blocks("docs/services/discovery.md") if block.language == "sh")
    # Wait for the agent, as a person typing would. Nothing listens at the port, so no instance is healthy.
    script = script.replace(
        "\nkv service register", "\nuntil kv service list 2> /dev/null; do sleep 0.1; done\nkv service register"
    )
    script = script.replace("resolve shop ", "resolve shop || true ") + "kill %1; wait\n"

    output = run_commands([script], tmp_path, variables=variables)
    assert "shop-8000 is registered" in output[0]


@pytest.mark.long
def test_dev_agent_serves_its_examples_and_cleans_up(tmp_path: Path) -> None:
    http, dns, consul = (f"127.0.0.1:{port}" for port in free_ports(3))
    command = [sys.executable, "-m", "kvcli", "agent", "--dev", "--listen", http, "--listen-dns", dns]
    env = {"TMPDIR": str(tmp_path), "PATH": "/usr/bin:/bin"}
    command += ["--listen-consul", consul]

    with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as process:
        output = [process.stdout.readline().strip() for _ in range(5)]
        try:
            assert output[0] == "shop and news are running until Ctrl-C. To discover them:"
            assert output[1].endswith("/ui#/services")
            assert output[3] == f"curl http://{http}/v1/services/shop"

            def healthy() -> bool:
                with urllib.request.urlopen(output[3].removeprefix("curl "), timeout=PATIENCE_S) as response:
                    return [each["healthy"] for each in json.load(response)["instances"]] == [True]

            wait_for(healthy)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
    assert list(tmp_path.glob("kv-agent-*")) == []
