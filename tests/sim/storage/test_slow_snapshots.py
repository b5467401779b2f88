"""Snapshots and backups that take seconds: the store is small, and its disks are slow to match."""

import asyncio
import errno
import gc
import io
import random
from contextlib import closing
from unittest import mock

import pytest

from kvstore import limits
from kvstore.errors import DeadlineExceeded
from kvstore.model.settings import HISTORY_BYTES_MAX
from kvstore.node.snapshots import snapshot_receiver
from kvstore.node.store import BackupPending
from kvstore.raft.context import RaftSettings
from kvstore.state import contents
from kvstore.state.machine import Machine
from kvstore.state.snapshots import snapshot
from kvstore.storage.snapshots import SnapshotStore
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_except
from tests.support.servers.simulated_http import HttpHosts
from tests.support.store.sim_levels import NODES, ONE, QUORUM, leader_and_followers, running, write
from tests.support.store.sim_workers import cluster_with_workers

SETTINGS = RaftSettings(snapshot_log_bytes=1 << 20, log_keep_bytes=0)
KEYS = 40
VALUE_BYTES = 4_000
STATE_BYTES = KEYS * VALUE_BYTES


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    settings = contents.default_settings() | {HISTORY_BYTES_MAX: VALUE_BYTES}
    monkeypatch.setattr(contents, "default_settings", settings.copy)
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 1)
    monkeypatch.setattr(limits, "SNAPSHOT_UNSYNCED_BYTES_MAX", VALUE_BYTES)
    monkeypatch.setattr(limits, "SNAPSHOT_CHUNK_BYTES", VALUE_BYTES)
    monkeypatch.setattr(snapshot_receiver, "SNAPSHOT_QUEUE_BYTES_MAX", 2 * VALUE_BYTES)


@pytest.fixture
def cluster():
    silence_logs()
    with closing(SimCluster(NODES, settings=SETTINGS, segment_bytes=32 << 10)) as cluster:
        cluster.hosts = HttpHosts(cluster)
        cluster.start_all()
        cluster.run_for(1.5)
        fill(cluster)
        yield cluster


@pytest.fixture
def new_client(cluster):
    """Makes clients, and closes them before their cluster."""
    clients = []

    def make(nodes, **options):
        clients.append(cluster.hosts.client(nodes, **options))
        return clients[-1]

    yield make
    for client in clients:
        cluster.run(client.close())


@pytest.fixture
def node_with_worker():
    yield from cluster_with_workers(("n1",), settings=SETTINGS)


def fill(cluster, keys=KEYS):
    for number in range(keys):
        write(cluster, cluster.leader(), b"key%d" % number, random.Random(number).randbytes(VALUE_BYTES))


def slow_down(cluster, snapshot_s):
    cluster.disk_bytes_per_s.update(dict.fromkeys(cluster.names, STATE_BYTES / snapshot_s))


def start_backup(cluster, name, level=QUORUM, **options):
    return cluster.call(name, lambda node: node.backup(level=level, timeout_s=0.5, **options))


def snapshots_taken(cluster):
    return sum(running(cluster, name).compaction.taken_total for name in cluster.names)


def run_under_writes(cluster, request):
    future = asyncio.ensure_future(request, loop=cluster.loop)
    until_s = cluster.time.now + 200
    while not future.done() and cluster.time.now < until_s:
        write(cluster, cluster.leader(), b"hot", b"v", timeout_s=10)
        cluster.run_for(0.2)
    return future.result()


# -- backups on demand


@pytest.mark.parametrize("process", ["main", "worker"])
def test_backup_outlasts_its_timeout_while_the_snapshot_makes_progress(node_with_worker, process):
    cluster = node_with_worker
    fill(cluster)
    slow_down(cluster, snapshot_s=6)

    async def back_up(store):
        with closing(await store.backup(level=QUORUM, timeout_s=0.5)) as backup:
            return backup.size

    request = cluster.call("n1", back_up) if process == "main" else cluster.call_worker(cluster.workers["n1"], back_up)
    assert run_under_writes(cluster, request) > STATE_BYTES
    assert snapshots_taken(cluster) == 1


