"""All activities at three simulated nodes with one fault. Each has a real AsyncClient, as a rule with the defaults."""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from functools import partial
from typing import Final, NamedTuple

from kvstore.model.primitives import Level
from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode
from tests.support.client.activities import ACTIVITIES
from tests.support.client.fronts import NAME, SERVICE, Service, fronts
from tests.support.client.traffic import Traffic
from tests.support.client.trial import APPLICATION, END_S, ROOT, Scenario, Trial, enable_auth
from tests.support.servers.simulated_http import HttpHosts

_NODES: Final = ("n1", "n2", "n3")
_SEGMENT_BYTES: Final = 128 << 10
_DISK_BYTES: Final = 1 << 40
_SETUP_S: Final = 1.0  # for what activities prepare before their first call
_SLOW_DROP_S: Final = 12.0
_QUEUE_S: Final = 1.1  # longer than a read waits for its copy behind any front
_SESSION_WINDOW_S: Final = 60


def _cut_off(cluster: SimCluster, node: str) -> None:
    cluster.partition([node], [other for other in _NODES if other != node])


def _stall(cluster: SimCluster, node: str, seconds: float) -> None:
    cluster.pause(node)
    cluster.loop.call_later(seconds, cluster.resume, node)


def _crash_and_restart(cluster: SimCluster, node: str) -> None:
    cluster.kill(node)
    cluster.loop.call_later(2, cluster.start, node)


