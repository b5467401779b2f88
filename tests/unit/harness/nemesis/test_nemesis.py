"""The shapes of network partitions, and how a fault's effects are detected."""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from kvjepsen.nemesis import FAULTS, FaultContext, pairing_error
from kvjepsen.nemesis.driver import _ClusterState, _observed_effects
from kvjepsen.nemesis.fault import EffectScope
from kvjepsen.nemesis.network import Bridge, Halves, Isolate, IsolateLeader, OneWay, Ring
from kvjepsen.run import capabilities
from kvjepsen.run.capabilities import Capability, Requirement
from tests.support.long_cases import long_except


class StubContext:
    """A stub with the parts of `FaultContext` that partitions use."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self.rng = random.Random(seed)
        self.cluster = SimpleNamespace(state=lambda _name: "running")

    def random_node(self) -> str:
        return self.rng.choice(self.names)

    async def leader_or_random_node(self) -> str:
        return "n2"


async def partition(fault: Any, nodes: int, seed: int) -> tuple[StubContext, list[str], set[tuple[str, str]]]:
    context = StubContext(nodes, seed)
    targets = await fault.choose_targets(context)
    pairs, _ = fault.links_to_cut(context, targets)
    return context, targets, set(pairs)


def reachable_from(context: StubContext, pairs: set[tuple[str, str]], name: str) -> set[str]:
    """The nodes that `name` can exchange messages with, itself included."""
    return {other for other in context.names if (name, other) not in pairs and (other, name) not in pairs}


@pytest.mark.parametrize("seed", long_except(range(20), range(3)))
@pytest.mark.parametrize("nodes", [3, 4, 5, 7])
class TestPartitions:
    async def test_halves_partition_makes_a_majority_and_a_minority(self, nodes: int, seed: int) -> None:
        context, minority, pairs = await partition(Halves(), nodes, seed)
        assert 0 < len(minority) <= (nodes - 1) // 2
        majority = set(context.names) - set(minority)
        assert all(reachable_from(context, pairs, name) == set(minority) for name in minority)
        assert all(reachable_from(context, pairs, name) == majority for name in majority)

    async def test_only_the_bridge_node_reaches_both_halves(self, nodes: int, seed: int) -> None:
        context, (bridge,), pairs = await partition(Bridge(), nodes, seed)
        assert reachable_from(context, pairs, bridge) == set(context.names)
        sides = {frozenset(reachable_from(context, pairs, name) - {bridge}) for name in context.names if name != bridge}
        assert len(sides) == 2
        assert not frozenset.intersection(*sides)

    async def test_isolated_node_reaches_no_other(self, nodes: int, seed: int) -> None:
        context, (target,), pairs = await partition(Isolate(), nodes, seed)
        assert reachable_from(context, pairs, target) == {target}
        assert (await partition(IsolateLeader(), nodes, seed))[1] == ["n2"]

        pairs = set(Isolate().links_to_cut(context, context.names[:2])[0])
        assert [reachable_from(context, pairs, name) for name in context.names[:2]] == [{"n1"}, {"n2"}]

    async def test_one_way_partition_leaves_the_other_direction_open(self, nodes: int, seed: int) -> None:
        _, (target,), pairs = await partition(OneWay(), nodes, seed)
        assert len(pairs) == nodes - 1
        assert not any((destination, source) in pairs for source, destination in pairs)
        assert all(target in pair for pair in pairs)

    async def test_one_way_partition_cuts_inbound_links_of_a_paused_node(self, nodes: int, seed: int) -> None:
        context = StubContext(nodes, seed)
        context.cluster.state = lambda name: "paused" if name == "n1" else "running"
        pairs, _ = OneWay().links_to_cut(context, ["n1"])
        assert set(pairs) == {(other, "n1") for other in context.names[1:]}


@pytest.mark.parametrize("seed", long_except(range(20), range(3)))
@pytest.mark.parametrize("nodes", [4, 5, 6, 7])
async def test_ring_partition_gives_each_node_a_different_majority(nodes: int, seed: int) -> None:
    context, _, pairs = await partition(Ring(), nodes, seed)
    views = {frozenset(reachable_from(context, pairs, name)) for name in context.names}
    assert len(views) == nodes
    assert all(nodes // 2 < len(view) < nodes for view in views)


def test_every_fault_has_a_unique_name_and_title() -> None:
    assert all(name == fault.name and fault.title for name, fault in FAULTS.items())
    assert len({fault.title for fault in FAULTS.values()}) == len(FAULTS) >= 14


def cluster_state(**changed: Any) -> _ClusterState:
    usual: dict[str, Any] = {
        "term": 3,
        "leader": "n1",
        "pids": {"n1": 10, "n2": 11},
        "resets": 5,
        "held_bytes": 100,
        "failed_operations": 7,
    }
    return _ClusterState(**{**usual, **changed})


@pytest.mark.parametrize(
    ("changed", "effect"),
    [
        pytest.param({"term": 4}, "election: term 3 to 4", id="term"),
        pytest.param({"leader": "n2"}, "n2 leads instead of n1", id="leader"),
        pytest.param({"pids": {"n1": 10, "n2": 12}}, "restarted: n2", id="pids"),
        pytest.param({"resets": 8}, "3 connections reset", id="resets"),
        pytest.param({"held_bytes": 1_300}, "1,200 bytes delayed", id="held bytes"),
        pytest.param({"failed_operations": 9}, "2 operations refused or unanswered", id="failed operations"),
    ],
)
def test_each_state_change_counts_as_an_effect_of_the_fault(changed: dict, effect: str) -> None:
    assert _observed_effects(cluster_state(), cluster_state(**changed)) == [effect]


def test_unchanged_state_has_no_effect() -> None:
    assert _observed_effects(cluster_state(), cluster_state()) == []
    assert _observed_effects(cluster_state(), cluster_state(leader=None)) == []


async def test_metrics_request_to_a_busy_node_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a retry, a fault that is detected through metrics would seem to have had no effect."""
    answers = [None, None, 0.0, 7.0]
    monkeypatch.setattr("kvcluster.probe.metric", lambda node, sample: answers.pop(0))
    cluster = SimpleNamespace(topology=SimpleNamespace(node=lambda name: name))
    context = FaultContext(cluster, random.Random(1))  # type: ignore[arg-type]

    assert [await context.metric("n1", "x"), await context.metric("n1", "x")] == [0.0, 7.0]


