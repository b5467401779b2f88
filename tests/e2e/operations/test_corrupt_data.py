"""A node with a damaged file refuses to start: it names the file and the offset, and exits with 7."""

import json
import subprocess
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient
from kvstore.limits import SEGMENT_BYTES, VALUE_BYTES_MAX
from kvstore.storage.disk import OsDisk
from kvstore.storage.snapshots import SnapshotStore, read_snapshot
from tests.support.cluster.nodes import serve_until_refused
from tests.support.steady import eventually

VALUE = b"v" * 1_000


async def put_keys(cluster: Cluster, keys: int, value: bytes = VALUE) -> None:
    async with AsyncClient(cluster.topology.endpoints, timeout_s=30) as client:
        for number in range(keys):
            await client.put(b"key%d" % number, value, level="all")


def flip_bit(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x10
    path.write_bytes(data)


def assert_refused_start(result: subprocess.CompletedProcess[str], path: Path) -> str:
    assert result.returncode == 7, result.stderr
    assert result.stdout == ""
    message = str(json.loads(result.stderr.splitlines()[-1])["error"])
    assert str(path) in message
    assert "offset" in message
    return message


@pytest.mark.long
async def test_changed_missing_or_truncated_journal_stops_the_start(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    await put_keys(cluster, keys=20)
    cluster.down()

    (segment,) = (cluster.topology.data_dir("n1") / "journal").glob("*.seg")
    offset = segment.read_bytes().index(VALUE) + 500
    flip_bit(segment, offset)
    assert assert_refused_start(serve_until_refused(cluster, "n1"), segment).endswith(".")
    flip_bit(segment, offset)

    whole = segment.rename(segment.with_suffix(".away"))
    assert "missing" in assert_refused_start(serve_until_refused(cluster, "n1"), segment.parent)

    segment.write_bytes(whole.read_bytes()[:offset])
    assert "truncated" in assert_refused_start(serve_until_refused(cluster, "n1"), segment)

    whole.rename(segment)
    cluster.up()


async def test_flipped_bit_in_a_snapshot_stops_the_start(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1, env={"KV_SNAPSHOT_LOG_BYTES": str(1 << 20), "KV_LOG_KEEP_BYTES": str(1 << 20)})
    await put_keys(cluster, keys=150, value=10 * VALUE)
    await eventually(lambda: any((cluster.topology.data_dir("n1") / "snapshots").glob("*.snap")))
    cluster.down()

    (snapshot,) = (cluster.topology.data_dir("n1") / "snapshots").glob("*.snap*")
    flip_bit(snapshot, snapshot.stat().st_size // 2)
    assert_refused_start(serve_until_refused(cluster, "n1"), snapshot)


@pytest.mark.long
async def test_value_that_changed_before_its_snapshot_was_written_stops_the_node(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1)
    await put_keys(cluster, keys=3, value=1_000 * VALUE)
    cluster.down()

    directory = str(cluster.topology.data_dir("n1") / "snapshots")
    info = SnapshotStore(OsDisk(), directory).latest()
    frames = list(read_snapshot(OsDisk(), info.path))
    Path(info.path).unlink()
    # The snapshot is written again with valid checksums, and with one byte of a value changed.
    writer = SnapshotStore(OsDisk(), directory).writer(info.index, info.term, info.configuration)
    for frame in frames:
        writer.add(b"vvvw".join(frame.rsplit(b"vvvv", 1)))
    writer.commit()

    result = serve_until_refused(cluster, "n1")
    assert result.returncode == 7
    assert info.path in result.stderr
    assert "does not match its hash" in result.stderr


@pytest.mark.long
async def test_missing_snapshot_of_a_compacted_log_stops_the_start(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1, env={"KV_SNAPSHOT_LOG_BYTES": str(1 << 20), "KV_LOG_KEEP_BYTES": "0"})
    await put_keys(cluster, 2 * SEGMENT_BYTES // VALUE_BYTES_MAX, b"v" * VALUE_BYTES_MAX)
    await eventually(lambda: not (cluster.topology.data_dir("n1") / "journal" / "0000000000000001.seg").exists())
    cluster.down()

    snapshots = cluster.topology.data_dir("n1") / "snapshots"
    (snapshot,) = snapshots.glob("*.snap*")
    segments = sorted((cluster.topology.data_dir("n1") / "journal").glob("*.seg"))
    assert not segments[0].name.lstrip("0").startswith("1."), "the log was never cut: the test shows nothing"

    snapshot.rename(snapshot.with_suffix(".away"))
    assert_refused_start(serve_until_refused(cluster, "n1"), snapshots)


async def test_two_processes_never_share_a_directory(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1)
    result = serve_until_refused(cluster, "n1")
    assert result.returncode == 7
    assert "used by another process" in result.stderr
