"""A time to live at level ONE begins when the leader appends the write, in every protocol."""

from contextlib import closing, contextmanager
from unittest.mock import patch

import pytest

from kvjepsen.simulator.redis.environment import deterministic
from kvstore import limits
from kvstore.client import Put
from kvstore.errors import BadRequest, IdempotencyConflict, NotAVoter, Unavailable, UpgradeIncomplete
from kvstore.model import commands
from kvstore.model.features import HINT_TTL
from kvstore.node.hinted.local_writes import LocalWrites
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.servers.simulated_site import Site
from tests.support.store.old_levels import old_release
from tests.support.store.sim_levels import NODES, ONE, isolate, others, run_until, running, three_nodes, write

TTL_S = 5


@contextmanager
def started_site(kind=SimCluster):
    silence_logs()
    with closing(kind(NODES, seed=1, segment_bytes=1 << 20)) as cluster, deterministic(cluster):
        yield Site(cluster)


@pytest.fixture
def site():
    with started_site() as started:
        yield started


def redis(site, *texts, level="one"):
    """Send a pipeline to the node `site.holder`, and return the replies. An error is returned as its text."""

    async def send():
        connection = await site.protocols.connect(site.holder)
        pipeline = [tuple(text.split()) for text in texts]
        replies = await connection.request(("KV.LEVEL", level), *pipeline, timeout_s=20)
        connection.close()
        return [getattr(reply, "text", reply) for reply in replies[1:]]

    return site.run(send())


def put(site, ttl=TTL_S, name=None, **options):
    return site.run(site.client.at(name or site.holder).put("k", "1", level="one", ttl=ttl, **options))


def nodes_with_key(cluster, key=b"k"):
    return [name for name in NODES if running(cluster, name).machine.get(key) is not None]


def hand_off(site):
    """Heal the network, and run until the leader has applied the key k."""
    cluster = site.cluster
    cluster.network.heal_all()
    run_until(cluster, lambda: bool(nodes_with_key(cluster)))


def assert_expires_after(cluster, seconds):
    cluster.run_for(seconds - 0.1)
    assert nodes_with_key(cluster) == list(NODES)
    cluster.run_for(0.5)
    assert nodes_with_key(cluster) == []


WRITES = {
    "put": put,
    "batch": lambda site: site.run(site.client.at(site.holder).batch([Put("k", "1", "one", ttl=TTL_S)])),
    "SET EX": lambda site: redis(site, "SET k 1 EX 5"),
    "SET PX": lambda site: redis(site, "set k 1 px 5000"),
    "SETEX": lambda site: redis(site, "SETEX k 5 1"),
    "PSETEX": lambda site: redis(site, "PSETEX k 5000 1"),
}


@pytest.mark.parametrize("kind", [SimCluster, SimClusterWithWorkers], ids=["main", "workers"])
@pytest.mark.parametrize("how", WRITES)
def test_time_begins_with_the_handoff(kind, how):
    with started_site(kind) as site:
        isolate(site.cluster, site.holder)
        WRITES[how](site)

        site.cluster.run_for(TTL_S + 1)
        assert redis(site, "GET k", "PTTL k") == [b"1", TTL_S * 1000]

        hand_off(site)
        assert_expires_after(site.cluster, TTL_S)


def test_time_does_not_count_from_the_last_entry_of_an_idle_cluster(site):
    site.cluster.run_for(4.0)
    put(site)
    assert_expires_after(site.cluster, TTL_S)


def test_pending_write_keeps_its_time_across_a_restart(site):
    redis(site, "SET other 1", level="all")
    isolate(site.cluster, site.holder)
    put(site)

    site.cluster.kill(site.holder)
    site.cluster.start(site.holder)
    site.cluster.run_for(TTL_S + 1)
    assert redis(site, "PTTL k") == [TTL_S * 1000]

    hand_off(site)
    assert_expires_after(site.cluster, TTL_S)


def test_applied_key_does_not_expire_at_a_node_that_is_cut_off(site):
    put(site)
    site.cluster.run_for(1.0)
    isolate(site.cluster, site.holder)
    site.cluster.run_for(TTL_S + 1)
    assert nodes_with_key(site.cluster) == [site.holder]


def test_key_that_is_renewed_during_an_outage_never_disappears(site):
    isolate(site.cluster, site.holder)
    for _ in range(8):
        put(site, ttl=2)
        site.cluster.run_for(1.0)

    hand_off(site)
    assert_expires_after(site.cluster, 2)


