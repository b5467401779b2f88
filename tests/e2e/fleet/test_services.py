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
from tests.support.fleet.hosts import PATIENCE_S, Host
from tests.support.pages import blocks, run_commands
from tests.support.steady import wait_for

CONFIG = """
[agent]
listen = "127.0.0.1:0"
listen_dns = "127.0.0.1:0"
address = "127.0.0.1"
[service.shop]
port = {port}
check = {{http = "/", interval_s = 0.2, timeout_s = 30, fall = 1, rise = 1}}
"""


def told(host: Host, *arguments: str) -> Any:
    """What `kv service` prints as JSON, which has the shape that the docs promise."""
    document = host.json(*arguments)
    # A table has as many members as there are services.
    shape = f"{{NAME: {shape_of(document['shop'])}}}" if arguments[0] == "list" else shape_of(document)
    assert shape == ELSEWHERE[f"service {arguments[0]}"]
    return document


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """Of a web server."""
    command = [sys.executable, "-u", "-m", "http.server", "0", "--bind", "127.0.0.1", "--directory", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        yield int(server.stdout.readline().split(" port ")[1].split()[0])
        server.kill()


def test_a_service_is_found_from_another_host_until_it_is_gone(
    kv_cluster: ClusterFactory, tmp_path: Path, port: int
) -> None:
    endpoints = ",".join(kv_cluster(1).endpoints)
    web, other = Host("web", tmp_path, endpoints, CONFIG.format(port=port)), Host("other", tmp_path, endpoints)
    try:
        web.start()
        other.start()
        wait_for(lambda: other.kv("resolve", "shop").stdout == f"127.0.0.1:{port}\n")
        assert told(other, "list") == {"shop": {"instances": 1, "healthy": 1}}
        (found,) = told(other, "show", "shop")
        assert (found["id"], found["host_name"], found["healthy"]) == (f"shop-{port}", "web", True)
        if shutil.which("dig"):
            host, dns = web.dns.split(":")
            dig = ["dig", f"@{host}", "-p", dns, "+short", "shop.service.consul", "SRV"]
            answer = subprocess.run(dig, capture_output=True, text=True, timeout=PATIENCE_S).stdout
            assert answer == f"1 1 {port} 7f000001.addr.consul.\n"

        # An agent that is killed takes nothing along, and goes on where it was.
        web.process.kill()
        web.process.wait()
        assert told(other, "resolve", "shop") == [f"127.0.0.1:{port}"]
        web.start()
        assert told(other, "resolve", "shop") == [f"127.0.0.1:{port}"]

        # From another host, by its row in the store.
        assert told(other, "maintenance", found["id"], "new disk", "--host", "web")["maintenance"] == "new disk"
        wait_for(lambda: other.kv("resolve", "shop").returncode == 1)
        wait_for(lambda: "new disk" in web.kv("show", "shop").stdout)
        told(web, "maintenance", found["id"], "--end")
        wait_for(lambda: other.kv("resolve", "shop").returncode == 0)

        assert told(other, "register", "news", str(port), "--tcp", "--tag", "a")["tags"] == ["a"]
        wait_for(lambda: "news" in told(web, "list"))
        told(other, "deregister", f"news-{port}")
        again = other.kv("deregister", f"news-{port}")
        assert (again.returncode, again.stderr) == (
            1,
            f"kv: no instance 'news-{port}' is registered on other. Nothing was applied.\n",
        )
        wait_for(lambda: "news" not in told(web, "list"))
    finally:
        for host in (web, other):
            host.end()
    assert "start one with 'kv agent'" in other.kv("list").stderr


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
    (first,) = (block.text for block in blocks("docs/services/discovery.md") if block.language == "sh")
    # Whoever types it does so a moment later; nothing listens at the port, so there is no healthy instance.
    first = first.replace(
        "\nkv service register", "\nuntil kv service list 2> /dev/null; do sleep 0.1; done\nkv service register"
    )
    first = first.replace("resolve shop ", "resolve shop || true ") + "kill %1; wait\n"
    told = run_commands([first], tmp_path, variables=variables)
    assert "shop-8000 is registered" in told[0]


def test_everything_at_once_for_a_look(tmp_path: Path) -> None:
    http, dns, consul = (f"127.0.0.1:{port}" for port in free_ports(3))
    command = [sys.executable, "-m", "kvcli", "agent", "--dev", "--listen", http, "--listen-dns", dns]
    env = {"TMPDIR": str(tmp_path), "PATH": "/usr/bin:/bin"}
    command += ["--listen-consul", consul]
    with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as process:
        told = [process.stdout.readline().strip() for _ in range(5)]
        try:
            assert told[0] == "shop and news are running until Ctrl-C. To discover them:"
            assert told[1].endswith("/ui#/services")
            assert told[3] == f"curl http://{http}/v1/services/shop"

            def healthy() -> bool:
                with urllib.request.urlopen(told[3].removeprefix("curl "), timeout=PATIENCE_S) as answer:
                    return [each["healthy"] for each in json.load(answer)["instances"]] == [True]

            wait_for(healthy)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
    assert list(tmp_path.glob("kv-agent-*")) == []
