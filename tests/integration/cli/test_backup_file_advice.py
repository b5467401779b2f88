"""The commands that `kv import` prints for another store's file, run as printed with the real server."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from redis import Redis

from kvcluster.topology import free_ports
from tests.support.store.keyspace import contents, new_store, serving

needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
needs_etcd = pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("etcdctl")), reason="needs etcd")

KEY_COUNT = 300
# Loading takes 3 s, as that of a large file would. Meanwhile Redis replies LOADING.
SLOW_LOADING = "--key-load-delay 10000 --loading-process-events-interval-bytes 1024"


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


def printed_commands(file, redis_port=None):
    """What `kv import` prints for `file`. Only the fixed port of Redis is replaced, since it may be in use."""
    refusal = subprocess.run(["kv", "import", file], capture_output=True, text=True)
    commands = "\n".join(line for line in refusal.stderr.splitlines() if line.startswith("    "))
    assert commands, refusal.stderr
    return commands.replace(" 6390", f" {redis_port}").replace(":6390", f":{redis_port}")


async def run(commands, **variables):
    shell = await asyncio.create_subprocess_exec("sh", "-c", commands, env=os.environ | variables)
    return await shell.wait()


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


def write_rdb(name, keys, port):
    with redis_server(port, "--dbfilename", name) as redis:
        redis.mset(keys)
        redis.save()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@needs_redis
@pytest.mark.parametrize("is_damaged", [False, True], ids=["slow", "damaged"])
async def test_commands_for_an_rdb_file_wait_until_redis_has_loaded_it_or_failed(is_damaged, store, port):
    write_rdb("dump.rdb", {f"key-{number}": bytes(range(100)) for number in range(KEY_COUNT)}, port)
    if is_damaged:
        os.truncate("dump.rdb", 200)
    commands = printed_commands("dump.rdb", port)

    exit_code = await run(commands.replace("redis-server ", f"redis-server {SLOW_LOADING} "))

    assert (exit_code, len(contents(store.machine))) == ((1, 0) if is_damaged else (0, KEY_COUNT))


@needs_redis
async def test_commands_for_each_rdb_file_import_that_file_and_stop_their_server(store, port):
    for day in ("monday", "friday"):
        write_rdb(f"{day}.rdb", {"day": day}, port)

        assert await run(printed_commands(f"{day}.rdb", port), REDISCLI_AUTH="of the old server") == 0

        assert store.machine.get(b"day").value == day.encode()
        assert not is_listening(port)


@needs_redis
async def test_commands_for_an_rdb_file_fail_if_another_server_has_their_port(store, port):
    write_rdb("friday.rdb", {"day": "friday"}, port)
    with redis_server(port) as other:
        other.set("day", "monday")

        assert await run(printed_commands("friday.rdb", port)) == 1

        assert not contents(store.machine)
        assert other.ping()


@needs_redis
async def test_commands_for_an_append_only_file_import_every_database(store, port):
    with redis_server(port, "--appendonly", "yes", "--appendfsync", "always") as redis:
        redis.set("a", "0")
        redis.select(12)
        redis.set("a", "12")
    file = max(Path().rglob("*.aof"), key=lambda path: path.stat().st_size)

    assert await run(printed_commands(str(file), port)) == 0

    assert [store.machine.get(key).value for key in (b"a", b"__db12__:a")] == [b"0", b"12"]
    assert not is_listening(port)


def write_etcd_snapshots(days, data_dir):
    client_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = ["etcd", "--data-dir", data_dir, "--listen-peer-urls", peer_url]
    command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
    etcdctl = ["etcdctl", "--endpoints", client_url, "--command-timeout", "2m"]
    environment = {"PATH": os.environ["PATH"]}
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment) as server:
        try:
            for day in days:
                subprocess.run([*etcdctl, "put", "day", day], check=True, env=environment)
                subprocess.run([*etcdctl, "snapshot", "save", f"{day}.db"], check=True, env=environment)
        finally:
            server.kill()


@needs_etcd
async def test_commands_for_each_etcd_snapshot_import_that_file_whatever_the_environment(store, port, tmp_path):
    write_etcd_snapshots(["monday", "friday"], tmp_path / "etcd")
    # As after `kv cluster env`, and on a host of etcd.
    variables = {"ETCDCTL_ENDPOINTS": f"https://127.0.0.1:{port}", "ETCDCTL_CACERT": "ca.pem", "ETCD_DATA_DIR": "old"}

    for day in ("monday", "friday"):
        assert await run(printed_commands(f"{day}.db"), **variables) == 0
        assert store.machine.get(b"day").value == day.encode()

    os.truncate("monday.db", 8_192)
    assert await run(printed_commands("monday.db"), **variables) != 0
    assert store.machine.get(b"day").value == b"friday"
    assert sorted(os.listdir()) == ["friday.db", "monday.db"]