def test_plain_put_removes_the_time_to_live(site):
    isolate(site.cluster, site.holder)
    assert redis(site, "SET k 1 EX 1", "SET k 2", "PTTL k")[-1] == -1

    hand_off(site)
    site.cluster.run_for(3.0)
    assert site.get(site.leader) == "2"


def test_put_detaches_the_key_from_its_lease(site):
    site.run(site.client.at(site.leader).put("k", "0", ttl=1))
    put(site)
    assert_expires_after(site.cluster, TTL_S)


def test_superseded_put_does_not_expire_the_newer_value(site):
    isolate(site.cluster, site.holder)
    put(site, ttl=1)
    site.cluster.run_for(1.0)
    write(site.cluster, site.leader, b"k", b"newer")

    site.cluster.network.heal_all()
    site.cluster.run_for(TTL_S)
    assert site.get(site.holder, level="all") == "newer"


def test_retry_at_another_node_does_not_restart_the_time(site):
    put(site, idempotency_key="once")
    site.cluster.run_for(2.0)
    put(site, name=site.other, idempotency_key="once")
    assert_expires_after(site.cluster, TTL_S - 2.0)


@pytest.mark.parametrize("other_ttl", [None, TTL_S + 1])
def test_retry_with_another_time_to_live_is_a_conflict(site, other_ttl):
    isolate(site.cluster, site.holder)
    receipt = put(site, idempotency_key="once").receipt

    assert put(site, idempotency_key="once").receipt == receipt
    with pytest.raises(IdempotencyConflict):
        put(site, ttl=other_ttl, idempotency_key="once")


def test_retry_at_quorum_is_the_same_write(site):
    put(site, idempotency_key="once")
    site.cluster.run_for(1.0)
    assert site.run(site.client.at(site.leader).put("k", "1", ttl=TTL_S, idempotency_key="once")).version == 1


@pytest.mark.parametrize("form", ["SET k{} 1 EX 5", "SETEX k{} 5 1", "PSETEX k{} 5000 1"])
def test_pipelined_puts_share_a_sync(site, form):
    isolate(site.cluster, site.holder)
    with patch.object(LocalWrites, "write_all", autospec=True, side_effect=LocalWrites.write_all) as write_all:
        assert redis(site, *map(form.format, range(50))) == [b"OK"] * 50
    assert write_all.call_count <= 5  # the network may split the pipeline


def test_pipeline_is_split_at_the_size_limit_of_a_batch(site, monkeypatch):
    monkeypatch.setattr(limits, "REDIS_RUN_BYTES_MAX", 250)
    with patch.object(LocalWrites, "write_all", autospec=True, side_effect=LocalWrites.write_all) as write_all:
        assert redis(site, *[f"SETEX k 5 {'v' * 80}"] * 9) == [b"OK"] * 9
    assert max(len(ops) for (_, _, ops, _), _ in write_all.call_args_list) == 2


def test_transaction_is_refused_although_its_command_works_at_level_one(site):
    assert redis(site, "MULTI", "SETEX k 5 1")[1].startswith("LEVELONE a write in a transaction needs a majority")


def test_refused_command_keeps_its_place_in_a_pipeline(site):
    replies = redis(site, "SET a 1 EX 5", "SET b 1 EX 0", "SET c 1 EX 5", "SETEX d 5", "MGET a b c d")
    assert [reply == b"OK" for reply in replies[:4]] == [True, False, True, False]
    assert replies[4] == [b"1", None, b"1", None]


def test_put_goes_to_the_selected_database(site):
    assert redis(site, "SELECT 2", "SETEX k 5 1", "TTL k", "SELECT 0", "TTL k")[2:] == [TTL_S, b"OK", -2]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("SET k 1 EX 0", "ERR invalid expire time in 'set'"),
        ("SET k 1 PX -1", "ERR invalid expire time in 'set'"),
        ("SETEX k 99999999999 1", "ERR invalid expire time in 'setex'"),
        ("PSETEX k soon 1", "ERR value is not an integer"),
        ("SET k 1 EXAT 9999999999", "LEVELONE at level one, SET takes only EX or PX"),
        ("SET k 1 KEEPTTL", "LEVELONE at level one, SET takes only EX or PX"),
        ("SET k 1 EX 5 NX", "LEVELONE at level one, SET takes only EX or PX"),
        ("SETEX list 5 1", "LEVELONE level one changes only strings"),
        ("EXPIRE k 5", "LEVELONE EXPIRE needs a majority"),
        ("MSET k 1", "LEVELONE MSET needs a majority"),
        ("PUBLISH k 1", "LEVELONE PUBLISH needs a majority"),
    ],
)
def test_redis_refusal_gives_its_reason_and_stores_nothing(site, command, error):
    redis(site, "RPUSH list a", level="all")
    isolate(site.cluster, site.holder)

    assert redis(site, command)[0].startswith(error)
    assert running(site.cluster, site.holder).hints_pending == 0


