"""Whatever single event happens, requests at the healthy nodes succeed exactly once, without a retry by the client."""

import asyncio
import json
from contextlib import closing
from itertools import product

import pytest

from kvstore.errors import Discarded
from kvstore.net.http2 import frames
from kvstore.raft.context import RaftSettings
from kvstore.testing.cluster import SimCluster
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.long_cases import long_except
from tests.support.servers.raw_writes import CANCEL, RawClient, writes_of
from tests.support.servers.simulated_site import Site
from tests.support.store.failover import BRIEF_EVENTS, EVENTS, enable_auth, new_cluster
from tests.support.store.sick_nodes import use_fast_hash
from tests.support.store.sim_levels import QUORUM, new_lease, start_write

PASSWORD = "root-password"
PATHS = tuple(writes_of("k"))
LEASE_PATHS = [path for path in PATHS if "lease" in path]
LOSSES = ("is killed", "loses power", "freezes", "is cut off", "is cut off briefly", "has a connection reset")
IN_FLIGHT_S = 0.1


@pytest.mark.long
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("voters", "round_trip_s", "auth"), [(3, 0.002, False), (3, 0.02, False), (3, 0.02, True), (5, 0.002, False)]
)
def test_no_request_fails_under_load(voters, round_trip_s, auth, role, event):
    cluster = new_cluster(voters, round_trip_s)
    cluster.start_all()
    cluster.run_for(3.0)

    leader = cluster.leader()
    others = sorted(cluster.names, key=lambda name: name != leader)
    victim = others.pop(0 if role == "leader" else 1)
    lease = cluster.run(cluster.call(leader, lambda node: new_lease(node, 60_000, timeout_s=5.0)))
    if auth:
        enable_auth(cluster)
    acknowledged = {}

    async def put(name, key):
        try:
            answer = await start_write(cluster, name, key, b"v", timeout_s=5.0)
        except Discarded:
            assert name == victim == leader
        else:
            acknowledged[key] = (answer.revision, 1)  # version 1: applied exactly once

    async def send_requests(name, number):
        await asyncio.sleep(number / 100)
        await asyncio.gather(
            put(name, f"k/{name}/{number}".encode()),
            cluster.call(name, lambda node: node.get(b"x", level=QUORUM, timeout_s=5.0)),
            cluster.call(name, lambda node: node.keep_alive([lease], timeout_s=5.0)),
        )

    async def load():
        serving = cluster.names if event in BRIEF_EVENTS else others
        await asyncio.gather(*(send_requests(name, number) for name in serving for number in range(80)))

    with closing(cluster):
        cluster.loop.call_later(0.103, EVENTS[event], cluster, victim, others)
        cluster.run(load())
        cluster.run_for(1.0)
        stored, _, _ = cluster.node(others[0]).machine.range(b"k", b"l", limit=1_000, bytes_max=1 << 20)

    assert {key: (record.mod_revision, record.version) for key, record in stored} == acknowledged


class Writers(Site):
    """Clients of every protocol at the follower `holder`. A `production` site has workers and auth."""

    def __init__(self, production):
        super().__init__(new_cluster(kind=SimClusterWithWorkers if production else SimCluster))
        self.token = ""
        if production:
            self.run(self.client.at(self.leader).enable_auth(PASSWORD))
            login = json.dumps({"user": "root", "password": PASSWORD}).encode()
            response = self.run(self.protocols.http(self.leader, "POST", "/v1/auth/token", body=login))
            self.token = json.loads(response.body)["token"]

        self.send(opens_the_session=self.connect(["Redis INCR"]))

    def connect(self, paths=PATHS):
        clients = {path: RawClient(self.protocols, self.holder, writes_of("k")[path][0]) for path in paths}
        for path, client in clients.items():
            if self.token and "Redis" in path:
                client.socket.write(f"AUTH root {PASSWORD}\r\n".encode())
        self.cluster.run_for(0.5)
        return clients

    def send(self, **clients_by_prefix):
        """Each client writes a key of its own. The node reads all requests in one turn, so that they can be merged."""
        loop = self.protocols._accepting_host(self.holder).process.loop
        loop.pause()
        for prefix, clients in clients_by_prefix.items():
            for path, client in clients.items():
                client.received = b""
                client.socket.write(writes_of(f"{prefix}{PATHS.index(path)}", self.token)[path][1])
        self.cluster.run_for(0.01)
        loop.resume()
        self.cluster.run_for(IN_FLIGHT_S)

    def lose(self, lost):
        """From now on, hold up the follower's requests to the leader, or the leader's responses."""
        link = (self.holder, self.leader) if lost == "requests" else (self.leader, self.holder)
        self.cluster.network.block(*link)

    def times_applied(self, prefix, path):
        machine = self.cluster.node(self.holder).machine
        key = f"{prefix}{PATHS.index(path)}".encode()
        if (stream := machine.streams.get(key)) is not None:
            return len(stream)
        record = machine.get(key)
        writes_in_request = 2 if path == "Redis pipeline" else 1
        return 0 if record is None else record.version / writes_in_request

    def assert_applied(self, prefix, times, paths=PATHS):
        applied = {path: self.times_applied(prefix, path) for path in paths if path not in LEASE_PATHS}
        assert applied == dict.fromkeys(applied, times)


