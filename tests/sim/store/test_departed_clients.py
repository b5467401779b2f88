"""A node knows when the client of a write has closed its connection or cancelled its call, in every protocol."""

from contextlib import closing, contextmanager
from unittest.mock import patch

import pytest

from kvstore.errors import Overloaded
from kvstore.etcd.grpc import HEAD
from kvstore.etcd.proto.rpc_pb2 import LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchRequest
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.node.store import NO_ACKS
from kvstore.node.writes.awaited_writes import abandoned_places, submit_future
from kvstore.testing.cluster import SimCluster, silence_logs
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.servers.raw_writes import CANCEL, RawClient, grpc_call, writes_of
from tests.support.servers.simulated_site import Site
from tests.support.store.sim_levels import NODES, run_until

PATHS = tuple(writes_of("k"))
ARRIVAL_S = 0.2


@pytest.fixture(scope="module", params=[SimCluster, SimClusterWithWorkers])
def site(request):
    silence_logs()
    with closing(request.param(NODES, seed=1, segment_bytes=1 << 20)) as cluster:
        site = Site(cluster)
        send(site, "Redis INCR", "opens-the-session")
        cluster.run_for(1)
        yield site


def send(site, path, key="k"):
    api, request = writes_of(key)[path]
    client = RawClient(site.protocols, site.holder, api)
    client.socket.write(request)
    return client


def serving_loop(site):
    return site.protocols._accepting_host(site.holder).process.loop


def send_in_one_turn(site, path, keys):
    """The requests of several clients, which the node reads together."""
    serving_loop(site).pause()
    clients = [send(site, path, key) for key in keys]
    site.cluster.run_for(ARRIVAL_S)
    serving_loop(site).resume()
    site.cluster.run_for(ARRIVAL_S)
    return clients


@contextmanager
def held_writes(site):
    """The writes that reach the node. They wait until the end of the block, and are refused then."""
    held = []

    def hold(pending, ops, level, _deadline):
        pending.ops = ops
        pending.count = len(ops)
        pending.level = level
        held.append(pending)

    node = site.cluster.node(site.holder)
    with patch.object(node, "submit", hold), patch.object(node._writes, "submit", hold):
        yield held

    loop = site.cluster.processes[site.holder].loop
    for pending in held:
        loop.call_soon(pending.on_result, [Overloaded("held")] * pending.count, 0, NO_ACKS)
    site.cluster.run_for(ARRIVAL_S)


def run_in_main_process(site, work):
    task = site.cluster.processes[site.holder].loop.create_task(work)
    run_until(site.cluster, task.done)
    return task.result()


def abandoned(site, held):
    site.cluster.run_for(ARRIVAL_S)
    return run_in_main_process(site, abandoned_places(held))


@pytest.mark.parametrize(
    ("path", "cancels"), [(path, False) for path in PATHS] + [(path, True) for path in PATHS if "HTTP/2" in path]
)
def test_write_is_abandoned_once_its_client_has_left(site, path, cancels):
    with held_writes(site) as held:
        client = send(site, path)
        assert abandoned(site, held) == set()

        if cancels:
            client.socket.write(CANCEL)
        else:
            client.socket.close()
        assert abandoned(site, held) == {0}, client.received


def test_write_of_a_cancelled_coroutine_is_abandoned(site):
    async def submit(node):
        return [submit_future(node, [commands.put(key, b"")], Level.QUORUM, deadline=0.0) for key in (b"a", b"b")]

    with held_writes(site) as held:
        _, second = run_in_main_process(site, submit(site.cluster.node(site.holder)))
        second.cancel()
        assert abandoned(site, held) == {1}


def test_writes_that_arrive_together_are_abandoned_separately(site):
    with held_writes(site) as held:
        send_in_one_turn(site, "HTTP put", "abc")[1].socket.close()
        keys = [op.key for pending in held for op in pending.ops]
        assert abandoned(site, held) == {keys.index(b"b")}


@pytest.mark.parametrize("site", [SimClusterWithWorkers], indirect=True)
def test_writes_of_a_frozen_worker_count_as_abandoned(site):
    with held_writes(site) as held:
        send_in_one_turn(site, "HTTP put", "ab")
        serving_loop(site).pause()
        assert abandoned(site, held) == {0, 1}
        serving_loop(site).resume()


@pytest.mark.parametrize(
    ("path", "keys", "reply", "values"),
    [("Redis SETEX", "xy", b"+OK\r\n", [None, "1"]), ("Redis APPEND", "zz", b":1\r\n", ["1", "1"])],
    ids=["different keys", "same key"],
)
def test_shared_redis_batch_runs_again_without_the_client_that_has_left(site, path, keys, reply, values):
    with held_writes(site) as held:
        leaving, staying = send_in_one_turn(site, path, keys)
        assert [pending.count for pending in held] == [1]
        leaving.socket.close()
        assert abandoned(site, held) == {0}

    assert staying.received == reply
    assert [site.get(site.leader, key) for key in keys] == values


@pytest.mark.parametrize(
    ("stall_s", "closes", "is_executed"), [(1.5, True, False), (1.5, False, True), (0.3, True, True)]
)
def test_woken_node_drops_only_the_requests_of_clients_that_left_during_a_stall(site, stall_s, closes, is_executed):
    keys = {path: f"{stall_s}-{closes}-{number}" for number, path in enumerate(PATHS) if "lease" not in path}
    unsent = {}
    for path, key in keys.items():
        api, request = writes_of(key)[path]
        client = RawClient(site.protocols, site.holder, api)
        # A request that has begun takes its connection from the short reader to the one under test.
        begun = request[:-1] if "aiohttp" in path or "HTTP/2" in path else b""
        client.socket.write(begun)
        unsent[client] = request.removeprefix(begun)
    site.cluster.run_for(ARRIVAL_S)

    serving_loop(site).pause()
    for client, rest in unsent.items():
        client.socket.write(rest)
        if closes:
            client.socket.close()
    site.cluster.run_for(stall_s)
    serving_loop(site).resume()
    site.cluster.run_for(1.5)

    machine = site.cluster.node(site.leader).machine
    executed = set()
    for path, key in keys.items():
        table = machine.streams if "event" in path else machine
        if table.get(key.encode()) is not None:
            executed.add(path)
    assert executed == (set(keys) if is_executed else set())


def test_woken_node_serves_keepalives_and_reads_before_its_ping_is_answered(site):
    """If it stalls again and again, a distant client may never answer in time."""
    requests = {
        "Lease/LeaseKeepAlive": LeaseKeepAliveRequest(ID=1),
        "Watch/Watch": WatchRequest(create_request={"key": b"k"}),
        "KV/Range": RangeRequest(key=b"k"),
        "KV/Put": PutRequest(key=b"k"),
    }
    clients = {method: RawClient(site.protocols, site.holder, "v3") for method in requests}
    site.cluster.run_for(ARRIVAL_S)

    serving_loop(site).pause()
    for method, client in clients.items():
        client.answers_pings = False
        client.socket.write(grpc_call("", method, requests[method])[1])
    site.cluster.run_for(1.5)
    serving_loop(site).resume()
    site.cluster.run_for(1.5)

    assert [method for method, client in clients.items() if HEAD not in client.received] == ["KV/Put"]
    for client in clients.values():
        client.socket.close()