@pytest.mark.parametrize("timeout_s", long_except([1, 30], [1]))
def test_client_gets_its_backup_for_one_snapshot(cluster, new_client, monkeypatch, timeout_s):
    monkeypatch.setattr("kvstore.client._calls.admin._BEGIN_S_MIN", timeout_s)
    slow_down(cluster, snapshot_s=2 * timeout_s)
    client = new_client(NODES, timeout_s=1)
    assert run_under_writes(cluster, client.backup(io.BytesIO())) > STATE_BYTES
    assert snapshots_taken(cluster) == 1


@pytest.mark.long
@pytest.mark.parametrize("fault", ["frozen", "hung disk"])
@pytest.mark.parametrize("after_s", [1, 25])
@pytest.mark.parametrize("timeout_s", [None, 3_600])
def test_client_leaves_a_node_whose_snapshot_stops(cluster, new_client, fault, after_s, timeout_s):
    leader, first, _ = leader_and_followers(cluster)
    cluster.disk_bytes_per_s[first] = STATE_BYTES / 60
    backup = cluster.loop.create_task(new_client([first, leader]).backup(io.BytesIO(), timeout_s=timeout_s))
    cluster.run_for(after_s)
    assert not backup.done()

    if fault == "frozen":
        cluster.pause(first)
    else:
        cluster.hang_disk(first, 500)
    assert cluster.run(backup, timeout_s=31) > STATE_BYTES


@pytest.mark.long
def test_client_with_a_long_timeout_leaves_a_node_that_freezes_while_it_sends(cluster, new_client):
    leader, first, _ = leader_and_followers(cluster)
    file = io.BytesIO()
    backup = cluster.loop.create_task(new_client([first, leader]).backup(file, timeout_s=3_600))
    while not file.tell() and not backup.done():
        cluster.run_for(0.005)
    assert file.tell() < STATE_BYTES / 2

    cluster.pause(first)
    assert cluster.run(backup, timeout_s=32) > STATE_BYTES


@pytest.mark.long
def test_client_with_a_long_timeout_stays_with_a_node_that_makes_progress(cluster, new_client):
    slow_down(cluster, snapshot_s=70)
    assert cluster.run(new_client(NODES).backup(io.BytesIO(), timeout_s=3_600), timeout_s=100) > STATE_BYTES
    assert snapshots_taken(cluster) == 1


def test_cancelled_requests_do_not_count_toward_the_limit_of_backups(cluster, new_client):
    name = cluster.leader()
    slow_down(cluster, snapshot_s=10)
    client = new_client([name])
    requests = [cluster.loop.create_task(client.backup(io.BytesIO())) for _ in range(limits.BACKUPS_MAX)]
    cluster.run_for(0.2)
    assert running(cluster, name).backups._open == limits.BACKUPS_MAX

    for request in requests:
        request.cancel()
    cluster.run_for(0.2)
    cluster.disk_bytes_per_s.clear()
    cluster.run(start_backup(cluster, name)).close()
    assert snapshots_taken(cluster) == 1


@pytest.mark.parametrize("step", long_except(["writing", "verifying"], ["verifying"]))
def test_backup_fails_within_its_timeout_on_a_hung_disk(cluster, step):
    name = cluster.leader()
    if step == "writing":
        cluster.hang_disk(name, 60)
    else:
        cluster.run(start_backup(cluster, name)).close()
        running(cluster, name)._snapshot_repair._offload = lambda _work: asyncio.sleep(60)

    with pytest.raises(DeadlineExceeded, match="no progress"):
        cluster.run(start_backup(cluster, name, ONE), timeout_s=1)
    assert running(cluster, name).backups._open == 0


