"""Members whose disks fill at different times all return once the remaining data fits into their free space.

All sizes are those of production, scaled down. Disks and data are given in MiB of production.
"""

import random
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from kvjepsen.simulator.environment.knobs import knobs_set
from kvjepsen.simulator.workloads.small_disks import MIB, SCALED_LIMITS
from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import commands
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import ALL, NODES, running, values, write

ROOMY = 10_000


@pytest.fixture(autouse=True)
def scaled_sizes():
    silence_logs()
    with knobs_set(SCALED_LIMITS):
        yield


def cluster_with_disks(disks_mib, sync_s=0.0):
    """A running cluster that n1 leads."""
    settings = RaftSettings(snapshot_log_bytes=32 * MIB, log_keep_bytes=8 * MIB, snapshot_log_grows=True)
    names = [f"n{number}" for number in range(1, len(disks_mib) + 1)]
    cluster = SimCluster(names, seed=str(disks_mib), settings=settings, segment_bytes=limits.SEGMENT_BYTES)
    cluster.priorities["n1"] = 100
    for name, disk_mib in zip(names, disks_mib, strict=True):
        cluster.disks[name].capacity_bytes = int(disk_mib * MIB)
        cluster.sync_s[name] = sync_s
    cluster.start_all()
    cluster.run_for(2.0)
    return closing(cluster)


def put_noise(cluster, prefix, mib):
    """Put `mib` of incompressible values, or as many as the cluster accepts."""
    noise = random.Random(prefix)
    refusals = 0
    for number in range(mib):
        try:
            write(cluster, cluster.leader() or "n1", b"%s/%d" % (prefix, number), noise.randbytes(MIB))
        except KvError:
            refusals += 1
            if refusals == 3:
                return
            cluster.run_for(1.5)  # a leader with a full disk hands over


def delete_junk(cluster, prefix=b"junk"):
    async def delete_and_compact(node):
        await node.write(commands.delete_range(prefix + b"/", prefix + b"0"), timeout_s=5)
        await node.write(commands.compact(node.machine.revision), timeout_s=5)

    cluster.run(cluster.call(cluster.leader(), delete_and_compact))


def full_members(cluster):
    return [name for name in NODES if running(cluster, name).engine.full]


def assert_all_return(cluster):
    for _ in range(15):
        cluster.run_for(1.0)
        with suppress(KvError):
            write(cluster, "n1", b"after", b"1", ALL)
            if not full_members(cluster):
                break
    assert full_members(cluster) == []
    assert values(cluster, b"after") == [b"1"] * 3


def fill_n3(cluster, live_mib=0):
    """Fill a disk of 86 MiB. It has 10 MiB free then, and the leader still has all the log that it lacks."""
    put_noise(cluster, b"live", live_mib)
    put_noise(cluster, b"junk", 49 - live_mib)
    cluster.run_for(0.2)
    assert full_members(cluster) == ["n3"]


@pytest.mark.parametrize("live_mib", long_except([0, 8], [8]), ids="{} MiB stay".format)
def test_follower_that_was_full_before_the_deletes_returns(live_mib):
    with cluster_with_disks((ROOMY, ROOMY, 86), sync_s=0.005) as cluster:
        fill_n3(cluster, live_mib)
        delete_junk(cluster)
        assert_all_return(cluster)

        cluster.kill("n2")
        cluster.power_off("n3")
        cluster.start("n3")
        write(cluster, cluster.leader(), b"after", b"2", timeout_s=5)


def run_until_n3_receives_a_snapshot(cluster):
    fill_n3(cluster, live_mib=8)
    cluster.network.delay_s = (0.02, 0.02)
    delete_junk(cluster)
    for _ in range(1_500):
        cluster.run_for(0.01)
        if running(cluster, "n3").engine._follower._incoming is not None:
            return
    pytest.fail("n3 has accepted no snapshot")


def fill_and_kill_n2(cluster, monkeypatch):
    journal = running(cluster, "n2")._journal
    monkeypatch.setattr(journal, "fits_current_segment", lambda _size: False)
    monkeypatch.setattr(journal, "has_room", lambda _size: False)
    cluster.run_for(0.5)
    assert full_members(cluster) == ["n2", "n3"]
    cluster.kill("n2")


@pytest.mark.long
def test_follower_returns_although_another_program_fills_its_disk_during_the_transfer():
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        run_until_n3_receives_a_snapshot(cluster)
        cluster.disks["n3"].fill()
        assert_all_return(cluster)


def test_abandoned_transfer_does_not_hold_up_deletes(monkeypatch):
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        run_until_n3_receives_a_snapshot(cluster)
        # Like a new leader that has no snapshot to offer.
        progress = running(cluster, "n1").engine.leadership.progress["n3"]
        progress.drop_snapshot()
        progress.snapshot_retry_at_s = float("inf")

        fill_and_kill_n2(cluster, monkeypatch)
        cluster.run_for(2.0)
        write(cluster, "n1", b"live/0", None)


