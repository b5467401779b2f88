"""One client's requests keep their order at any mix of levels, through the real servers and the Python client."""

import asyncio
from collections.abc import Callable
from itertools import product
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator.redis.environment import deterministic
from kvstore import limits
from kvstore.client import batches, txn
from kvstore.errors import DeadlineExceeded, NoQuorum, NotFound, Overloaded, PreconditionFailed, StorageFull
from kvstore.node import peer_api
from kvstore.node.hinted.barrier import UNCONFIRMED_S_MAX
from kvstore.node.hinted.handoff import Handoff
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from kvstore.testing.workers import SimClusterWithWorkers
from kvstore.transport.messages import Append
from tests.support.long_cases import long_except
from tests.support.servers.etcd_server import b64
from tests.support.servers.simulated_protocols import MovingClient
from tests.support.servers.simulated_site import DELAY_S, REDIS_REQUESTS, Site
from tests.support.store.sim_levels import NODES, QUORUM, isolate, new_lease, run_until, write

AT_ONCE_S = 0.15


@pytest.fixture(
    params=[SimCluster, pytest.param(SimClusterWithWorkers, marks=pytest.mark.long)], ids=["main", "workers"]
)
def site(request, monkeypatch):
    """Three nodes that delay each batch of their hinted handoff by `site.delay_s`."""
    send = Handoff._send

    async def send_late(*arguments):
        await asyncio.sleep(started.delay_s)
        return await send(*arguments)

    monkeypatch.setattr(Handoff, "_send", send_late)
    silence_logs()
    cluster = request.param(NODES, seed=1, segment_bytes=1 << 20)
    with deterministic(cluster):
        started = Site(cluster)
        yield started
    cluster.close()


# -- all pairs of requests, against a dictionary


class Kind(NamedTuple):
    """`send(client, key, value, level)` has to return what `model(dictionary, key, value)` does."""

    levels: tuple[str, ...]
    send: Callable
    model: Callable


async def put(client, key, value, level):
    await client.put(key, value, level=level)


async def batch_put(client, key, value, level):
    await client.batch([batches.Put(key, value, level)])


async def create(client, key, value, level):
    try:
        return bool(await client.put(key, value, level=level, if_absent=True))
    except PreconditionFailed:
        return False


async def delete(client, key, _value, level):
    try:
        return bool(await client.delete(key, level=level))
    except NotFound:
        return False


async def delete_range(client, key, _value, level):
    return (await client.delete_range(prefix=key, level=level)).deleted


async def transaction(client, key, value, level):
    return (await client.txn(~txn.exists(key), txn.Put(key, value), level=level)).succeeded


async def increment(client, key, _value, _level):
    return await client.increment(key, 10)


async def get(client, key, _value, level):
    return await client.get_value(key, level=level)


async def get_after_revision(client, key, _value, level):
    record = await client.get(key, level=level, min_revision=1)
    return record and record.value


async def batch_get(client, key, _value, level):
    (record,) = await client.batch([batches.Get(key, level)])
    return record and record.value


async def get_range(client, key, _value, level):
    page = await client.range(prefix=key, level=level)
    return next((record.value for _, record in page.records), None)


async def list_keys(client, key, _value, level):
    return len([each async for each in client.list_keys(prefix=key, level=level)])


def model_increment(model, key, _value):
    model[key] = b"%d" % (int(model.get(key, 0)) + 10)
    return int(model[key])


def model_create(model, key, value):
    return model.setdefault(key, value) == value


def model_delete(model, key, _value):
    return model.pop(key, None) is not None


def model_get(model, key, _value):
    return model.get(key)


LEVELS = ("one", "quorum", "all")
WRITES = (
    Kind(LEVELS, put, dict.__setitem__),
    Kind(LEVELS, batch_put, dict.__setitem__),
    Kind(LEVELS, delete, model_delete),
    Kind(("quorum", "all"), create, model_create),
    Kind(("quorum", "all"), transaction, model_create),
    Kind(("quorum", "all"), delete_range, model_delete),
    Kind(("quorum",), increment, model_increment),
)
READS = (
    Kind(LEVELS, get, model_get),
    Kind(LEVELS, batch_get, model_get),
    Kind(("quorum",), get_after_revision, model_get),
    Kind(("one", "quorum"), get_range, model_get),
    Kind(("one", "quorum"), list_keys, lambda model, key, _: key in model),
)


