"""Of one client's acknowledged puts and deletes of a key, the last one wins, whichever single node fails.

Each short sequence of requests has a real client and a key of its own, and begins within milliseconds of the fault.
If a second client writes the same key, the last write of either one wins.
"""

import asyncio
import random
from contextlib import closing
from functools import partial
from itertools import chain, product
from typing import NamedTuple

import pytest

from kvstore.client import batches, txn
from kvstore.client._retry.receipts import RepeatedWrites
from kvstore.errors import ConnectionLost, KvError, LocalError, NotFound
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster, SimLoop
from kvstore.testing.cluster import silence_logs
from tests.support.client.request_balancer import RequestBalancer
from tests.support.client.trial import APPLICATION, enable_auth
from tests.support.long_cases import long_after
from tests.support.servers.simulated_http import HttpHosts

PUTS = ["put one", "put quorum", "put all"]
DELETES = ["delete one", "delete quorum", "delete all"]
# The key's first value, and the requests.
SEQUENCES = [
    *((first, ("put one", then)) for first in (None, "old") for then in PUTS + DELETES),
    *((None, ("put one", then)) for then in ("delete-prefix quorum", "delete-in-txn quorum")),
    *(("old", ("delete one", then)) for then in PUTS),
    *((None, (put, then)) for put in PUTS[1:] for then in ("put one", "delete one")),
    *((first, ("delete quorum", "put one")) for first in (None, "old")),
    *((None, ("put one", between, "put one")) for between in ("put one", "delete one", "delete quorum")),
    *((None, ("put one", "get quorum", then)) for then in ("put quorum", "delete quorum")),
]
RIVALS = [("put one", "put one"), ("put one", "put quorum")]  # the requests of a second client
CLIENTS = {
    "default": {},
    "round robin": {"balance": "round_robin"},
    "batching": {"batching": True},
    "behind a balancer": {},
}
MOMENTS_S = [(-0.008, -0.002), (0.0, 0.02)]  # when a sequence begins, relative to the fault
HEALED_AFTER_S = 9


def stall(cluster, node, seconds):
    cluster.pause(node)
    cluster.loop.call_later(seconds, cluster.resume, node)


def cut_off_from_peers(cluster, node, seconds):
    cluster.partition([node], [other for other in cluster.names if other != node])
    cluster.loop.call_later(seconds, cluster.network.heal_all)


def delay_requests(cluster, node, seconds):
    wire = cluster.loop.network.wires_to[node]
    wire.pause()
    cluster.loop.call_later(seconds, wire.resume)


def unplug(cluster, node):
    cut_off_from_peers(cluster, node, seconds=3)
    delay_requests(cluster, node, seconds=3)


def kill(cluster, node):
    cluster.kill(node)
    cluster.loop.call_later(6, cluster.start, node)


def restart(cluster, node):
    cluster.stop(node).add_done_callback(lambda _: cluster.loop.call_later(3, cluster.start, node))


FAULTS = {
    "short stall": partial(stall, seconds=0.6),
    "stall": partial(stall, seconds=6),
    "cut off": partial(cut_off_from_peers, seconds=6),
    "delayed": partial(delay_requests, seconds=0.8),
    "unplugged": unplug,
    "killed": kill,
    "restarted": restart,
}


class Scenario(NamedTuple):
    """The `target` of the fault is "own" if it is the clients' first endpoint, whose clock is off by `clock_ms`."""

    size: int
    fault: str
    target: str
    clock_ms: int = 0
    slow_elections: bool = False  # a leader then keeps its role through a short stall
    auth: bool = False


async def outcome_of(client, request, key, value):
    verb, level = request.split()
    try:
        if verb == "put":
            await client.put(key, value, level=level)
        elif verb == "delete-prefix":
            await client.delete_range(prefix=key)
        elif verb == "delete-in-txn":
            await client.txn([], txn.Delete(key))
        else:
            await getattr(client, verb)(key, level=level)
    except NotFound:
        return "committed"
    except ConnectionLost:
        return "unknown"
    except (KvError, LocalError) as error:
        return getattr(error, "outcome", None)
    return "committed"


async def allowed_values(client, key, sequence, size, begin_at, name):
    """Send the requests. The key may end with the last acknowledged write, or one with an unknown outcome."""
    for level in ("one", *["quorum"] * (size - 1)):  # opens a session and connections; the first endpoint is next
        await client.put("app/warm-up", "", level=level)
    await asyncio.sleep(begin_at - asyncio.get_running_loop().time())

    acknowledged, requests = sequence
    in_doubt = set()
    for number, request in enumerate(requests):
        value = f"{name}{number}" if request.startswith("put") else None
        outcome = await outcome_of(client, request, key, value)
        assert outcome == "committed" or not request.endswith("one"), "one failed node must not fail a write at ONE"
        if outcome == "committed" and not request.startswith("get"):
            acknowledged = value
        elif outcome == "unknown" and not request.startswith("get"):
            in_doubt.add(value)
    return {acknowledged, *in_doubt}


def start(cluster, scenario):
    """Start the nodes, set their clocks, and return the clients' endpoints."""
    cluster.start_all()
    cluster.run_for(5)
    leader = cluster.leader()
    followers = [node for node in cluster.names if node != leader]
    endpoints = [leader, *followers] if scenario.target == "own leader" else [*followers, leader]

    leader_ms = cluster.processes[leader].clock.wall_ms()
    for node in followers:
        cluster.jump_clock(node, leader_ms - cluster.processes[node].clock.wall_ms())
    cluster.run_for(2)
    cluster.jump_clock(endpoints[0], scenario.clock_ms)

    # The node that gets repeated writes hands them off more slowly than the others.
    cluster.network.extra_s |= {(endpoints[1], node): 0.02 for node in cluster.names}
    return endpoints