def test_snapshot_that_never_fits_costs_little_traffic(monkeypatch):
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        fill_n3(cluster)
        follower = running(cluster, "n3").engine._follower
        monkeypatch.setattr(follower, "_receive_chunk", receive := Mock(wraps=follower._receive_chunk))

        cluster.run(cluster.call("n1", lambda node: node._disk_recovery._take_snapshot()))
        cluster.run_for(2.5)
        assert 0 < sum(len(call.args[0].data) for call in receive.call_args_list) <= 3 << 10


def test_two_of_four_voters_need_a_lagging_full_follower_for_deletes():
    with cluster_with_disks((ROOMY, ROOMY, ROOMY, 86)) as cluster:
        put_noise(cluster, b"junk", mib=49)
        lead = running(cluster, "n1").engine.leadership
        assert lead.disks._majority_can_store_deletes()

        cluster.kill("n2")
        lead.progress["n2"].room = False
        lead.progress["n2"].reserve = False
        assert not lead.disks._majority_can_store_deletes()
        cluster.run_for(1.0)
        write(cluster, "n1", b"junk/0", None)


def test_follower_that_refuses_the_snapshot_gets_entries_once_a_majority_is_full(monkeypatch):
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        fill_n3(cluster)
        cluster.run(cluster.call("n1", lambda node: node._disk_recovery._take_snapshot()))
        fill_and_kill_n2(cluster, monkeypatch)
        write(cluster, "n1", b"junk/0", None)


@pytest.mark.long
def test_full_follower_returns_after_deletes_too_small_for_a_regular_snapshot():
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        fill_n3(cluster, live_mib=12)
        delete_junk(cluster)
        cluster.run_for(5.0)
        assert full_members(cluster) == ["n3"]

        for number in range(4):
            write(cluster, "n1", b"live/%d" % number, None)
        delete_junk(cluster)
        assert_all_return(cluster)


@pytest.mark.parametrize(
    ("live_mib", "is_stopped", "snapshots"),
    long_except([(14, False, 2), (14, True, 0), (20, False, 0)], [(14, False, 2)]),
)
def test_leader_takes_few_snapshots_for_a_follower_that_stays_full(live_mib, is_stopped, snapshots):
    with cluster_with_disks((ROOMY, ROOMY, 86)) as cluster:
        fill_n3(cluster, live_mib)
        delete_junk(cluster)
        if is_stopped:
            cluster.kill("n3")
        cluster.run_for(5.0)

        compaction = running(cluster, "n1").compaction
        taken_before = compaction.taken_total
        for _ in range(20):
            write(cluster, "n1", b"key", b"1")
            cluster.run_for(1.0)
        assert compaction.taken_total - taken_before == snapshots


# The cases (smallest_mib, extra_mib) in which the junk leaves a disk no room for a snapshot of the live data.
# Only these may need that deleted too. They depend on when snapshots are written, so a change of timing moves them.
# Over other seeds, about one case in five is among them. If that share grows, look for a leak of disk space.
NO_ROOM_FOR_LIVE_DATA = {
    (123.5, (ROOMY, 20)),
    (271.5, (ROOMY, 20)),
    (275.5, (0, 0)),
    (275.5, (ROOMY, ROOMY)),
}
LIVE_SNAPSHOT_BYTES = 2.1 * MIB


@pytest.mark.long
@pytest.mark.parametrize("smallest_mib", [86.5, 123.5, 160.5, 271.5, 275.5])
@pytest.mark.parametrize("extra_mib", [(0, 0), (40, 20), (ROOMY, 20), (ROOMY, ROOMY)], ids=str)
def test_all_members_return_on_equal_and_unequal_disks(smallest_mib, extra_mib):
    with cluster_with_disks(tuple(smallest_mib + extra for extra in (*extra_mib, 0))) as cluster:
        put_noise(cluster, b"live", mib=2)
        put_noise(cluster, b"junk", int(smallest_mib))
        smallest_disks = {"n3"} if any(extra_mib) else set(NODES)
        assert smallest_disks.intersection(full_members(cluster))
        lacks_room = any(cluster.disks[name].free_bytes("") < LIVE_SNAPSHOT_BYTES for name in NODES)
        assert lacks_room == ((smallest_mib, extra_mib) in NO_ROOM_FOR_LIVE_DATA)

        delete_junk(cluster)
        if lacks_room:
            cluster.run_for(5.0)
            delete_junk(cluster, prefix=b"live")

        assert_all_return(cluster)


@pytest.mark.parametrize(
    ("n1_mib", "n2_mib", "n3_mib"),
    long_except([(126, 106, 86), (109.5,) * 3, (156,) * 3, (201.5,) * 3], [(126, 106, 86)]),
)
def test_all_members_return_after_more_deletes_if_the_leader_had_no_room_for_a_snapshot(n1_mib, n2_mib, n3_mib):
    with cluster_with_disks((n1_mib, n2_mib, n3_mib)) as cluster:
        put_noise(cluster, b"live", mib=2)
        put_noise(cluster, b"junk", mib=400)
        cluster.disks["n1"].fill(free_bytes=MIB)
        delete_junk(cluster)
        cluster.run_for(5.0)
        assert full_members(cluster)

        delete_junk(cluster, prefix=b"live")
        assert_all_return(cluster)
