"""A store that is large for its segments: snapshots are rare, and most of the log is only on disk."""

import asyncio
import random
from unittest import mock

import pytest

from kvjepsen.simulator.running.run import simulate
from kvstore import limits
from kvstore.encryption.envelope import Vault
from kvstore.model import commands
from kvstore.model.settings import HISTORY_BYTES_MAX
from kvstore.node.node import Node
from kvstore.node.snapshots import snapshot_interval
from kvstore.raft.context import RaftSettings
from kvstore.state import contents
from kvstore.state.snapshots import snapshot
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.disk import SimFile
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import NODES, leader_and_followers, running, start_write, write
from tests.support.store.vaults import ring

SEGMENT_BYTES = 64 << 10
SETTINGS = RaftSettings(snapshot_log_bytes=2 * SEGMENT_BYTES, log_keep_bytes=SEGMENT_BYTES // 2)  # as in production
KEYS = 200
VALUE_BYTES = 12_000
STATE_BYTES = KEYS * VALUE_BYTES


@pytest.fixture
def filled_cluster(monkeypatch):
    """Makes a cluster with KEYS values, all in a snapshot."""
    silence_logs()
    settings = contents.default_settings() | {HISTORY_BYTES_MAX: 2 * SEGMENT_BYTES}
    monkeypatch.setattr(contents, "default_settings", settings.copy)
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", SEGMENT_BYTES // 4)
    clusters = []

    def make(names=("n1",), *, keys=KEYS, grows=True, vaults=()):
        cluster = SimCluster(names, settings=SETTINGS._replace(snapshot_log_grows=grows), segment_bytes=SEGMENT_BYTES)
        clusters.append(cluster)
        cluster.vaults.update(vaults)
        cluster.start_all()
        cluster.run_for(2.0)
        overwrite(cluster, keys)
        for name in names:
            cluster.run(start_snapshot(cluster, name))
        return cluster

    yield make
    for cluster in clusters:
        cluster.close()


def overwrite(cluster, count):
    noise = random.Random(cluster.time.now)
    for number in range(count):
        write(cluster, cluster.leader(), b"key%03d" % (number % KEYS), noise.randbytes(VALUE_BYTES))
        cluster.run_for(0.005)  # a single node commits in no virtual time
    cluster.run_for(0.1)


def start_snapshot(cluster, name="n1"):
    async def take_snapshot(node):
        info, file = await node.compaction.open_current_snapshot(node, node._loop.time() + 60)
        file.close()
        return info

    return cluster.call(name, take_snapshot)


def used_bytes(disk):
    return disk.capacity_bytes - disk.free_bytes("")


def test_at_most_five_bytes_are_written_for_each_byte_overwritten(filled_cluster):
    cluster = filled_cluster()
    with mock.patch.object(SimFile, "pwrite", autospec=True, side_effect=SimFile.pwrite) as pwrite:
        overwrite(cluster, 2 * KEYS)
    assert 3 < sum(len(call.args[1]) for call in pwrite.call_args_list) / (2 * STATE_BYTES) < 5


@pytest.mark.long
@pytest.mark.parametrize("grows", [False, True])
def test_explicit_interval_does_not_grow(filled_cluster, grows):
    cluster = filled_cluster(grows=grows)
    compaction = running(cluster, "n1").compaction
    before = compaction.taken_total
    overwrite(cluster, count=12)
    assert compaction.taken_total - before == (0 if grows else 1)


def test_members_usually_take_their_snapshots_apart(filled_cluster):
    cluster = filled_cluster(NODES, keys=1)
    indices = {name: set() for name in NODES}
    for _ in range(150):
        write(cluster, cluster.leader(), b"key", bytes(VALUE_BYTES // 2))
        cluster.run_for(0.01)
        for name in NODES:
            indices[name].add(running(cluster, name)._snapshots.latest().index)

    taken = sum(map(len, indices.values()))
    assert taken > 20
    assert len(set().union(*indices.values())) > 2 / 3 * taken


def test_follower_catches_up_from_the_disk_of_a_restarted_leader(filled_cluster):
    cluster = filled_cluster(NODES)
    *others, behind = leader_and_followers(cluster)
    cluster.kill(behind)
    overwrite(cluster, KEYS // 4)

    for name in others:
        cluster.power_off(name)
        cluster.start(name)
    cluster.run_for(2.0)
    log = running(cluster, cluster.leader()).raft_log
    read_bytes_before = log.read_bytes_total

    cluster.start(behind)
    cluster.run_for(2.0)

    assert cluster.converged()
    assert running(cluster, behind).compaction.installed_total == 0
    assert log.memory_bytes < SEGMENT_BYTES < STATE_BYTES // 5 < log.read_bytes_total - read_bytes_before


def test_subscriber_gets_the_whole_log_although_a_newer_snapshot_covers_it(filled_cluster):
    cluster = filled_cluster()
    node = running(cluster, "n1")
    first = node.machine.applied_index + 1
    overwrite(cluster, count=40)
    initial = node.subscribe(mock.Mock())
    last = node.machine.applied_index

    cluster.run(start_snapshot(cluster))
    cluster.run_for(2.0)
    assert [index for index, _, _ in initial.entries] == list(range(first, last + 1))

    cluster.run_for(2.0)
    assert node.raft_log.first_index > first


def test_graceful_stop_leaves_no_log_to_replay(filled_cluster):
    cluster = filled_cluster()
    overwrite(cluster, count=40)
    digest = running(cluster, "n1").machine.digest

    cluster.run(cluster.stop("n1"))
    assert used_bytes(cluster.disks["n1"]) < STATE_BYTES + 8 * SEGMENT_BYTES

    cluster.start("n1")
    cluster.run_for(1.0)
    node = running(cluster, "n1")
    assert node.compaction.log_bytes_since_snapshot < VALUE_BYTES
    assert node.machine.digest == digest


def test_slow_snapshot_delays_writes_so_that_the_log_stays_short(filled_cluster, monkeypatch):
    cluster = filled_cluster()
    monkeypatch.setattr(snapshot, "SNAPSHOT_FRAME_RECORDS", 1)
    monkeypatch.setattr(limits, "SNAPSHOT_BATCH_FRAMES_MAX", 1)
    overwrite(cluster, count=1)

    taken = start_snapshot(cluster)
    compaction = running(cluster, "n1").compaction
    while not taken.done():
        cluster.run(asyncio.gather(*(start_write(cluster, "n1", b"hot", bytes(VALUE_BYTES)) for _ in range(4))))
        cluster.run_for(0.002)

    assert taken.result()
    assert compaction.pacing.delays_total
    assert STATE_BYTES / 4 < compaction.log_bytes_since_snapshot < STATE_BYTES * 2 / 3


def test_deleted_data_counts_as_memory_until_the_running_snapshot_ends(filled_cluster):
    cluster = filled_cluster()
    node = running(cluster, "n1")
    disk_responds = asyncio.Event()
    offload = node.compaction._offload

    async def wait_for_disk(work):
        await disk_responds.wait()
        return await offload(work)

    node.compaction._offload = wait_for_disk
    overwrite(cluster, count=1)
    taken = start_snapshot(cluster)

    for number in range(KEYS):
        write(cluster, "n1", b"key%03d" % number, b"")
    assert node.machine.contents.size_bytes() < STATE_BYTES / 4
    assert node.estimated_memory_bytes > STATE_BYTES

    disk_responds.set()
    cluster.run(taken)
    assert node.estimated_memory_bytes < STATE_BYTES / 4


def test_writes_continue_while_a_snapshot_hangs(filled_cluster):
    cluster = filled_cluster()
    node = running(cluster, "n1")
    never = node._loop.create_future()
    node.compaction._offload = lambda _work: never
    overwrite(cluster, KEYS // 2)
    assert node.compaction.pacing.delays_total > 10


@pytest.mark.parametrize("member", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("hangs", long_except([False, True], [False]), ids=["slow", "hung"])
def test_log_does_not_pile_up_in_memory_behind_one_slow_disk(filled_cluster, monkeypatch, member, hangs):
    cluster = filled_cluster(NODES, keys=1)
    monkeypatch.setattr(limits, "LOG_UNSYNCED_BYTES_MAX", SEGMENT_BYTES)
    names = leader_and_followers(cluster)
    if hangs:
        cluster.hang_disk(names[member], 8.0)
    else:
        cluster.sync_s[names[member]] = 0.1

    for _ in range(40):
        write(cluster, names[2], b"key", bytes(VALUE_BYTES), timeout_s=5.0)
        assert running(cluster, names[member]).raft_log.memory_bytes < 4 * SEGMENT_BYTES
    assert (cluster.leader() != names[0]) == (hangs and member == 0)

    cluster.run_for(8.0)
    assert cluster.converged()


@pytest.mark.long
def test_disk_that_suffices_for_frequent_snapshots_stays_sufficient(filled_cluster):
    cluster = filled_cluster()
    cluster.run_for(2.0)
    cluster.disks["n1"].fill(STATE_BYTES + 10 * SEGMENT_BYTES)
    compaction = running(cluster, "n1").compaction

    with mock.patch.object(snapshot_interval, "log") as log:
        for _ in range(20):
            overwrite(cluster, count=4)

    assert compaction.failed_total == 0
    assert [call.args for call in log.warning.call_args_list] == [("snapshot_interval_shortened",)]
    assert compaction.interval.free_bytes_wanted > cluster.disks["n1"].free_bytes("")


def test_deleting_a_quarter_frees_its_space_and_the_log_within_seconds(filled_cluster):
    cluster = filled_cluster()
    overwrite(cluster, count=40)
    delete = commands.delete_range(b"key000", b"key050")
    cluster.run(cluster.call("n1", lambda node: node.write(delete, timeout_s=2)))
    cluster.run_for(4.0)
    assert used_bytes(cluster.disks["n1"]) < 0.75 * STATE_BYTES + 8 * SEGMENT_BYTES


def test_old_encryption_key_is_unused_within_seconds(filled_cluster):
    keys = Vault(ring(1, 2), random.Random(1).randbytes)
    cluster = filled_cluster(vaults={"n1": keys})
    overwrite(cluster, count=60)
    renewal = running(cluster, "n1").renewal
    assert renewal.in_use()[1] > 12

    keys.replace(ring(2, 1))
    renewal.on_key_rotated()
    cluster.run_for(6.0)
    assert set(renewal.in_use()) == {2}


def test_key_rotation_during_writes_takes_one_snapshot(filled_cluster):
    keys = Vault(ring(1, 2), random.Random(1).randbytes)
    cluster = filled_cluster(NODES, keys=2, vaults=dict.fromkeys(NODES, keys))
    leader = cluster.leader()
    node = running(cluster, leader)
    start_write(cluster, leader, b"key", b"value")
    while node.raft_log.tail[-1][1] == node.machine.applied_index:
        cluster.run_for(0.0001)
    taken_before = node.compaction.taken_total

    keys.replace(ring(2, 1))
    node.renewal.on_key_rotated()
    cluster.run_for(6.0)
    assert (set(node.renewal.in_use()), node.compaction.taken_total - taken_before) == ({2}, 1)


@pytest.mark.long
def test_random_runs_reach_these_paths():
    silence_logs()
    with mock.patch.object(Node, "start", autospec=True, side_effect=Node.start) as start:
        for seed in range(40):
            simulate(seed)

    nodes = [call.args[0] for call in start.call_args_list]
    assert any(node.raft_log.read_bytes_total for node in nodes)
    assert any(node.compaction.interval.bytes > node.compaction.interval.bytes_min for node in nodes)
    assert any(node.compaction.pacing.delays_total for node in nodes)
    assert any(node.compaction.pacing.full_speed for node in nodes)