def is_promised(first_level, second, second_level, same_node):
    """The table of reads in docs/concepts/levels.md. A write at level one has no result to compare."""
    if second_level != "one":
        return True
    return second in READS and (first_level == "all" or (first_level == "one" and same_node))


async def wrong_pairs(site, first_levels, routes):
    """Run each pair on its own key and client, and describe those that differ from the dictionary."""
    firsts = [(kind, level) for kind in WRITES for level in kind.levels if level in first_levels]
    seconds = [(kind, level) for kind in WRITES + READS for level in kind.levels]
    wrong = []

    async def run_pair(key, route, first, first_level, second, second_level, present):
        first_node, second_node = route
        same_node = first_node == second_node
        # At one node, the promise needs no stamps.
        client = MovingClient(site.protocols, stamps=not same_node, sessions=False, timeout_s=30)
        model = {}
        if present:
            await put(client.at(first_node), key, model.setdefault(key, b"0"), "all")

        await first.send(client.at(first_node), key, b"1", first_level)
        first.model(model, key, b"1")
        result = await second.send(client.at(second_node), key, b"2", second_level)
        expected = second.model(model, key, b"2")

        differs = is_promised(first_level, second, second_level, same_node) and result != expected
        if differs or await get(client.at(first_node), key, None, "quorum") != model.get(key):
            wrong.append((route, first.send.__name__, first_level, second.send.__name__, second_level, present))

    for group, (route, present) in enumerate(product(routes, (False, True))):
        pairs = enumerate(product(firsts, seconds))
        await asyncio.gather(*(run_pair(f"{group}/{n}/", route, *one, *two, present) for n, (one, two) in pairs))
    return wrong


def test_pairs_that_begin_with_a_delayed_write_at_level_one(site):
    routes = [(site.holder, site.holder), (site.holder, site.other)]
    assert site.run(wrong_pairs(site, first_levels=["one"], routes=routes)) == []


@pytest.mark.long
@pytest.mark.parametrize("delay_s", [0, DELAY_S])
def test_all_pairs(site, delay_s):
    site.delay_s = delay_s
    routes = [*product([site.holder], NODES), *product([site.leader], [site.leader, site.other])]
    assert site.run(wrong_pairs(site, LEVELS, routes)) == []


@pytest.mark.long
def test_pairs_find_every_kind_of_request_that_overtakes(site):
    with MUTANTS["quorum-overtakes"]():
        wrong = site.run(wrong_pairs(site, first_levels=["one"], routes=[(site.holder, site.holder)]))

    overtaking = {second for *_, second, level, _ in wrong if level == "quorum"}
    assert overtaking == {kind.send.__name__ for kind in WRITES + READS} - {"put", "batch_put"}  # stamps order those


# -- Redis and etcd: a request has the same result after a write at level one as after one at quorum


@pytest.mark.parametrize("first", ["SET k 1", pytest.param("DEL k", marks=pytest.mark.long)])
def test_redis_commands_follow_a_write_at_level_one(site, first):
    site.delay_s = 0.1
    connection = site.run(site.protocols.connect(site.holder))

    def send(text):
        return site.run(connection.request(*(tuple(command.split()) for command in text.split(";"))))

    def replies(level, second):
        send("DEL k x; SET k 0" if first == "DEL k" else "DEL k x")
        assert send(f"KV.LEVEL {level}; {first}; KV.LEVEL quorum")[::2] == [b"OK", b"OK"]
        return repr(send(f"{second}; MGET k x"))

    assert [second for second in REDIS_REQUESTS if replies("one", second) != replies("quorum", second)] == []


def test_script_does_not_wait_for_later_pending_writes_of_other_keys(site):
    pytest.importorskip("lupa")
    site.delay_s = 0.5
    site.put_at_one("k")
    site.put_at_one("other")  # in a later batch

    connection = site.run(site.protocols.connect(site.holder))
    assert site.seconds(connection.call("EVAL", "return redis.call('GET', 'k')", 0)) < 1.5 * site.delay_s


def test_script_sees_a_key_that_it_finds_through_another_pending_write(site):
    pytest.importorskip("lupa")
    site.delay_s = 0.2
    site.put_at_one("pointer")
    site.put_at_one("1")  # in a later batch

    connection = site.run(site.protocols.connect(site.holder))
    assert site.run(connection.call("EVAL", "return redis.call('GET', redis.call('GET', 'pointer') or 'x')", 0)) == b"1"


