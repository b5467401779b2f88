"""Sentinel commands, and which connections a node closes. The tests control the node's view of the cluster."""

import asyncio
import socket

import pytest
import redis.asyncio

from kvstore import limits
from kvstore.model.features import LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.redis.commands.sentinel import run_id
from kvstore.transport.interfaces import Peer
from tests.support.servers.redis_server import TextRedisConnection, TextRedisFixture
from tests.support.steady import eventually


class FakeClusterView:
    """A cluster view in which n1 is this node, and n3 listens on every interface and has a Sentinel port."""

    name = "n1"
    term = 7
    leader = "n2"

    def __init__(self):
        members = (Member(f"n{n}", f"host{n}:8490", http="", voter=True, identity="") for n in (1, 2, 3))
        self.configuration = Configuration(index=1, members=tuple(members))
        self.addresses = {"n2": "redis2:6379", "n3": "0.0.0.0:6380"}

    def peer(self, name):
        sentinel = "0.0.0.0:26379" if name == "n3" else ""
        if name not in self.addresses:
            return None
        return Peer(name, identity="", incarnation=1, http="", redis=self.addresses[name], sentinel=sentinel)


@pytest.fixture
def view():
    return FakeClusterView()


@pytest.fixture
async def server(view, monkeypatch):
    monkeypatch.setattr(limits, "SENTINEL_CHECK_S", 0.005)
    monkeypatch.setattr("kvstore.redis.sentinel.SENTINEL_ELECTION_POLL_S", 0.001)
    async with TextRedisFixture(
        LEVEL, consensus=view, master_names=("mymaster", "Cache"), listen_sentinel=("127.0.0.1", 0)
    ) as server:
        yield server


@pytest.fixture
async def client(server):
    return await server.connect()


@pytest.fixture
async def sentinel_port(server):
    server.connections.append(
        TextRedisConnection(*await asyncio.open_connection(*server.server.sentinel_listener.address))
    )
    return server.connections[-1]


async def read_events(subscriber, count):
    """The next messages as "CHANNEL TEXT", without their copies for the master's second name."""
    events = []
    while len(events) < count:
        if "Cache" not in (event := " ".join((await subscriber.read())[-2:])):
            events.append(event)
    return events