async def log_in(hosts, endpoints):
    """Enable auth, and return the client options of a user who may only use the keys under app/."""
    async with hosts.client(endpoints) as client:
        await enable_auth(client)
        token, _ = await client.get_token(APPLICATION["user"], APPLICATION["password"])
    return {"token": token}


def add_balancer(hosts, endpoints):
    """Return the name of a new balancer."""
    name = f"balancer{len(hosts.balancers)}"
    hosts.balancers[name] = RequestBalancer(hosts, endpoints)
    return name


def wrong_endings(scenario, clients=CLIENTS, rival=()):
    """Run all sequences side by side. Returns those that end with a wrong value, and that value."""
    silence_logs()
    rng = random.Random(str(scenario))
    nodes = [f"n{number}" for number in range(1, scenario.size + 1)]
    settings = RaftSettings(election_s_min=1.0, election_s_max=2.0) if scenario.slow_elections else RaftSettings()
    cases = {f"app/k/{number}/": case for number, case in enumerate(product(clients, MOMENTS_S, SEQUENCES))}

    with closing(SimCluster(nodes, seed=str(scenario), settings=settings, segment_bytes=1 << 20)) as cluster:
        hosts = HttpHosts(cluster)
        hosts.wires_to = {node: SimLoop(cluster.time, name=f"wire to {node}") for node in nodes}
        endpoints = start(cluster, scenario)
        login = cluster.run(log_in(hosts, endpoints)) if scenario.auth else {}
        observer = hosts.client(endpoints, timeout_s=30, **login)
        first_values = [batches.Put(key, first) for key, (_, _, (first, _)) in cases.items() if first]
        cluster.run(observer.batch(first_values))

        fault_at = cluster.loop.time() + 3 + rng.random()
        tasks = {key: [] for key in cases}
        opened = [observer]
        for key, (kind, moment_s, sequence) in cases.items():
            writers = {"a": sequence, "b": (None, rival)} if rival else {"a": sequence}
            for name, requests in writers.items():
                addresses = [add_balancer(hosts, endpoints)] if kind == "behind a balancer" else endpoints
                client = hosts.client(addresses, discover=False, **login, **CLIENTS[kind])
                opened.append(client)
                begin_at = fault_at + rng.uniform(*moment_s)
                writing = allowed_values(client, key, requests, scenario.size, begin_at, name)
                tasks[key].append(cluster.loop.create_task(writing))

        cluster.run_for(fault_at - cluster.loop.time())
        FAULTS[scenario.fault](cluster, endpoints[0] if scenario.target == "own follower" else cluster.leader())
        cluster.run_for(HEALED_AFTER_S)
        cluster.run(asyncio.wait([*chain(*tasks.values())]))

        cluster.run(observer.get("app/warm-up", level="all"))
        finals = {key.decode(): record.value.decode() for key, record in cluster.run(observer.range("app/k/")).records}
        for client in opened:  # only now, because closing a session discards its abandoned requests
            cluster.run(client.close())

    allowed = {key: {value for task in tasks[key] for value in task.result()} for key in cases}
    return [(case, finals.get(key)) for key, case in cases.items() if finals.get(key) not in allowed[key]]


TARGETS = ("own follower", "own leader", "other leader")
SCENARIOS = [
    *(Scenario(*each) for each in product((3, 5), FAULTS, TARGETS)),
    *(Scenario(3, *each) for each in product(FAULTS, TARGETS[:2], (-900, 900))),
    *(Scenario(size, "short stall", "own leader", slow_elections=True) for size in (3, 5)),
    Scenario(3, "short stall", "own leader", slow_elections=True, auth=True),
    *(Scenario(3, fault, "own follower", clock_ms=900, auth=True) for fault in ("cut off", "killed")),
]
FAST_CLOCK = Scenario(3, "cut off", "own follower", clock_ms=900)
STALLED_LEADER = Scenario(3, "short stall", "own leader", slow_elections=True)
WORST_CASES = [
    (FAST_CLOCK, "round robin"),
    (STALLED_LEADER, "behind a balancer"),
    (STALLED_LEADER._replace(size=5), "round robin"),
]


@pytest.mark.parametrize(("scenario", "client"), long_after(1, WORST_CASES), ids=str)
def test_last_write_wins_in_the_worst_cases(scenario, client):
    assert wrong_endings(scenario, [client]) == []


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_last_write_wins(scenario):
    assert wrong_endings(scenario) == []


@pytest.mark.long
@pytest.mark.parametrize("rival", RIVALS, ids=str)
@pytest.mark.parametrize("scenario", [STALLED_LEADER, *(Scenario(3, each, "own leader") for each in FAULTS)], ids=str)
def test_last_write_of_one_of_two_clients_wins(scenario, rival):
    assert wrong_endings(scenario, ["default", "behind a balancer"], rival=rival) == []


@pytest.mark.long
def test_client_that_awaits_no_receipt_needs_one_node(monkeypatch):
    monkeypatch.setattr(RepeatedWrites, "add", lambda *_: None)
    assert wrong_endings(STALLED_LEADER, ["default"]) == []
    assert wrong_endings(STALLED_LEADER, ["behind a balancer"])
