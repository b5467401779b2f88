"""The manual's commands for another store's file, to which `kv import` refers, run with the real server."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from redis import Redis

from kvcluster.topology import free_ports
from tests.support.pages import blocks
from tests.support.store.keyspace import contents, new_store, serving

needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
needs_etcd = pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("etcdctl")), reason="needs etcd")

*_, FOR_REDIS, FOR_ETCD = (block.text for block in blocks("docs/guides/moving.md"))


@pytest.fixture
async def store(tmp_path, monkeypatch):
    """The store that `kv` reaches from a shell, which runs in a folder with a space in its name."""
    (tmp_path / "my files").mkdir()
    monkeypatch.chdir(tmp_path / "my files")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")

    store = new_store()
    async with serving(store) as client:
        monkeypatch.setenv("KV_ENDPOINTS", client.endpoints[0])
        yield store


@pytest.fixture
def port():
    return free_ports(1)[0]


async def run(commands, **variables):
    """Runs `commands` on free ports, and waits for the server that they end."""
    for fixed, free in zip(("6390", "2391", "2392"), free_ports(3), strict=True):
        commands = re.sub(rf"\b{fixed}\b", str(free), commands)
    shell = await asyncio.create_subprocess_exec("sh", "-c", commands + "wait", env=os.environ | variables)
    await shell.wait()


@contextmanager
def redis_server(port, *options):
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert any(b"Ready to accept" in line for line in server.stdout)
            with Redis("127.0.0.1", port, socket_timeout=60) as redis:
                yield redis
        finally:
            server.kill()


@needs_redis
@pytest.mark.parametrize("is_damaged", [False, True], ids=["whole", "damaged"])
async def test_rdb_file_is_imported_unless_redis_cannot_load_it(is_damaged, store, port):
    with redis_server(port) as redis:
        redis.set("day", "friday")
        redis.save()
    if is_damaged:
        os.truncate("dump.rdb", 30)

    await run(FOR_REDIS)

    assert contents(store.machine) == ({} if is_damaged else {(b"day", "string"): (b"friday", None)})


@needs_redis
async def test_append_only_files_are_imported(store, port):
    os.mkdir("data")
    with redis_server(port, "--dir", "data", "--appendonly", "yes", "--appendfsync", "always") as redis:
        redis.set("day", "friday")
    _, commands = FOR_REDIS.replace("--save ''", "--save '' --appendonly yes").split("\n", 1)

    await run(f"cp -r data copy\n{commands}")

    assert store.machine.get(b"day").value == b"friday"


def write_etcd_snapshot(data_dir):
    client_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = ["etcd", "--data-dir", data_dir, "--listen-peer-urls", peer_url]
    command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
    etcdctl = ["etcdctl", "--endpoints", client_url, "--command-timeout", "2m"]
    environment = {"PATH": os.environ["PATH"]}
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment) as server:
        try:
            subprocess.run([*etcdctl, "put", "day", "friday"], check=True, env=environment)
            subprocess.run([*etcdctl, "snapshot", "save", "snapshot.db"], check=True, env=environment)
        finally:
            server.kill()


@needs_etcd
async def test_etcd_snapshot_is_imported(store, port, tmp_path):
    write_etcd_snapshot(tmp_path / "etcd")
    commands = FOR_ETCD.replace("etcdctl snapshot", "etcdutl snapshot") if shutil.which("etcdutl") else FOR_ETCD

    await run(commands, ETCDCTL_ENDPOINTS=f"http://127.0.0.1:{port}")  # as after `kv cluster env`

    assert store.machine.get(b"day").value == b"friday"