def test_etcd_calls_follow_a_write_at_level_one(site):
    site.delay_s = 0.1

    def call(key, method, /, **request):
        site.put_at_one(key)
        return site.run(site.protocols.etcd(site.holder, method, request))

    assert call("a", "range", key=b64("a"))["count"] == "1"
    assert call("b", "range", key=b64("b"), range_end=b64("c"))["count"] == "1"
    assert call("c", "deleterange", key=b64("c"))["deleted"] == "1"
    assert call("d", "put", key=b64("d"), prev_kv=True)["prev_kv"]["value"] == b64("1")
    assert call("e", "txn", compare=[{"key": b64("e"), "target": "VALUE", "value": b64("1")}])["succeeded"]


# -- longer sequences


def test_request_follows_pending_writes_on_several_nodes(site):
    site.put_at_one("slow")
    site.delay_s = 0
    site.put_at_one("fast", site.other)

    assert site.get(site.leader, "slow", level="one") is None
    assert site.get(site.leader, "slow") == "1"


@pytest.mark.parametrize("where", ["holder", "other"])
def test_write_at_quorum_follows_its_clients_pending_writes_of_other_keys(site, where):
    site.put_at_one("part")

    client = site.client.at(getattr(site, where))
    done = site.run(client.put("done", "1"))
    assert site.run(client.get("part")).mod_revision < done.revision


def test_client_stops_sending_the_stamp_of_an_applied_write(site):
    site.put_at_one()
    assert site.get(site.holder) == site.get(site.holder) == "1"

    headers = site.client.last_request.headers
    assert "KV-Pending" not in headers
    assert headers["KV-Stamp"].endswith(".0")


def test_pending_write_does_not_hide_a_later_one(site):
    site.put_at_one()

    client = site.client.at(site.holder)
    revision = site.run(client.put("k", "2")).revision
    assert site.run(client.get("k", level="one", min_revision=revision)).value == b"2"
    assert site.cluster.node(site.holder).hints_pending == 0


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("node", NODES)
def test_batch_at_all_reports_every_voter_beside_an_unmet_condition(site, node, position):
    puts = [batches.Put("k", "1", "all")]
    puts.insert(position, batches.Put("absent", "1", "all", if_revision=1))

    written = site.run(site.client.at(node).batch(puts))[1 - position]

    assert (written.required, written.acked) == (3, 3)