@pytest.mark.parametrize("ttl_ms", [0, -1, 1.5, limits.KEY_TTL_MS_MAX + 1])
def test_bad_duration_never_reaches_the_hint_log(ttl_ms):
    """The leader would refuse such a hint for ever, and all later ones would wait behind it."""
    with closing(three_nodes()) as cluster:
        op = commands.PutTtl(b"k", b"1", None, ttl_ms)
        with pytest.raises(BadRequest):
            cluster.run(cluster.call("n1", lambda node: node.write(op, level=ONE, timeout_s=1.0)))
        assert running(cluster, "n1").hints_pending == 0


@pytest.mark.parametrize("ttl_ms", [1, limits.KEY_TTL_MS_MAX])
def test_shortest_and_longest_duration_are_handed_off(site, ttl_ms):
    assert redis(site, f"PSETEX k {ttl_ms} 1") == [b"OK"]
    site.cluster.run_for(1.0)
    assert running(site.cluster, site.holder).hints_pending == 0
    assert bool(nodes_with_key(site.cluster)) == (ttl_ms > 1)


# -- upgrades


def put_directly(cluster, name):
    return cluster.run(cluster.call(name, lambda node: node.put(b"k", b"1", level=ONE, ttl_ms=5_000, timeout_s=1.0)))


def level_of(cluster, name):
    return running(cluster, name).machine.feature_level


@pytest.fixture
def old_cluster():
    """A stopped cluster whose release had no time to live at level ONE."""
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        with old_release(cluster, HINT_TTL - 1):
            pass
        yield cluster


def test_lone_node_with_old_data_refuses_a_time_to_live_until_a_majority_runs(old_cluster):
    old_cluster.start("n1")
    old_cluster.run_for(2.0)
    with pytest.raises(UpgradeIncomplete, match="needs feature level 14, and n1 is at 13: start a majority"):
        put_directly(old_cluster, "n1")

    old_cluster.start("n2")
    old_cluster.run_for(2.0)
    assert put_directly(old_cluster, "n1").outcome == "pending"


def test_member_that_missed_the_rise_of_the_level_refuses_until_it_catches_up(old_cluster):
    cluster = old_cluster
    cluster.start_all()
    run_until(cluster, lambda: bool(leader := cluster.leader()) and level_of(cluster, leader) >= HINT_TTL)
    behind = others(cluster.leader())[0]
    isolate(cluster, behind)

    with pytest.raises(UpgradeIncomplete, match="ask a node that is in contact with the leader"):
        put_directly(cluster, behind)

    cluster.network.heal_all()
    cluster.run_for(1.0)
    assert put_directly(cluster, behind).outcome == "pending"


def test_idle_follower_remembers_the_rise_of_the_level_through_a_crash(old_cluster):
    cluster = old_cluster
    cluster.start_all()
    cluster.run_for(3.0)
    follower = others(cluster.leader())[0]

    for name in NODES:
        cluster.kill(name)
    cluster.start(follower)
    cluster.run_for(1.0)

    assert put_directly(cluster, follower).outcome == "pending"


def test_node_that_is_no_voter_does_not_blame_the_upgrade():
    silence_logs()
    with closing(SimCluster(NODES, spares=("n4",), seed=1)) as cluster:
        cluster.start_all()
        cluster.start("n4")
        run_until(cluster, lambda: cluster.node("n4") is not None)

        with pytest.raises(NotAVoter):
            put_directly(cluster, "n4")


def test_node_that_replays_its_log_does_not_blame_the_upgrade(old_cluster):
    cluster = old_cluster
    cluster.start("n1")
    cluster.run_for(2.0)

    node = running(cluster, "n1")
    node._status.replay_end = node.machine.applied_index + 1
    with pytest.raises(Unavailable, match="n1 is replaying its log"):
        put_directly(cluster, "n1")