def _fill_disk(cluster: SimCluster, node: str) -> None:
    """A node notices a full disk only when it has used up the segments that it has reserved."""
    cluster.disks[node].capacity_bytes = 0
    for _ in range(6):
        value = bytes(_SEGMENT_BYTES // 2)
        put = cluster.call(
            cluster.leader(), partial(SimNode.put, key=b"filler", value=value, level=Level.QUORUM, timeout_s=5)
        )
        put.add_done_callback(asyncio.Future.exception)


def _fall_behind_and_catch_up(cluster: SimCluster, node: str) -> None:
    if node == cluster.leader():  # it has nothing to catch up with until it is replaced
        _stall(cluster, node, seconds=1.0)
    cluster.network.fall_behind(node)
    cluster.loop.call_later(6.9, cluster.network.catch_up, node)


def _restart_all(cluster: SimCluster, first: str) -> None:
    for turn, node in enumerate(sorted(_NODES, key=lambda node: node != first)):
        cluster.loop.call_later(3.5 * turn, _restart, cluster, node)


def _restart(cluster: SimCluster, node: str) -> None:
    cluster.stop(node).add_done_callback(lambda _: cluster.loop.call_later(1, cluster.start, node))


FAULTS: Final[dict[str, Callable[[SimCluster, str], None]]] = {
    "killed": SimCluster.kill,
    "powered-off": SimCluster.power_off,
    "frozen": SimCluster.pause,
    "short-stall": partial(_stall, seconds=0.6),
    "cut-off": _cut_off,
    "crash-restart": _crash_and_restart,
    "full-disk": _fill_disk,
    "hung-disk": partial(SimCluster.hang_disk, seconds=END_S + 1),
    "catching-up": _fall_behind_and_catch_up,
    "rolling-restart": _restart_all,
    # Traffic causes the delays of these two.
    "all-slow": lambda _cluster, _node: None,
    "slow-names": _crash_and_restart,  # so that the clients need new connections
}
TARGETS: Final = ("own-follower", "own-leader", "other-leader")
"""The node that fails. "Own" means that it is the first endpoint of the clients."""


class Moment(NamedTuple):
    """When the clients make their first call, in seconds since the fault, and the lifetime of their tokens."""

    begin_s: float
    token_s: float = 900


MOMENTS: Final = {
    "before-first-call": Moment(0.01),
    "mid-call": Moment(-8.0),
    "token-renewal": Moment(-14.1, token_s=21),
    "after-idleness": Moment(-_SESSION_WINDOW_S - 8.0, token_s=60),
}


FRONTS: Final = {"list": None, "service": SERVICE, "slow-service": SERVICE, "name": NAME}
"""The clients' only host, unless they list all nodes. A slow Service drops a failed node after _SLOW_DROP_S."""


class Combination(NamedTuple):
    """One run. `credentials` is "anonymous" or "password"."""

    credentials: str
    fault: str
    target: str
    moment: str
    front: str = "list"


COMBINATIONS: Final = [
    each
    for each in itertools.starmap(
        Combination, itertools.product(("anonymous", "password"), FAULTS, TARGETS, MOMENTS, FRONTS)
    )
    if (each.credentials, each.moment) != ("anonymous", "token-renewal")
    and (each.fault, each.target) != ("all-slow", "other-leader")  # the same as own-follower
]


def quarter(combination: Combination) -> int:
    """Splits the combinations in four. Each part has every combination of the other dimensions behind one front, and
    every fault at every target behind each front.
    """
    others, front = divmod(COMBINATIONS.index(combination), len(FRONTS))
    fault = list(FAULTS).index(combination.fault)
    return (others + front + fault + TARGETS.index(combination.target)) % len(FRONTS)


def simulate(combination: Combination, names: Iterable[str] = ACTIVITIES) -> dict[str, Trial]:
    """The finished trials of the activities `names`."""
    seed = " ".join(combination)
    moment = MOMENTS[combination.moment]
    cluster = SimCluster(_NODES, seed=seed, settings=RaftSettings(), segment_bytes=_SEGMENT_BYTES)
    with closing(cluster), ExitStack() as stack:
        hosts = HttpHosts(cluster, token_s=moment.token_s)
        cluster.start_all()
        cluster.run_for(3)

        leader = cluster.leader()
        follower, healthy = (node for node in _NODES if node != leader)
        endpoints = [leader, follower, healthy] if combination.target == "own-leader" else [follower, leader, healthy]
        failing = follower if combination.target == "own-follower" else leader

        root, application = (ROOT, APPLICATION) if combination.credentials == "password" else ({}, {})
        other = hosts.client(endpoints[::-1], timeout_s=20, **root)
        cluster.run(other.change_setting("session_window_ms", _SESSION_WINDOW_S * 1000))
        if root:
            cluster.run(enable_auth(other))

        service = Service(endpoints, random.Random(seed))
        stack.enter_context(fronts(cluster.loop, hosts, service))
        traffic = Traffic()
        stack.enter_context(traffic.intercepted(cluster.loop))
        if host := FRONTS[combination.front]:
            endpoints = [host]

        fault_at = cluster.time.now + _SETUP_S - moment.begin_s
        scenario = Scenario(
            lambda: cluster.time.now - fault_at,
            other,
            moment.begin_s,
            timeout_s=5.0,
            slack_s=_slack_s(combination),
            ttl_s_min=0.0,
            rng=random.Random(seed),
        )

        trials = {}
        tasks = []
        for name in names:
            activity = ACTIVITIES[name]
            options = activity.options | (root if activity.admin else application)
            client = hosts.client([healthy] if activity.one_endpoint else endpoints, **options)
            trials[name] = Trial(scenario, name, client)
            traffic.add(name, trials[name].kv)
            tasks.append(cluster.loop.create_task(trials[name].run(activity)))

        cluster.run_for(-scenario.now())
        assert cluster.leader() == leader
        FAULTS[combination.fault](cluster, failing)
        service.spread = True
        traffic.slow_lookups = combination.fault == "slow-names"
        if combination.fault == "all-slow":
            traffic.queue_s = _QUEUE_S
        elif combination.fault == "rolling-restart":  # no node is away for as long as a slow Service needs
            service.dropped = lambda node: combination.front == "service" and not hosts.is_listening(node)
        else:
            drop_s = _SLOW_DROP_S if combination.front == "slow-service" else 0.0
            service.dropped = lambda node: node == failing and scenario.now() >= drop_s

        cluster.run_for(END_S + 1)
        _heal(cluster, failing)
        traffic.queue_s = 0.0
        cluster.loop.call_later(5, scenario.healed.set)
        cluster.run(asyncio.wait(tasks, timeout=60))
        cluster.run(other.close())

    for name, trial in trials.items():
        calls = traffic.calls[name]
        if traffic.requests[name] > _requests_max(combination, name, calls):
            trial.problem = trial.problem or f"{calls} calls became {traffic.requests[name]} requests"
    return trials


def _slack_s(combination: Combination) -> float:
    network_s = 0.25
    if combination.fault != "all-slow":
        return network_s
    if combination.moment == "token-renewal":
        # A quiet consumer's last event waits in the queue three times, once for a login. That uses up the usual slack.
        return 2 * network_s + _QUEUE_S
    return network_s + _QUEUE_S


def _requests_max(combination: Combination, activity: str, calls: int) -> float:
    allowance = 20  # a full retry budget, logins and sessions
    if combination.fault == "all-slow":
        return 1.1 * calls + allowance
    if activity in ("put-all", "get-all", "receipt"):
        return 25 * calls + allowance  # they need the failed member, and are refused in round after round
    return 3 * calls + allowance


def _heal(cluster: SimCluster, node: str) -> None:
    cluster.network.heal_all()
    cluster.disks[node].capacity_bytes = _DISK_BYTES
    cluster.resume(node)
    cluster.start(node)
