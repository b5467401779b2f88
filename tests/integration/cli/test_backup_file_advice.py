"""The commands that `kv import` prints for another store's file, run with the real server."""

import asyncio
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from redis import Redis

from kvcluster.topology import free_ports
from kvstore.util import foreign_files
from tests.support.store.keyspace import contents, new_store, serving

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")

KEY_COUNT = 300
# Loading takes 3 s, as that of a large file would. Meanwhile Redis replies LOADING.
SLOW_LOADING = "--key-load-delay 10000 --loading-process-events-interval-bytes 1024"


def write_rdb(folder: Path) -> None:
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=folder) as server:
        try:
            assert any(b"Ready to accept" in line for line in server.stdout)
            with Redis("127.0.0.1", port, socket_timeout=60) as redis:
                redis.mset({f"key-{number}": bytes(range(100)) for number in range(KEY_COUNT)})
                redis.save()
        finally:
            server.kill()


@pytest.mark.parametrize("is_damaged", [False, True], ids=["slow", "damaged"])
async def test_commands_for_an_rdb_file_wait_until_redis_has_loaded_it_or_failed(is_damaged, tmp_path, monkeypatch):
    write_rdb(tmp_path)
    rdb = tmp_path / "dump.rdb"
    if is_damaged:
        rdb.write_bytes(rdb.read_bytes()[:200])

    (port,) = free_ports(1)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)
    _, commands = foreign_files.recognize(rdb.read_bytes(), rdb.name).advice.split("\n", 1)
    commands = commands.replace(" 6390", f" {port}").replace(":6390", f":{port}")
    commands = commands.replace("redis-server ", f"redis-server {SLOW_LOADING} ")
    commands = commands.replace("kv import", f"{shlex.quote(sys.executable)} -m kvcli import")

    store = new_store()
    async with serving(store) as client:
        monkeypatch.setenv("KV_ENDPOINTS", client.endpoints[0])
        shell = await asyncio.create_subprocess_exec("sh", "-c", f"trap 'kill $!; wait' EXIT\n{commands}")
        exit_code = await shell.wait()

    assert (exit_code, len(contents(store.machine))) == ((3, 0) if is_damaged else (0, KEY_COUNT))
