"""Idempotency keys, sessions and old events expire although nobody writes."""

from contextlib import closing, suppress
from itertools import pairwise

import pytest

from kvstore.errors import Overloaded, StorageFull
from kvstore.model import commands, stream_actions
from kvstore.model.settings import IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_WINDOW_MS, SESSION_WINDOW_MS
from kvstore.model.streams import pack_fields
from kvstore.node.leases import idle_expiry
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.store.sim_levels import leader_and_followers, running, write, write_one

WINDOW_S = 3


def single_node():
    silence_logs()
    cluster = SimCluster(["n1"], segment_bytes=32 << 10)
    cluster.start_all()
    cluster.run_for(2.0)

    execute(cluster, commands.set_setting(IDEMPOTENCY_WINDOW_MS, WINDOW_S * 1000))
    execute(cluster, commands.set_setting(SESSION_WINDOW_MS, WINDOW_S * 1000))
    return closing(cluster)


def execute(cluster, op):
    cluster.run(cluster.call(cluster.leader(), lambda node: node.write(op, timeout_s=2)))


def entries_within(cluster, seconds):
    machine = running(cluster, "n1").machine
    index_before = machine.applied_index
    cluster.run_for(seconds)
    return machine.applied_index - index_before


def test_named_writes_at_level_one_are_accepted_again_under_a_new_leader(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    execute(cluster, commands.set_setting(IDEMPOTENCY_WINDOW_MS, WINDOW_S * 1000))
    for name in cluster.names:
        running(cluster, name).machine.contents.settings[IDEMPOTENCY_KEYS_MAX] = 1  # no operation can set it

    write_one(cluster, follower, b"key", b"1", idempotency_token=b"first")
    cluster.run_for(0.5)
    cluster.kill(leader)

    cluster.run_for(WINDOW_S - 1)
    with pytest.raises(Overloaded):
        write_one(cluster, follower, b"key", b"2", idempotency_token=b"second")

    cluster.run_for(2.5)
    write_one(cluster, follower, b"key", b"2", idempotency_token=b"second")


@pytest.mark.parametrize(
    "op",
    [commands.open_session(""), commands.put(b"key", b"1", condition=None, idempotency_token=b"name")],
    ids=["session", "idempotency key"],
)
def test_expiry_takes_one_entry_when_it_is_due(op):
    with single_node() as cluster:
        execute(cluster, op)
        assert entries_within(cluster, WINDOW_S - 0.1) == 0
        assert entries_within(cluster, 1.2) == 1
        assert entries_within(cluster, WINDOW_S) == 0

        machine = running(cluster, "n1").machine
        assert (len(machine.sessions), machine.contents.count_kept_results()) == (0, 0)


def test_store_that_is_full_of_old_events_accepts_writes_again():
    with single_node() as cluster:
        event = pack_fields([b"data", bytes(2_000)])
        execute(cluster, commands.stream(b"orders", stream_actions.Add(id=b"", event=event, trim=None, must_exist=0)))
        execute(
            cluster,
            commands.stream(b"orders", stream_actions.SetBounds(events=0, size=0, ms=WINDOW_S * 1000, discard=1)),
        )
        node = running(cluster, "n1")
        node.quota.bytes_max = node.machine.contents.data_bytes()
        with pytest.raises(StorageFull):
            write(cluster, "n1", b"key", b"1")

        assert entries_within(cluster, WINDOW_S + 2) == 1
        write(cluster, "n1", b"key", b"1")


def test_expiry_leaves_the_reserve_of_a_full_disk_to_deletes():
    with single_node() as cluster:
        write(cluster, "n1", b"key", b"1", idempotency_token=b"name")
        cluster.disks["n1"].fill()
        while not running(cluster, "n1").engine.full:
            with suppress(StorageFull):
                write(cluster, "n1", b"key", bytes(4_000))
        assert entries_within(cluster, WINDOW_S + 2) == 0

        cluster.disks["n1"].fill(1 << 30)
        assert entries_within(cluster, 2) == 1


def test_burst_of_idempotency_keys_expires_in_batches(monkeypatch):
    monkeypatch.setattr(idle_expiry, "IDLE_EXPIRY_BATCH_KEYS", 5)
    with single_node() as cluster:
        for number in range(20):
            write(cluster, "n1", b"key", b"1", idempotency_token=b"%d" % number)
            cluster.run_for(0.02)

        counts = []
        for _ in range(100 * (WINDOW_S + 2)):
            counts.append(running(cluster, "n1").machine.contents.count_kept_results())
            cluster.run_for(0.01)

    batches = [before - after for before, after in pairwise(counts) if after < before]
    assert (sum(batches), max(batches)) == (20, 5)


def test_cluster_with_steady_writes_gets_no_further_entries():
    with single_node() as cluster:
        for number in range(20):
            write(cluster, "n1", b"key", b"1", idempotency_token=b"%d" % number)
            assert entries_within(cluster, 0.4) == 0