def has_succeeded(path, response):
    if "Redis" in path:
        return bool(response) and not any(line.startswith(b"-") for line in response.splitlines())
    if path == "HTTP batch":
        return b'"committed"' in response
    if "HTTP/2" not in path:
        return response.startswith(b"HTTP/1.1 2")

    # Skip to the first DATA frame. A frame's header has 9 bytes, and starts with its length (3) and type (1).
    while response and response[3] != frames.DATA:  # an error of gRPC has none
        response = response[9 + int.from_bytes(response[:3]) :]
    return bool(response) and b'"code"' not in response


def failures(clients):
    return {path: client.received for path, client in clients.items() if not has_succeeded(path, client.received)}


@pytest.fixture
def site(production, monkeypatch):
    use_fast_hash(monkeypatch)
    monkeypatch.setattr("kvstore.testing.sockets._SPIKE_CHANCE", 0)  # a close that is on its way cannot be known
    site = Writers(production)
    with closing(site.cluster):
        yield site


@pytest.mark.parametrize(
    ("event", "lost", "production"),
    long_except(product(LOSSES, ["requests", "responses"], [False, True]), [("loses power", "responses", True)]),
)
def test_write_of_each_protocol_succeeds_exactly_once(site, event, lost):
    clients = site.connect()
    site.lose(lost)
    site.send(k=clients)

    EVENTS[event](site.cluster, site.leader, [site.holder, site.other])
    if event == "has a connection reset":
        site.cluster.network.heal_all()
    site.cluster.run_for(2.0)

    assert failures(clients) == {}
    site.assert_applied("k", times=1)
    assert len(site.cluster.node(site.holder).machine.leases) == len(LEASE_PATHS)


@pytest.mark.parametrize("production", long_except([False, True], [False]))
def test_lost_write_is_sent_again_only_if_its_client_still_waits(site):
    leaving = site.connect()
    staying = site.connect()
    site.lose("requests")
    site.send(left=leaving, stayed=staying)

    site.cluster.power_off(site.leader)
    for path, client in leaving.items():
        if "gRPC" in path:
            client.socket.write(CANCEL)
        else:
            client.socket.close()
    site.cluster.run_for(2.0)

    assert failures(staying) == {}
    site.assert_applied("stayed", times=1)
    site.assert_applied("left", times=0)
    assert len(site.cluster.node(site.holder).machine.leases) == len(LEASE_PATHS)


@pytest.mark.parametrize("production", long_except([False, True], [False]))
@pytest.mark.parametrize("lost", ["requests", "responses"])
def test_redis_command_survives_a_long_election_although_it_shares_a_batch_with_one_that_is_abandoned(site, lost):
    paths = ["Redis SETEX", "Redis INCR"]
    leaving = site.connect(paths)
    staying = site.connect(paths)
    site.lose(lost)
    site.send(left=leaving, stayed=staying)

    site.cluster.kill(site.leader)
    site.cluster.network.reset(site.holder, site.leader)
    site.cluster.pause(site.other)
    for client in leaving.values():
        client.socket.close()
    site.cluster.run_for(2.0)
    site.cluster.resume(site.other)
    site.cluster.run_for(2.0)

    assert failures(staying) == {}
    site.assert_applied("stayed", times=1, paths=paths)
    site.assert_applied("left", times=0 if lost == "requests" else 1, paths=paths)


@pytest.mark.parametrize("production", long_except([False, True], [False]))
@pytest.mark.parametrize(("redial", "wait_s"), [("is refused", 0.3), ("hangs", RaftSettings().election_s_max + 0.05)])
def test_without_a_majority_errors_come_once_the_redial_has_failed(site, redial, wait_s):
    clients = site.connect([path for path in PATHS if path.startswith(("HTTP ", "gateway")) or path == "Redis SET"])
    site.cluster.kill(site.other)
    site.lose("requests")
    site.send(k=clients)

    site.cluster.kill(site.leader)
    if redial == "is refused":
        site.cluster.network.heal(site.holder, site.leader)
    site.cluster.run_for(wait_s)

    assert failures(clients).keys() == clients.keys()
    assert all(failures(clients).values())


@pytest.mark.parametrize("production", long_except([False, True], [False]))
def test_no_protocol_sends_an_unnamed_write_again_after_a_long_election(site):
    paths = [path for path in PATHS if "Redis" not in path or path == "Redis SET"]
    clients = site.connect(paths)
    site.lose("requests")
    site.send(k=clients)

    site.cluster.power_off(site.leader)
    site.cluster.pause(site.other)
    site.cluster.run_for(2.0)
    site.cluster.resume(site.other)
    site.cluster.run_for(2.0)

    assert failures(clients).keys() == clients.keys()
    site.assert_applied("k", times=0, paths=paths)


@pytest.mark.parametrize("production", [False])
def test_pipeline_of_a_closed_client_ends_at_its_lost_write(site):
    (client,) = site.connect(["Redis SET"]).values()
    site.lose("requests")
    client.socket.write(b"SET first 1\r\nPING\r\nRPUSH second 1\r\n")
    client.socket.write_eof()
    site.cluster.power_off(site.leader)
    site.cluster.run_for(2.0)

    assert client.received.count(b"\r\n") == 1
    assert client.socket.is_closing()
