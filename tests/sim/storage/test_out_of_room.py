"""Clusters that run out of room, in memory or on disk, and recover when keys are deleted."""

import random
from contextlib import closing

import pytest

from kvstore.errors import KvError, StorageFull
from kvstore.model import commands, transactions, txn_steps
from kvstore.node.health.low_memory import LOW_MEMORY_REPORT_S
from kvstore.node.writes import awaited_writes
from kvstore.raft.context import RaftSettings
from kvstore.service.batch import BatchItem
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.long_cases import long_except
from tests.support.store.sim_levels import (
    ALL,
    NODES,
    ONE,
    QUORUM,
    alarms,
    batch_of,
    leader_and_followers,
    put_item,
    running,
    value,
    values,
    write,
)

VALUE = bytes(1_000)


def fill(cluster, name, level=QUORUM, make=lambda: VALUE):
    """Put until a put is refused; returns the keys and the error."""
    keys = []
    for number in range(1_000):
        try:
            write(cluster, name, b"runaway/%d" % number, make(), level)
        except StorageFull as error:
            return keys, error
        except KvError:
            cluster.run_for(0.5)  # a leader with a full disk hands over
        keys.append(b"runaway/%d" % number)
    pytest.fail("no put was refused")


def set_quota(cluster, bytes_max, names=NODES):
    for name in names:
        running(cluster, name).quota.bytes_max = bytes_max


@pytest.mark.parametrize("level", [ONE, QUORUM, ALL])
def test_puts_are_refused_at_quota_until_a_delete(cluster, level):
    set_quota(cluster, 10_000)
    _, follower, _ = leader_and_followers(cluster)
    keys, error = fill(cluster, follower, level)
    assert 8 <= len(keys) <= 10
    assert (error.outcome, "'data_bytes_max'" in error.detail) == ("not_applied", True)

    for key in keys[:3]:
        write(cluster, follower, key, None, level)
    cluster.run_for(0.5)
    write(cluster, follower, b"after", b"1", level)
    cluster.run_for(0.5)
    assert values(cluster, b"after") == [b"1"] * 3


def test_members_with_different_quotas_keep_equal_state(cluster):
    leader, small, _ = leader_and_followers(cluster)
    set_quota(cluster, 2_000, [small])
    set_quota(cluster, 10_000, [leader])

    keys, _ = fill(cluster, small)
    cluster.run_for(0.5)
    assert len(keys) == 8
    assert cluster.converged()