def to_dict(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


async def test_the_master_is_the_leader(server, view, client):
    own = ["127.0.0.1", str(server.server.address[1])]
    for leader, address in (("n2", ["redis2", "6379"]), ("n3", ["host3", "6380"]), ("n1", own)):
        view.leader = leader
        assert await client("SENTINEL get-master-addr-by-name Cache") == address
        master = to_dict(await client("SENTINEL MASTER mymaster"))
        assert [master[name] for name in ("ip", "port", "flags", "quorum")] == [*address, "master", "2"]
    assert (await client("ROLE"))[::2] == ["master", []]


async def test_node_names_itself_if_the_leader_advertises_no_redis_address(server, view, client):
    view.addresses["n2"] = ""
    assert await client("SENTINEL get-master-addr-by-name mymaster") == ["127.0.0.1", str(server.server.address[1])]


async def test_wildcard_address_is_replaced_by_the_one_that_the_client_connected_to(server, view, client):
    view.leader = "n1"
    sentinel = server.server.sentinel
    sentinel.address = sentinel.address._replace(host="0.0.0.0")
    assert (await client("SENTINEL get-master-addr-by-name mymaster"))[0] == "127.0.0.1"


async def test_redis_py_discovers_a_master_only_while_the_leader_is_connected(server, view):
    sentinel = redis.asyncio.Sentinel([server.server.address], min_other_sentinels=2)
    async with sentinel.sentinels[0]:
        assert await sentinel.discover_master("Cache") == ("redis2", 6379)
        assert await sentinel.discover_slaves("Cache") == []

        del view.addresses["n2"]
        with pytest.raises(redis.asyncio.sentinel.MasterNotFoundError):
            await sentinel.discover_master("Cache")


async def test_discovery_waits_for_an_election(view, client, monkeypatch):
    monkeypatch.setattr("kvstore.redis.sentinel.SENTINEL_ELECTION_POLLS_MAX", 100_000)
    view.leader = None
    client.write("SENTINEL get-master-addr-by-name mymaster")
    await asyncio.sleep(0.02)

    view.leader = "n3"
    assert await client.read() == ["host3", "6380"]


async def test_a_disconnected_member_stays_in_the_list_of_sentinels(view, client):
    await client("SENTINEL SENTINELS mymaster")
    del view.addresses["n3"]
    listed = [(each["ip"], each["flags"]) for each in map(to_dict, await client("SENTINEL SENTINELS mymaster"))]
    assert listed == [("redis2", "sentinel"), ("host3", "s_down,sentinel,disconnected")]


async def test_unknown_names_and_subcommands_are_refused(client):
    assert await client("SENTINEL get-master-addr-by-name cache") is None
    assert "redis_master_names has mymaster, Cache" in await client("SENTINEL REPLICAS other")
    assert "wrong number of arguments" in await client("SENTINEL MASTER")
    assert "kv member" in await client("SENTINEL FAILOVER mymaster")
    assert (await client("SENTINEL CKQUORUM mymaster")).startswith("OK ")


async def test_new_leader_is_announced_under_each_master_name(server, view, client):
    await client("SUBSCRIBE +switch-master")
    view.leader = "n3"
    for name in ("mymaster", "Cache"):
        assert await client.read() == ["message", "+switch-master", f"{name} redis2 6379 host3 6380"]
    assert (await (await server.connect())("PUBLISH +switch-master elsewhere")).startswith("-ERR only the store")


async def test_failover_is_announced_by_pattern_on_both_ports(view, client, sentinel_port):
    for subscriber in (client, sentinel_port):
        await subscriber("PSUBSCRIBE *")

    view.leader = "n3"
    for subscriber in (client, sentinel_port):
        assert await read_events(subscriber, count=4) == [
            "+sdown master mymaster redis2 6379",
            "+odown master mymaster redis2 6379 #quorum 2/2",
            "+new-epoch 7",
            "+switch-master mymaster redis2 6379 host3 6380",
        ]


async def test_members_that_return_are_announced_without_a_failover(view, client):
    await client("PSUBSCRIBE [-+]?down")
    subjects = ("master mymaster redis2 6379", f"sentinel {run_id('n2')} redis2 6379 @ mymaster redis2 6379")
    address = view.addresses.pop("n2")
    assert await read_events(client, count=2) == [f"+sdown {subject}" for subject in subjects]

    view.addresses["n2"] = address
    assert await read_events(client, count=2) == [f"-sdown {subject}" for subject in subjects]


@pytest.mark.parametrize("channel", ["+sdown", "-odown", "+sentinel", "+slave", "+replica-reconf-done"])
async def test_no_client_can_publish_an_event(client, channel):
    assert (await client(f"PUBLISH {channel} forged")).startswith("-ERR only the store")
    assert await client("PUBLISH +4912345 text") == 0


async def test_sentinel_port_calls_itself_a_sentinel_and_lists_the_sentinel_ports_of_others(client, sentinel_port):
    assert "redis_mode:standalone" in await client("INFO server")
    info = await sentinel_port("INFO")
    assert "redis_mode:sentinel" in info
    assert "master0:name=mymaster,status=ok,address=redis2:6379,slaves=0,sentinels=2" in info
    assert "role:" not in info

    assert to_dict(await sentinel_port("HELLO 2"))["mode"] == "sentinel"
    assert await sentinel_port("ROLE") == ["sentinel", ["mymaster", "Cache"]]
    assert await sentinel_port("SENTINEL get-master-addr-by-name mymaster") == ["redis2", "6379"]
    (other,) = map(to_dict, await sentinel_port("SENTINEL SENTINELS mymaster"))
    assert (other["ip"], other["port"]) == ("host3", "26379")


async def test_sentinel_port_serves_no_data(server, client, sentinel_port):
    await sentinel_port("RESET")
    refused = ("GET k", "SET k v", "RPUSH q a", "RPUSH q b", "INCR n", "MULTI", "PUBLISH news text")
    for command in refused:
        sentinel_port.write(command)
    for _ in refused:
        assert "on the Sentinel port" in await sentinel_port.read()

    for command in ("SUBSCRIBE news", "SUBSCRIBE __keyspace@0__:k", "PSUBSCRIBE *"):
        await sentinel_port(command)
    await client("SET k v")
    assert await client("PUBLISH news text") == 0
    assert await sentinel_port("PING") == ["pong", ""]


async def test_partitioned_node_also_closes_later_connections(server, client, monkeypatch):
    server.store.not_ready = "no quorum"
    await client.read_until_closed()
    later = await server.connect()
    local = await server.connect()
    assert "loading:1" in await later("INFO persistence")
    await local("READONLY")

    monkeypatch.setattr("kvstore.redis.sentinel._CUT_OFF_CONNECTION_S_MAX", 0)
    assert await later.read_until_closed() == []
    assert await local("GET k") is None


async def test_partitioned_node_closes_connections_except_at_level_one(server, client):
    blocked = await server.blocked("BLPOP queue 0")
    local = await server.connect()
    await local("READONLY")

    server.store.not_ready = "no quorum"
    for connection in (client, blocked):
        with pytest.raises(EOFError):
            await connection.read()
    assert await local("GET k") is None
    assert await (await server.connect())("SENTINEL get-master-addr-by-name mymaster") is None


@pytest.mark.parametrize(
    "command",
    [
        "BLPOP q 0",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        "SUBSCRIBE news",
        "SUBSCRIBE __keyspace@0__:k",
        "SUBSCRIBE +sdown",
    ],
)
async def test_node_that_cannot_serve_ends_waits_for_the_cluster_also_at_level_one(server, client, command):
    await client("XGROUP CREATE s g $ MKSTREAM")
    waiting = await server.connect()
    reader = await server.connect()
    for connection in (waiting, reader):
        await connection("READONLY")

    reader.write("XREAD BLOCK 0 STREAMS other $")
    waiting.write(command)
    if subscribes := command.startswith("SUBSCRIBE"):
        await waiting.read()
    await eventually(lambda: server.blocked_clients == 2 - subscribes)
    await asyncio.sleep(0)  # a keyspace subscription begins in the turn after its confirmation

    server.store.not_ready = "the disk is full"
    with pytest.raises(EOFError):
        await waiting.read()
    assert server.blocked_clients == 1


def send_and_close(server, command):
    """Sends the command and closes the connection while the event loop is blocked, so the server sees both at once."""
    with socket.create_connection(server.server.address) as connection:
        connection.sendall(command)


@pytest.mark.parametrize(("members", "value"), [(3, "newer"), (1, "abandoned")])
async def test_paused_member_drops_commands_of_clients_that_have_disconnected(server, client, members, value):
    server.store.member_count = members
    await client("SET k newer")

    send_and_close(server, b"SET k abandoned\r\n")
    client.write("SET waiting 1")
    asyncio.get_running_loop().advance(10)

    assert await client.read() == "OK"
    await eventually(lambda: server.server._services.connections_total == 2 and len(server.server.sessions()) == 1)
    assert await client("GET k") == value


async def test_unpaused_member_executes_commands_of_a_disconnected_client(server):
    send_and_close(server, b"SET k v\r\n")
    await eventually(lambda: server.store.machine.get(b"k") is not None)


async def test_stopping_node_answers_received_commands(server, client):
    blocked = await server.blocked("BLPOP queue 0")
    subscriber = await server.connect()
    await subscriber("SUBSCRIBE __keyspace@0__:other")

    server.store.gate = asyncio.Event()
    server.store.entered.clear()
    client.writer.write(b"SET k 1\r\nINCR k\r\nBLPOP queue 0\r\n")
    await server.store.entered.wait()

    closing = asyncio.create_task(server.server.close())
    await eventually(lambda: len(server.server.sessions()) == 1)
    server.store.gate.set()

    assert [await client.read(), await client.read()] == ["OK", 2]
    assert (await client.read()).startswith("-NOLEADER ")  # without a reply, the client would repeat its INCR
    for connection in (client, blocked, subscriber):
        with pytest.raises(EOFError):
            await connection.read()
    await closing
