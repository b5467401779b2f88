"""Each feature goes on after each kind of restart.

A feature is a generator: it prepares something, yields for the restart, and then checks the result.
"""

import asyncio
from contextlib import closing

import pytest

from kvstore.client import LockTimeout, txn
from kvstore.errors import Compacted, KvError
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.disk import LOST
from tests.support.long_cases import long_except
from tests.support.servers.simulated_http import HttpHosts
from tests.support.store.sim_levels import NODES, ONE, QUORUM, leader_and_followers, value, write, write_one
from tests.support.store.vaults import ring, vault


async def levels(kv):
    await kv.put("levels", "before", level="all")
    yield

    assert await kv.get_text("levels", level="all") == "before"
    revision = (await kv.put("levels", "after", level="all")).revision
    assert (await kv.get("levels", level="one", min_revision=revision)).value == b"after"


async def receipts(kv):
    before = await kv.wait_receipt((await kv.put("hint", "before", level="one")).receipt)
    yield

    after = await kv.wait_receipt((await kv.put("hint", "after", level="one")).receipt)
    assert await kv.receipt(before.id) == before
    assert (after.state, await kv.get_text("hint")) == ("committed", "after")


async def idempotency_keys(kv):
    first = await kv.put("once", "v", idempotency_key="once")
    yield
    assert (await kv.put("once", "v", idempotency_key="once")).revision == first.revision


async def history(kv):
    first, second, _ = [(await kv.put("history", text)).revision for text in "123"]
    await kv.compact(second)
    yield

    assert (await kv.get("history", revision=second)).value == b"2"
    with pytest.raises(Compacted):
        await kv.get("history", revision=first)


async def leases(kv):
    kept = await kv.grant(600)
    revoked = await kv.grant(600)
    await kv.put("leased", "v", lease=kept)
    await kv.revoke(revoked)
    yield

    assert await kv.grant(600) not in (kept, revoked)
    assert await kv.keep_alive([kept, revoked]) == ({kept: 600}, [revoked])
    await kv.revoke(kept)
    assert await kv.get("leased") is None


async def locks(kv):
    async with kv.lock("lock", ttl=60):
        yield
        with pytest.raises(LockTimeout):
            await kv.lock("lock").acquire(wait_s=0)


async def consumer_groups(kv):
    ids = [await kv.publish("stream", {"f": text}) for text in "123"]
    await kv.add_group("stream", "group", start="0")
    await kv.bound_stream("stream", events=3, discard=True)
    acknowledged, _ = await kv.consume("stream", "group", "first", limit=2)
    await kv.acknowledge("stream", "group", acknowledged)
    yield

    (redelivered,) = await kv.consume("stream", "group", "second", limit=1, idle_s=0.5)
    (new,) = await kv.consume("stream", "group", "second")
    assert (redelivered.id, redelivered.deliveries, new.id) == (ids[1], 2, ids[2])
    ids.append(await kv.publish("stream", {"f": "4"}))
    assert [event.id for event in await kv.events("stream")] == ids[1:]


async def settings_and_roles(kv):
    await kv.change_setting("leases_max", 12_345)
    await kv.add_role("role")
    await kv.grant_permission("role", ["read"], start="b", end="c")
    before = await kv.settings(), await kv.roles()
    yield

    assert (await kv.settings(), await kv.roles()) == before


async def watches(kv):
    async with kv.watch(prefix="watched/", previous=True) as changes:
        await kv.put("watched/k", "before")
        await anext(changes)
        yield

        await kv.delete("watched/k")
        event = await anext(changes)
        assert (event.kind, event.previous.value) == ("delete", b"before")


async def expiry(kv):
    await kv.put("expiring/ttl", "v", ttl=4)
    await kv.put("expiring/lease", "v", lease=await kv.grant(4))
    await kv.put("expiring/later", "v", ttl=600)
    yield

    await asyncio.sleep(5)
    assert [key async for key, _ in kv.scan("expiring/")] == [b"expiring/later"]


FEATURES = [
    history,
    levels,
    receipts,
    idempotency_keys,
    locks,
    consumer_groups,
    settings_and_roles,
    watches,
    expiry,
    leases,  # last, so that its revoked lease is the newest
]


async def take_snapshot(node):
    (await node.backup(level=QUORUM, timeout_s=5.0)).close()


def cut_power(cluster, _name):
    for name in NODES:
        cluster.power_off(name, LOST)


def cut_power_after_snapshots(cluster, name):
    for each in NODES:
        cluster.run(cluster.call(each, take_snapshot))
    cut_power(cluster, name)


# Whether the client's node is the leader, and what happens to it.
RESTARTS = {
    "follower is killed": (False, SimCluster.kill),
    "leader is stopped": (True, lambda cluster, name: cluster.run(cluster.stop(name))),
    "all replay their logs": (True, cut_power),
    "all load snapshots": (False, cut_power_after_snapshots),
}