def test_acknowledged_level_one_writes_apply_above_the_quota(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    set_quota(cluster, 0, [leader])
    write(cluster, follower, b"key", b"1", ONE)
    assert value(cluster, leader, b"key", ALL) == b"1"


def test_operations_adding_no_data_work_at_the_quota(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    for key in (b"a", b"b"):
        write(cluster, leader, key, b"1")
    set_quota(cluster, 0)

    def transact(*steps):
        op = transactions.transaction((), steps, ())
        return cluster.run(cluster.call(follower, lambda n: awaited_writes.transact(n, op, level=QUORUM, timeout_s=2)))

    assert cluster.run(cluster.call(follower, lambda node: node.open_session(timeout_s=2)))
    assert transact(txn_steps.Delete(b"a")).succeeded
    with pytest.raises(StorageFull):
        transact(
            txn_steps.Delete(b"b"),
            txn_steps.Nested(comparisons=(), then=(), otherwise=(txn_steps.Put(b"c", b"1", lease=0),)),
        )

    ops = [put_item(b"c", b"1"), BatchItem(b"b", QUORUM, commands.delete(b"b"))]
    put, deleted = cluster.run(cluster.call(follower, lambda node: batch_of(node, ops, timeout_s=2)))
    assert "'data_bytes_max'" in put.detail
    assert deleted.outcome == "committed"
    assert running(cluster, leader).machine.contents.data_bytes() == 0


def test_alarm_fires_before_the_quota_is_reached_and_clears_afterwards(cluster):
    write(cluster, "n1", b"key", VALUE, ALL)
    node = running(cluster, "n1")
    for share, expected in ((0.5, []), (0.9, ["data_nearly_full"]), (1.0, ["data_full"]), (0.5, [])):
        node.quota.bytes_max = int(node.machine.contents.data_bytes() / share)
        node.quota.update_alarms()
        assert alarms(cluster, "n2") == {(code, "n1") for code in expected}


@pytest.mark.parametrize("end", ["recovers", "falls silent"])
def test_follower_that_is_low_on_memory_stops_all_growth_but_no_delete_or_lock(cluster, end):
    leader, low, other = leader_and_followers(cluster)
    write(cluster, leader, b"old", VALUE, ALL)
    cluster.run(cluster.call(low, lambda node: node.low_memory.report("little is left")))
    assert alarms(cluster, other) == {("memory_low", low)}

    for name in NODES:
        for level in (ONE, QUORUM):
            with pytest.raises(StorageFull, match=f"{low} is close to its memory limit"):
                write(cluster, name, b"new", VALUE, level)
    write(cluster, low, b"old", None)

    async def lock(node):
        lease = (await node.write(commands.grant(5_000), timeout_s=2)).result.revision
        await node.write(commands.put(b"lock", b"holder", lease=lease), timeout_s=2)

    cluster.run(cluster.call(low, lock))
    if end == "recovers":
        cluster.run(cluster.call(low, lambda node: node.low_memory.report(None)))
        assert alarms(cluster, other) == set()
    else:
        cluster.run_for(LOW_MEMORY_REPORT_S)
    write(cluster, other, b"new", VALUE)


def test_learner_that_is_low_on_memory_stops_no_writes(monkeypatch):
    monkeypatch.setattr("kvstore.raft.membership.PROMOTION_LAG_ENTRIES_MAX", -1)  # it is never promoted
    with closing(SimCluster(NODES, spares=["n4"])) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)

        cluster.run(cluster.call("n1", lambda node: node.add_member("n4", "n4:8481", timeout_s=5)))
        cluster.start("n4")
        cluster.run_for(2.0)

        cluster.run(cluster.call("n4", lambda node: node.low_memory.report("little is left")))
        assert ("memory_low", "n4") in alarms(cluster, "n1")
        for name in NODES:
            write(cluster, name, name.encode(), VALUE)
            assert value(cluster, name, name.encode()) == VALUE


def test_data_size_is_unchanged_by_restart(cluster):
    for number in range(40):
        write(cluster, "n1", b"key/%d" % (number % 7), None if number in (20, 39) else bytes(number * 150), ALL)

    node = running(cluster, "n1")
    size = node.machine.contents.data_bytes()
    records, _, _ = node.machine.range(b"", None, limit=100, bytes_max=1 << 20)
    assert size == sum(256 + len(key) + len(record.value) for key, record in records)
    assert node.compaction.taken_total

    cluster.kill("n1")
    cluster.start("n1")
    cluster.run_for(2.0)
    assert running(cluster, "n1").machine.contents.data_bytes() == size


@pytest.mark.parametrize(
    ("names", "restart", "roomy"),
    long_except(
        [(("n1",), False, ()), (("n1",), True, ()), (NODES, False, ()), (NODES, False, ["n3"])],
        [(("n1",), True, ()), (NODES, False, ())],
    ),
    ids=["one node", "one node restarts", "three nodes", "leader has room"],
)
def test_writes_resume_when_everything_is_deleted_from_full_disks(names, restart, roomy, monkeypatch):
    # The proportions of production: two segments of log per snapshot, four of the largest entries per segment.
    segment_bytes = 64 << 10
    monkeypatch.setattr("kvstore.limits.ENTRY_BYTES_MAX", segment_bytes // 4)
    monkeypatch.setattr("kvstore.limits.DISK_RECOVERY_HISTORY_BYTES_MIN", 1 << 10)
    silence_logs()
    settings = RaftSettings(snapshot_log_bytes=2 * segment_bytes, log_keep_bytes=segment_bytes // 2)
    cluster = SimCluster(names, settings=settings, segment_bytes=segment_bytes, disk_bytes=int(14.9 * segment_bytes))
    for name in roomy:  # it becomes the leader, and its own disk never fills
        cluster.disks[name].capacity_bytes = 1 << 30
        cluster.priorities[name] = 100
    cluster.start_all()
    cluster.run_for(2.0)

    noise = random.Random(1)
    keys, _ = fill(cluster, "n1", make=lambda: noise.randbytes(8_000))
    cluster.run_for(3.0)
    # A snapshot that was running at the refusal may have made room again.
    fill(cluster, "n1", make=lambda: noise.randbytes(8_000))
    cluster.run_for(3.0)
    with pytest.raises(StorageFull):
        write(cluster, "n1", b"after", b"1")

    delete_all = commands.delete_range(b"runaway/", b"runaway0")
    cluster.run(cluster.call("n1", lambda node: node.write(delete_all, timeout_s=2)))
    if restart:
        cluster.kill("n1")
        cluster.start("n1")
    cluster.run_for(10.0)

    assert value(cluster, "n1", keys[0]) is None
    assert write(cluster, "n1", b"after", b"1", ALL).outcome == "committed"
    cluster.close()