def test_parts_of_a_batch_keep_their_order_while_one_of_them_waits(site, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_PART_OPS_MAX", 2)
    site.put_at_one()

    puts = [batches.Put("k", "2"), batches.Put("x", "1"), batches.Put("x", "2")]
    site.run(site.client.at(site.holder).batch(puts))
    assert site.get(site.holder, "x") == "2"


@pytest.mark.parametrize("kind", ["backup", "watch"])
def test_backup_and_new_watch_begin_after_pending_writes(site, kind):
    async def begin(node):
        if kind == "backup":
            (await node.backup(level=QUORUM, timeout_s=5)).close()
        else:
            (await node.watch(b"", prefix=True, start=None, timeout_s=5)).close()
        return node.machine.get(b"k")

    site.put_at_one()
    assert site.run(site.cluster.request(site.holder, begin)) is not None


def test_lease_no_longer_holds_a_key_that_was_overwritten_at_level_one(site):
    lease = site.run(site.cluster.call(site.leader, lambda node: new_lease(node, ttl_ms=60_000, timeout_s=2)))
    client = site.client.at(site.holder)

    def request_after_overwrite(method):
        site.run(client.put("attached", "0", lease=lease, level="all"))
        site.put_at_one("attached")
        reply = site.run(site.protocols.http(site.holder, method, f"/v1/leases/{lease}"))
        assert reply.status == 200
        return reply.body

    assert b"attached" not in request_after_overwrite("GET")

    request_after_overwrite("DELETE")
    assert site.run(client.get("attached")).version == 4


def test_order_holds_after_the_holder_has_restarted(site):
    site.put_at_one("before")
    assert site.get(site.other, "before") == "1"

    site.cluster.kill(site.holder)
    site.cluster.start(site.holder)
    site.cluster.run_for(2.0)

    site.put_at_one()
    assert site.get(site.other) == "1"


@pytest.mark.parametrize("fault", [SimCluster.kill, SimCluster.pause])
def test_order_holds_across_an_election(site, fault):
    site.put_at_one()
    site.cluster.loop.call_later(0.2, fault, site.cluster, site.leader)

    assert site.get(site.other) == "1"


def test_order_holds_while_a_slow_holder_works_off_its_backlog(site, monkeypatch):
    monkeypatch.setattr(limits, "HINTS_BATCH_BYTES_MAX", 1)
    monkeypatch.setattr(site.cluster.node(site.holder)._barrier, "_catch_up", lambda _at: asyncio.sleep(2.0))
    site.delay_s = 0.2

    site.run(site.client.at(site.holder).batch([batches.Put(key, "1", "one") for key in "abcdefghijk"]))
    assert site.get(site.other) == "1"


def slow_link(site, delay_s):
    """Delay all messages to and from the holder. The delay grows gradually, so that no connection falls silent."""
    for step in range(1, 11):
        for name in (site.leader, site.other):
            for link in ((name, site.holder), (site.holder, name)):
                site.cluster.network.extra_s[link] = delay_s * step / 10
        site.cluster.run_for(0.1)


@pytest.mark.parametrize("where", ["leader", "other"])
def test_delete_follows_a_put_behind_a_slow_link(site, where):
    site.delay_s = 0
    slow_link(site, delay_s=0.45)

    site.put_at_one("earlier")
    site.cluster.run_for(0.5)

    site.delay_s = 1.0
    site.put_at_one()

    site.run(site.client.at(getattr(site, where)).delete("k"))  # raises NotFound if it overtakes the put


def hide_commits(node):
    """Keep `node` from applying any further entry."""
    receive = node.engine.peer_message

    def receive_without_commit(name, message, more):
        if isinstance(message, Append):
            message = replace(message, commit_index=node.engine.applied_index)
        receive(name, message, more)

    node.engine.peer_message = receive_without_commit


def test_holder_that_cannot_apply_the_log_keeps_handing_off(site):
    site.delay_s = 0
    holder = site.cluster.node(site.holder)
    hide_commits(holder)

    for key in "abc":
        site.put_at_one(key)
        assert site.seconds(site.client.at(site.leader).delete(key)) < AT_ONCE_S

    assert (holder.hints_pending, holder.handoff.batches_total) == (3, 3)


def restart_without_commits(site):
    site.cluster.kill(site.holder)
    site.cluster.start(site.holder)
    run_until(site.cluster, lambda: site.cluster.node(site.holder) is not None)
    hide_commits(site.cluster.node(site.holder))
    site.cluster.run_for(1.0)


def test_holder_that_restarts_while_it_lags_keeps_handing_off(site):
    site.delay_s = 0
    for key in "abcd":
        restart_without_commits(site)
        site.put_at_one(key)
        assert site.seconds(site.client.at(site.leader).delete(key)) < AT_ONCE_S

    assert site.cluster.node(site.holder).hints_pending == 4


def test_restarted_holder_keeps_handing_off_although_responses_are_late(site):
    async def respond_late(peer, request):
        response = await leader.handoff._serve_handoff_call(peer, request)
        await asyncio.sleep(60)
        return response

    site.delay_s = 0
    hide_commits(site.cluster.node(site.holder))
    site.put_at_one("earlier")
    restart_without_commits(site)

    leader = site.cluster.node(site.leader)
    leader._calls.serve(peer_api.HANDOFF, respond_late)

    for key in "abc":
        site.put_at_one(key)
        site.run(site.client.at(site.leader).delete(key, timeout_s=20))  # raises NotFound if it overtakes the put


def test_holder_that_neither_confirms_nor_hands_off_is_abandoned(site):
    site.delay_s = 60
    slow_link(site, delay_s=0.45)
    site.put_at_one()

    waited_s = site.seconds(site.client.at(site.other).get("k", timeout_s=20))
    assert UNCONFIRMED_S_MAX < waited_s < UNCONFIRMED_S_MAX + 2


# -- what does not wait


def test_backlog_delays_neither_other_clients_keys_nor_level_one(site):
    client = site.client.at(site.holder)
    site.run(client.batch([batches.Put(f"backlog/{number}", "1", "one") for number in range(500)]))

    start = site.cluster.loop.create_task
    waiting = [start(client.range(prefix="backlog/")), start(client.put("backlog/7", "2"))]

    other_client = MovingClient(site.protocols).at(site.holder)
    undelayed = [
        other_client.put("x", "1"),
        other_client.get("x"),
        other_client.range(prefix="x"),
        client.get("backlog/1", level="one"),
    ]
    assert site.seconds(asyncio.gather(*map(start, undelayed))) < AT_ONCE_S
    assert site.seconds(site.client.at(site.other).put("backlog/1", "2", level="one")) < AT_ONCE_S

    assert site.run(asyncio.gather(*waiting))[0].count == 500


def cut_from_leader(cluster, name):
    for link in ((name, cluster.leader()), (cluster.leader(), name)):
        cluster.network.block(*link)


@pytest.mark.parametrize("timeout_s", long_except([0.5, 5.0], default=[0.5]))
@pytest.mark.parametrize("fault", [SimCluster.kill, SimCluster.pause, isolate, cut_from_leader])
def test_unreachable_holder_delays_its_client_once_and_for_less_than_a_second(site, fault, timeout_s):
    site.put_at_one()
    fault(site.cluster, site.holder)

    assert site.seconds(site.client.at(site.other).get("k", timeout_s=timeout_s)) < 1.0
    assert site.seconds(site.client.at(site.leader).put("k", "2")) < AT_ONCE_S


@pytest.mark.parametrize("isolated_s", [0.7, 1.0])
def test_briefly_isolated_node_does_not_blame_the_holder(site, isolated_s):
    site.delay_s = 3.0
    site.put_at_one()

    isolate(site.cluster, site.other)
    site.cluster.loop.call_later(isolated_s, site.cluster.network.heal_all)
    assert site.get(site.other) == "1"


def test_order_holds_while_a_connection_to_the_holder_is_reopened(site):
    site.put_at_one()

    site.cluster.loop.call_later(0.15, site.cluster.network.block_dialing, site.other, site.holder)
    site.cluster.loop.call_later(0.35, site.cluster.network.heal_all)
    assert site.get(site.other) == "1"


@pytest.mark.parametrize("timeout_s", [0.8, 0.9, 1.0])
def test_deadline_during_a_call_to_the_holder_does_not_end_the_order(site, monkeypatch, timeout_s):
    site.delay_s = 3.0
    monkeypatch.setattr(site.cluster.node(site.holder)._barrier, "_catch_up", lambda _at: asyncio.sleep(0.35))
    site.put_at_one()

    with pytest.raises(DeadlineExceeded):
        site.get(site.other, timeout_s=timeout_s)
    assert site.get(site.other) == "1"


@pytest.mark.parametrize("header", ["KV-Stamp", "KV-Pending"])
def test_forged_stamp_delays_only_its_sender_and_only_once(site, header):
    site.delay_s = 3.0
    site.put_at_one()

    for name, bound_s in product([*NODES, "n9"], [1.0, AT_ONCE_S]):
        forged = {header: f"1.0.{name}.{10**17}"}
        assert site.seconds(site.protocols.http(site.other, "GET", "/v1/kv/k", forged)) < bound_s

    assert site.get(site.other) == "1"


def test_malformed_list_of_stamps_is_refused(site):
    for text, target in product(["n1", "1.0.n1.1,", ",".join(["1.0.n1.1"] * 16)], ["/v1/kv/k", "/v1/kv"]):
        assert site.run(site.protocols.http(site.other, "GET", target, {"KV-Pending": text})).status == 400


def test_full_disks_do_not_block_the_delete_that_frees_room(site, monkeypatch):
    async def refuse(*_):
        raise StorageFull("no room")

    monkeypatch.setattr(Handoff, "_propose", refuse)
    site.delay_s = 0
    site.put_at_one()

    for name in (site.holder, site.other):
        assert site.seconds(site.client.at(name).delete_range(prefix="k")) < 1.0


# -- failures


def test_write_that_times_out_while_it_waits_is_never_applied(site):
    site.delay_s = 3.0
    site.put_at_one()

    for name in (site.holder, site.other):
        with pytest.raises(Overloaded, match="earlier write at level one") as raised:
            site.run(site.client.at(name).delete("k", timeout_s=0.8))
        assert raised.value.outcome == "not_applied"

    assert site.get(site.holder) == "1"
    assert site.cluster.node(site.holder).writes_pending == (0, 0)


def test_node_without_a_majority_refuses_before_the_deadline(site):
    isolate(site.cluster, site.holder)
    site.cluster.run_for(3.0)
    site.put_at_one()

    with pytest.raises(NoQuorum) as raised:
        write(site.cluster, site.holder, b"k", None)
    assert raised.value.outcome == "not_applied"
