"""Nodes installed from bundles into temporary root directories, and started on loopback addresses. The tests cover
membership, access for applications, and restores.

tests/e2e/manual/test_production_pages.py has the same with systemd, on separate hosts.
"""

import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from kvcli.connection import profile
from kvcli.help.shapes import ELSEWHERE
from tests.support.cli.json_shapes import shape_of
from tests.support.cli.kv_command import Kv
from tests.support.commands import environment, environment_with_kv, reserved_ports
from tests.support.pages import blocks
from tests.support.steady import STEADY, wait_for

pytestmark = pytest.mark.long


class InstalledNodes:
    def __init__(self, kv: Kv, ports: dict[str, int]) -> None:
        self.kv = kv
        self.ports = ports
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def install(self, name: str, *flags: str) -> None:
        """Install the bundle, and start the node with the command that this prints."""
        printed = self.kv("cluster", "install", f"kv-production/{name}.pyz", "--root", name, *flags)
        with Path(f"{name}.log").open("ab") as log:
            command = shlex.split(printed.splitlines()[-1])
            self.running[name] = subprocess.Popen(command, env=environment(), stderr=log)

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.running.pop(name)
            process.kill()
            process.wait()

    def wait_until_healthy(self) -> None:
        profile._read.cache_clear()  # a process reads its profile once, and the members may have changed
        with suppress(AssertionError):  # the next line fails with the doctor's findings
            wait_for(lambda: self.kv.exit_code("doctor", "--production") == 0)
        self.kv("doctor", "--production")
        wait_for(lambda: all(member["voter"] for member in self.kv.json("status")["members"]))
        assert {member["name"] for member in self.kv.json("status")["members"]} == self.running.keys()


@pytest.fixture
def nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> Iterator[InstalledNodes]:
    monkeypatch.chdir(tmp_path)
    ports = dict(zip(("http", "peer", "redis"), reserved_ports(3, tmp_path), strict=True))
    nodes = InstalledNodes(Kv([], monkeypatch, capfdbinary), ports)
    flags = [f"--port={protocol}={port}" for protocol, port in ports.items()]
    flags += [f"--set={variable.removeprefix('KV_').lower()}={value}" for variable, value in STEADY.items()]
    nodes.kv("cluster", "init", "127.0.0.1", "127.0.0.2", "127.0.0.3", *flags, "--set", "n1:workers=1")
    monkeypatch.setenv("KV_CONFIG", str(tmp_path / "kv-production" / "admin.toml"))

    try:
        for name in ("n1", "n2", "n3"):
            nodes.install(name)
        nodes.wait_until_healthy()
        yield nodes
    finally:
        nodes.kill(*nodes.running)


def test_members_are_added_removed_and_replaced_and_a_survivor_is_restored(nodes: InstalledNodes) -> None:
    kv = nodes.kv
    kv("put", "color", "red")
    assert shape_of(kv.json("cluster", "add", "127.0.0.4")) == ELSEWHERE["cluster add"]
    nodes.install("n4")
    nodes.wait_until_healthy()
    kv("cluster", "remove", "n2")
    nodes.kill("n2")

    kv("cluster", "replace", "n4", code=4)
    nodes.kill("n4")
    wait_for(lambda: kv.exit_code("cluster", "replace", "n4") == 0)
    nodes.install("n4", "--replace-data")
    nodes.wait_until_healthy()
    assert [user["name"] for user in kv.json("user", "list")["users"]] == ["n4", "prometheus", "root"]

    kv("put", "color", "blue", "--level", "all")
    nodes.kill("n1", "n4")
    kv("snapshot", "save", "newest", "--level", "one", "--endpoints", f"https://127.0.0.3:{nodes.ports['http']}")
    assert b"lacks pending writes at level one" in kv.output[-1]
    nodes.kill("n3")
    kv("cluster", "restore", "newest", "n3=127.0.0.3", "n5=127.0.0.5", "n6=127.0.0.6")
    for name in ("n3", "n5", "n6"):
        nodes.install(name, "--replace-data")
    nodes.wait_until_healthy()
    assert kv("get", "color") == "blue"

    nodes.kill("n5", "n6")
    shutil.rmtree("n5")  # the whole host, so only the survivor shows that the backup has been used
    kv("cluster", "install", "kv-production/n5.pyz", "--root", "n5", code=4)
    assert b"n3 has newer data" in kv.output[-1]


def test_the_ca_is_replaced_while_the_nodes_run(nodes: InstalledNodes, tmp_path: Path) -> None:
    (block,) = (each for each in blocks("docs/operations/tls.md") if "kv-production/ca" in each.text)
    old_ca = Path("kv-production/ca/ca.pem").read_text()
    env = environment_with_kv(tmp_path)

    for rounds, line in enumerate(block.text.splitlines(), 1):
        subprocess.run(["bash", "-ec", line], env=env, check=True)
        for name in nodes.running:
            nodes.kv("cluster", "install", f"kv-production/{name}.pyz", "--root", name)
            log = Path(f"{name}.log")
            wait_for(lambda log=log, rounds=rounds: log.read_text().count('"certificates_reloaded", "level"') >= rounds)
        nodes.wait_until_healthy()
    assert old_ca not in Path("n1/etc/kvstore/n1/ca.pem").read_text()

    nodes.kill("n2")
    nodes.install("n2")
    nodes.wait_until_healthy()


def test_application_gets_only_the_access_it_was_granted(
    nodes: InstalledNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = nodes.kv
    admitted = kv.json("user", "admit", "shop", "--keys", "shop/", "--locks", "locks/shop/", "--redis-db", "1")
    assert shape_of(admitted) == ELSEWHERE["user admit"]
    password = Path("shop-credentials/password").read_text().strip()
    kv("user", "admit", "shop", "--read", "flags/", "--channels", "news.")
    assert kv.json("user", "admit", "shop", "--read", "flags/", "--out", "other")["profile"] is None
    kv("put", "flags/new", "on", "--level", "all")

    Path("shop-credentials").rename("moved")
    monkeypatch.setenv("KV_CONFIG", "moved/client.toml")
    kv("put", "shop/session", "1", "--ttl", "60")
    for _ in range(2):  # the first one releases it
        kv("lock", "locks/shop/other", "--ttl", "600", "--wait", "0", "--", "true")
    assert kv("get", "flags/new") == "on"
    for command in (("put", "flags/new", "off"), ("get", "other"), ("user", "list")):
        kv(*command, code=6)

    def connect(database: int) -> redis.Redis:
        url = f"rediss://shop:{password}@127.0.0.1:{nodes.ports['redis']}/{database}"
        return redis.Redis.from_url(url, ssl_ca_certs="moved/ca.pem", socket_timeout=60)

    with connect(1) as own, connect(2) as other:
        with own.lock("job", timeout=60):
            own.rpush("queue", "a")
        assert (own.set("k", "v", ex=60), sorted(own.keys())) == (True, [b"k", b"queue"])
        assert (own.publish("news.today", "x"), own.flushdb()) == (0, True)
        with pytest.raises(redis.exceptions.NoPermissionError):
            other.get("k")