@pytest.mark.parametrize("restart", long_except(RESTARTS, ["all replay their logs", "all load snapshots"]))
def test_features_go_on_at_the_restarted_node(restart):
    silence_logs()
    at_leader, take_down = RESTARTS[restart]
    with closing(SimCluster(NODES, seed=1, settings=RaftSettings(), segment_bytes=1 << 16)) as cluster:
        hosts = HttpHosts(cluster)
        cluster.start_all()
        cluster.run_for(2.0)
        leader, follower, _ = leader_and_followers(cluster)
        name = leader if at_leader else follower
        kv = hosts.client([name])

        features = [feature(kv) for feature in FEATURES]
        for feature in features:
            cluster.run(anext(feature))

        take_down(cluster, name)
        cluster.start_all()
        cluster.run_for(2.0)

        for feature in reversed(features):
            cluster.run(anext(feature, None), timeout_s=30)
        cluster.run(kv.close())
        assert [list(cluster.node(each).alarms) for each in NODES] == [[], [], []]


def test_follower_serves_reads_with_bounded_staleness_after_each_restart(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    write(cluster, leader, b"k", b"v")

    for _ in range(5):  # each process draws an offset for its clock, and one must be lower than the one before
        cluster.kill(follower)
        cluster.start(follower)
        cluster.run_for(0.5)

        cluster.network.block(follower, leader)  # so that it depends on what heartbeats have proved
        assert value(cluster, follower, b"k", ONE, max_staleness_s=0.3) == b"v"
        cluster.network.heal_all()

    assert cluster.leader() == leader


@pytest.mark.parametrize("case", ["applied hint", "pending hint", "new key at a restart"])
def test_node_starts_without_the_old_key_once_it_reports_that_no_file_needs_it(case):
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster.vaults["n1"] = vault(1)
        cluster.start_all()
        cluster.run_for(2.0)

        if case == "pending hint":
            cluster.partition(["n1"], ["n2", "n3"])
            cluster.loop.call_later(8.0, cluster.network.heal_all)  # long after all other files are replaced
        write_one(cluster, "n1", b"k", b"v")

        cluster.vaults["n1"].replace(ring(2, 1))
        cluster.node("n1").renewal.on_key_rotated()
        if case == "new key at a restart":
            cluster.kill("n1")
            cluster.start("n1")
            cluster.run_for(0.1)

        rotation = cluster.node("n1").renewal
        while 1 in rotation.in_use():
            assert cluster.time.now < 30, f"the rotation does not end: {rotation.in_use()}"
            cluster.run_for(0.1)

        cluster.kill("n1")
        cluster.vaults["n1"] = vault(2)
        cluster.start("n1")
        cluster.run_for(1.0)
        assert value(cluster, "n1", b"k", ONE) == b"v"


def test_rotation_ends_without_writes_after_a_deposed_leader_has_dropped_entries():
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster.vaults |= {name: vault(1) for name in NODES}
        cluster.start_all()
        cluster.run_for(2.0)
        deposed, *followers = leader_and_followers(cluster)
        node = cluster.node(deposed)

        cluster.partition([deposed], followers)
        for number in range(10):
            with pytest.raises(KvError):
                write(cluster, deposed, b"%d" % number, b"lost", QUORUM, timeout_s=0.01)
        cluster.vaults[deposed].replace(ring(2, 1))
        node.renewal.on_key_rotated()
        cluster.run_for(5.0)
        longest_log = node.raft_log.last_index

        cluster.network.heal_all()
        cluster.run_for(20.0)
        assert node.raft_log.last_index < longest_log
        assert set(node.renewal.in_use()) == {2}

        cluster.kill(deposed)
        cluster.vaults[deposed] = vault(2)
        cluster.start(deposed)
        cluster.run_for(2.0)
        assert cluster.node(deposed).machine.digest == cluster.node(followers[0]).machine.digest


def test_mirror_reports_every_change_that_it_missed_while_its_node_was_down(monkeypatch):
    monkeypatch.setattr("kvstore.limits.RANGE_LIMIT_DEFAULT", 2)
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        hosts = HttpHosts(cluster)
        reported = []
        cluster.start_all()
        cluster.run_for(2.0)
        leader, follower, _ = leader_and_followers(cluster)
        writer = hosts.client([leader])
        reader = hosts.client([follower])

        cluster.run(writer.txn(then=[txn.Put(f"m/{name}", "1") for name in ("changed", "deleted", "same")]))
        mirror = cluster.run(reader.mirror("m/", decode=int))
        mirror.on_change(reported.append)

        cluster.kill(follower)
        for step in (txn.Delete("m/deleted"), txn.Put("m/changed", "2"), txn.Put("m/unknown", "2")):
            revision = cluster.run(writer.txn(then=step)).revision
        cluster.run(writer.compact(revision))  # the watch cannot resume, so the mirror reloads

        cluster.start(follower)
        cluster.run_for(3.0)

        assert dict(mirror) == {"changed": 2, "same": 1, "unknown": 2}
        assert reported == [{"changed", "deleted", "unknown"}]

        for client in (writer, reader):
            cluster.run(client.close())
