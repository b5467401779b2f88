"""An encrypted cluster keeps no plaintext on disk: kills, key rotation under load, and starts with wrong keys."""

import asyncio
import os
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient
from tests.support import steady
from tests.support.cli.kv_command import Captured, Kv
from tests.support.cluster.nodes import serve_until_refused
from tests.support.store.vaults import line

MARKER = b"PLANTED-3f9c1e77"
PATIENCE_S = 40.0


def write_key_file(path: Path, *lines: str) -> None:
    """Replace the key file atomically."""
    new = path.with_suffix(".new")
    new.write_text("".join(lines))
    new.chmod(0o600)
    new.rename(path)


def files_containing(directory: Path, marker: bytes) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file() and marker in path.read_bytes()]


def files_by_key(cluster: Cluster, name: str) -> dict[str, float]:
    """The number of a node's files that each key encrypts, by key number. Unused keys are left out."""
    with urllib.request.urlopen(f"{cluster.topology.node(name).http}/metrics", timeout=10) as response:
        lines = response.read().decode().splitlines()
    samples = [
        sample.removeprefix("kv_encryption_files{key=").split("} ")
        for sample in lines
        if "kv_encryption_files{" in sample
    ]
    return {key.strip('"'): float(files) for key, files in samples if float(files)}


def wait_until_reencrypted(cluster: Cluster, key: str) -> None:
    steady.wait_for(lambda: all(files_by_key(cluster, name).keys() == {key} for name in cluster.topology.names))


@pytest.fixture
def key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "keys"
    write_key_file(path, line(1))
    return path


async def put_until(client: AsyncClient, stop: asyncio.Event) -> int:
    number = 0
    while not stop.is_set():
        await client.put(b"load-%d" % (number % 50), MARKER + b"%d" % number)
        number += 1
    return number


@pytest.mark.long
async def test_key_rotation_under_load_never_leaves_plaintext_on_disk(
    steady_cluster: ClusterFactory,
    key_file: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: Captured,
    tmp_path: Path,
) -> None:
    cluster = steady_cluster(3, env={"KV_ENCRYPTION_KEY_FILE": str(key_file)})
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)

    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        await client.put(b"first", MARKER, level="all")
        await client.put(b"one", MARKER, level="one")
        await asyncio.to_thread(kv, "snapshot", "save", str(tmp_path / "backup"))

        stop = asyncio.Event()
        load = asyncio.create_task(put_until(client, stop))
        write_key_file(key_file, line(2), line(1))
        for name in cluster.topology.names:
            process = cluster.process(name)
            assert process is not None
            os.kill(process.pid, signal.SIGHUP)
        await asyncio.to_thread(wait_until_reencrypted, cluster, "2")

        write_key_file(key_file, line(2))  # the old key is not needed any more: only the backup has it
        await asyncio.to_thread(cluster.kill, "n2")
        await asyncio.to_thread(cluster.restart, "n2")
        while not load.done() and await client.get(b"load-20") is None:
            await asyncio.sleep(0.02)

        stop.set()
        assert await load > 20
        assert (await client.get(b"first")).value == MARKER  # type: ignore[union-attr]
        last = [await client.get(b"load-%d" % number) for number in range(20)]
        assert all(record is not None and record.value.startswith(MARKER) for record in last)

    cluster.down()
    for name in cluster.topology.names:
        assert files_containing(cluster.topology.data_dir(name), MARKER) == []
        assert files_containing(cluster.topology.home(name), line(2).split()[1].encode()) == []

    # The backup needs the key that was active then.
    assert MARKER not in (tmp_path / "backup").read_bytes()
    kv("snapshot", "verify", str(tmp_path / "backup"), code=7)
    kv("snapshot", "verify", str(tmp_path / "backup"), "--encryption-key-file", str(key_file), code=7)
    old_key_file = tmp_path / "old-keys"
    write_key_file(old_key_file, line(1))
    verified = kv.json("snapshot", "verify", str(tmp_path / "backup"), "--encryption-key-file", str(old_key_file))
    assert (verified["key"], verified["bytes"]) == (1, (tmp_path / "backup").stat().st_size)
    assert verified["keys"] in (1, 2)  # the write at level one may not be handed over yet

    directory = tmp_path / "restored"
    kv(
        "snapshot",
        "restore",
        str(tmp_path / "backup"),
        "--data-dir",
        str(directory),
        "--encryption-key-file",
        str(old_key_file),
    )
    assert files_containing(directory, MARKER) == []


@pytest.mark.long
async def test_missing_or_wrong_key_stops_the_start_and_changes_nothing(
    kv_cluster: ClusterFactory, key_file: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cluster = kv_cluster(1, env={"KV_ENCRYPTION_KEY_FILE": str(key_file)})
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        await client.put(b"first", MARKER)
    cluster.down()
    journal = cluster.topology.data_dir("n1") / "journal"
    before = {path.name: path.read_bytes() for path in journal.iterdir()}

    def refused_start() -> str:
        result: subprocess.CompletedProcess[str] = serve_until_refused(cluster, "n1")
        assert result.returncode == 7, result.stderr
        assert {path.name: path.read_bytes() for path in journal.iterdir()} == before
        return result.stderr

    assert "key 1, and no keys were given" in refused_start()

    write_key_file(key_file, line(2).replace("2 ", "1 ", 1))
    monkeypatch.setenv("KV_ENCRYPTION_KEY_FILE", str(key_file))
    assert "another key 1" in refused_start()

    write_key_file(key_file, line(1))
    cluster.up()
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        assert (await client.get(b"first")).value == MARKER  # type: ignore[union-attr]


@pytest.mark.long
async def test_encryption_is_turned_on_and_off_for_a_directory_that_is_in_use(
    kv_cluster: ClusterFactory, key_file: Path
) -> None:
    cluster = kv_cluster(1)
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        await client.put(b"first", MARKER)
        await client.put(b"one", MARKER, level="one")
    cluster.down()
    assert files_containing(cluster.topology.data_dir("n1"), MARKER) != []

    cluster = Cluster(cluster.topology, env={"KV_ENCRYPTION_KEY_FILE": str(key_file)})
    cluster.up()
    try:
        await asyncio.to_thread(wait_until_reencrypted, cluster, "1")
        assert files_containing(cluster.topology.data_dir("n1"), MARKER) == []

        write_key_file(key_file, "plain\n", line(1))
        await asyncio.to_thread(wait_until_reencrypted, cluster, "0")

        cluster.down()
        cluster = Cluster(cluster.topology)
        cluster.up()
        async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
            assert (await client.get(b"first")).value == MARKER  # type: ignore[union-attr]
    finally:
        cluster.down()