def test_missing_capability_gives_its_reason() -> None:
    available = [
        Capability(Requirement.PROCESSES, True, ""),
        Capability(Requirement.LINKS, False, "a cluster of one has no links"),
    ]
    assert capabilities.why_unavailable(available, frozenset({Requirement.PROCESSES})) == ""

    both = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    assert capabilities.why_unavailable(available, both) == "a cluster of one has no links"


def test_external_cluster_allows_no_faults() -> None:
    """Even `transfer`, which needs only HTTP, is refused: detecting a fault's effect needs the processes."""
    available = capabilities.probe(None)
    assert [name for name, fault in FAULTS.items() if not capabilities.why_unavailable(available, fault.needs)] == []


class Topology:
    """A stub with the parts of a cluster that are needed to choose a fault's targets."""

    def __init__(self, nodes: int) -> None:
        self.topology = self
        self.names = [f"n{number}" for number in range(1, nodes + 1)]


@pytest.mark.parametrize("seed", long_except(range(30), range(5)))
@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 5, 7])
def test_two_faults_at_once_hit_no_more_than_a_minority(nodes: int, seed: int) -> None:
    context: Any = FaultContext(Topology(nodes), random.Random(seed))  # type: ignore[arg-type]

    first = context.random_minority()
    context.affected_nodes.update(first)
    second = context.random_minority()

    minority_size = max(1, (nodes - 1) // 2)
    assert first
    assert second
    assert len({*first, *second}) <= minority_size
    assert len({*first, context.random_node()}) <= minority_size


def test_only_a_node_fault_and_a_network_fault_overlap() -> None:
    assert [pairing_error(name) for name in ("kill", "kill+delay", "pause-leader+halves")] == ["", "", ""]
    for name in ("delay+kill", "kill+pause", "delay+stall", "power+delay", "kill+delay+pause", "kill+transfer"):
        assert "a pair is one of kill" in pairing_error(name)


def test_paired_faults_are_credited_only_with_their_own_effects() -> None:
    after = cluster_state(term=5, leader="n2", pids={"n1": 10, "n2": 12}, resets=8, held_bytes=150, failed_operations=9)
    assert _observed_effects(cluster_state(), after, EffectScope.NODES) == ["restarted: n2"]
    assert _observed_effects(cluster_state(), after, EffectScope.LINKS) == ["3 connections reset", "50 bytes delayed"]
    assert len(_observed_effects(cluster_state(), after)) == 6