@pytest.mark.long
def test_backup_that_is_resumed_at_another_node_has_all_earlier_writes(cluster):
    leader, other, _ = leader_and_followers(cluster)
    cluster.run(start_backup(cluster, other)).close()
    fill(cluster, keys=1)
    written = running(cluster, leader).machine.applied_index
    cluster.disk_bytes_per_s[leader] = STATE_BYTES

    with pytest.raises(BackupPending) as pending:
        cluster.run(start_backup(cluster, leader, resume=0))
    with closing(cluster.run(start_backup(cluster, other, resume=pending.value.index))) as backup:
        assert backup.index >= written


def test_estimate_of_the_next_backup_is_close_and_never_too_high(cluster):
    name = cluster.leader()
    for emptied_keys in (0, KEYS // 2):
        cluster.run(start_backup(cluster, name)).close()
        for number in range(emptied_keys):
            write(cluster, name, b"key%d" % number, b"")
        estimate = running(cluster, name).backups.next_bytes_min
        with closing(cluster.run(start_backup(cluster, name))) as backup:
            assert backup.size / 2 < estimate <= backup.size


@pytest.mark.long
def test_estimate_of_reclaimable_space_covers_the_log_and_a_snapshot_in_progress(cluster):
    name = cluster.leader()
    backups = running(cluster, name).backups
    assert backups.reclaimable_bytes >= STATE_BYTES
    cluster.run(start_backup(cluster, name)).close()
    assert backups.reclaimable_bytes == 0

    fill(cluster, keys=1)
    slow_down(cluster, snapshot_s=1)
    request = start_backup(cluster, name)
    cluster.run_for(0.5)
    assert backups.reclaimable_bytes >= STATE_BYTES
    cluster.run(request).close()


# -- a member returns


def miss_writes(cluster, name, keys):
    """`name` is down for so many writes, and for a snapshot of the others."""
    cluster.kill(name)
    cluster.run_for(1.5)
    fill(cluster, keys)
    for other in sorted(set(NODES) - {name}):
        cluster.run(start_backup(cluster, other)).close()
    cluster.run_for(1.1)


@pytest.fixture
def returning(cluster):
    """A member that has just started, and needs two seconds to store the leader's snapshot."""
    name = leader_and_followers(cluster)[1]
    miss_writes(cluster, name, KEYS)
    cluster.start(name)
    cluster.disk_bytes_per_s[name] = STATE_BYTES / 2
    cluster.run_for(0.2)
    return name


def test_member_serves_while_it_receives_a_snapshot(cluster, returning, monkeypatch):
    monkeypatch.setattr(SnapshotStore, "check", mock.Mock(side_effect=AssertionError("it is read a second time")))
    node = running(cluster, returning)

    for _ in range(60):
        # The log is replaced on the event loop, and this disk needs 0.4 s for a new segment.
        cluster.run(cluster.call(returning, lambda node: node.get(b"key0", level=ONE, timeout_s=1)), timeout_s=0.6)
        cluster.run_for(0.05)
        if (receiver := node.engine._follower._incoming) is not None:
            assert receiver.received_bytes - receiver._incoming.offset <= 4 * VALUE_BYTES

    assert node.compaction.installed_total == 1
    assert cluster.converged()


@pytest.mark.long
def test_long_heartbeat_interval_does_not_throttle_a_transfer():
    settings = RaftSettings(log_keep_bytes=0, heartbeat_s=0.4, election_s_min=2, election_s_max=3)
    with closing(SimCluster(NODES, settings=settings, segment_bytes=32 << 10)) as cluster:
        cluster.start_all()
        cluster.run_for(10)

        name = leader_and_followers(cluster)[1]
        miss_writes(cluster, name, KEYS)
        cluster.start(name)
        cluster.disk_bytes_per_s[name] = STATE_BYTES
        cluster.run_for(3)
        assert running(cluster, name).compaction.installed_total == 1


@pytest.mark.long
def test_replaced_state_is_freed_without_the_cycle_collector(cluster, returning):
    def machines():
        return sum(type(each) is Machine for each in gc.get_objects())

    gc.disable()
    try:
        before = machines()
        cluster.run_for(4)
        assert running(cluster, returning).compaction.installed_total == 1
        assert machines() <= before
    finally:
        gc.enable()


@pytest.mark.parametrize(
    "event", long_except(["cancelled", "stopped", "power loss", "full disk", "damage", "new leader"], ["cancelled"])
)
def test_interrupted_transfer_leaves_nothing_and_is_repeated(cluster, returning, event):
    cluster.run_for(1)
    node = running(cluster, returning)
    disk = cluster.disks[returning]
    incoming = node.engine._follower._incoming._incoming
    assert 0 < incoming.offset < STATE_BYTES

    if event == "cancelled":
        node.engine._follower.abort_snapshot()
    elif event == "stopped":
        cluster.run(cluster.stop(returning))
        assert disk.open_files == 0
        cluster.start(returning)
    elif event == "power loss":
        cluster.power_off(returning)
        cluster.start(returning)
    elif event == "full disk":
        incoming._output.append = mock.Mock(side_effect=OSError(errno.ENOSPC, "full"))
    elif event == "damage":
        disk.flip_cached(incoming._path, 1_000)
    else:
        fill(cluster, keys=1)
        leader = cluster.leader()
        cluster.kill(leader)
        cluster.start(leader)
    cluster.disk_bytes_per_s.clear()
    cluster.run_for(3)

    assert cluster.converged()
    assert not cluster.disks[returning].exists(incoming._path)
    assert incoming._file is None or event == "power loss"


@pytest.mark.long
@pytest.mark.parametrize("operation", ["pwrite", "sync"])
def test_io_error_during_a_transfer_stops_the_member_and_a_restart_repeats_it(cluster, returning, operation):
    cluster.run_for(1)
    incoming = running(cluster, returning).engine._follower._incoming._incoming
    cluster.expected_failures.add(returning)
    cluster.disks[returning].failing[operation] = errno.EIO
    cluster.run_for(1)
    assert returning not in cluster.processes

    cluster.expected_failures.clear()
    cluster.start(returning)
    cluster.run_for(4)
    assert running(cluster, returning).compaction.installed_total == 1
    assert cluster.converged()
    assert not cluster.disks[returning].exists(incoming._path)


@pytest.mark.long
def test_member_serves_while_its_disk_hangs_during_a_transfer(cluster, returning):
    cluster.run_for(1)
    node = running(cluster, returning)
    receiver = node.engine._follower._incoming
    cluster.hang_disk(returning, 20)
    while cluster.disk_hangs(returning):
        write(cluster, cluster.leader(), b"hot", b"v")
        cluster.run(cluster.call(returning, lambda node: node.get(b"key0", level=ONE, timeout_s=1)), timeout_s=0.1)
        assert receiver.received_bytes - receiver._incoming.offset <= 4 * VALUE_BYTES
        assert node.compaction.installed_total == 0
        cluster.run_for(1)

    cluster.run_for(5)
    assert node.compaction.installed_total == 1
    assert cluster.converged()


@pytest.mark.parametrize("role", long_except(["follower", "leader"], ["leader"]))
def test_short_absence_is_made_up_from_the_log(cluster, role):
    name = leader_and_followers(cluster)[role == "follower"]
    miss_writes(cluster, name, KEYS // 3)
    cluster.start(name)
    cluster.run_for(1.5)
    assert cluster.converged()
    assert running(cluster, name).compaction.installed_total == 0


@pytest.mark.parametrize("bound", long_except(["time", "size", "disk"], ["disk"]))
def test_log_for_an_absent_member_is_bounded(cluster, monkeypatch, bound):
    leader, name, _ = leader_and_followers(cluster)
    node = running(cluster, leader)
    needed = node.machine.applied_index
    miss_writes(cluster, name, KEYS // 3)
    assert node.raft_log.first_index <= needed

    if bound == "time":
        monkeypatch.setattr("kvstore.raft.catch_up.FOLLOWER_ABSENCE_S_MAX", 3.0)
    elif bound == "size":
        fill(cluster, KEYS // 3)
    else:
        cluster.disks[leader].fill(node.compaction.interval.reserved_bytes())
    cluster.run_for(2)
    assert node.raft_log.first_index > needed
