"""The shapes of network partitions, and how a fault's effects are detected."""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from kvjepsen.nemesis import FAULTS, cannot_overlap
from kvjepsen.nemesis import Field as RealField
from kvjepsen.nemesis.driver import _seen, _Signs
from kvjepsen.nemesis.fault import Sign
from kvjepsen.nemesis.network import Bridge, Halves, Isolate, IsolateLeader, OneWay, Ring
from kvjepsen.run import capabilities
from kvjepsen.run.capabilities import Capability, Need


class Field:
    """A stub with the parts of the real `Field` that partitions use."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self.rng = random.Random(seed)
        self.cluster = SimpleNamespace(state=lambda _name: "running")

    def any(self) -> str:
        return self.rng.choice(self.names)

    async def leader_or_any(self) -> str:
        return "n2"


async def cut(fault: Any, nodes: int, seed: int) -> tuple[Field, list[str], set[tuple[str, str]]]:
    field = Field(nodes, seed)
    victims = await fault.victims(field)
    pairs, _ = fault.cut(field, victims)
    return field, victims, set(pairs)


def reached(field: Field, pairs: set[tuple[str, str]], name: str) -> set[str]:
    """The nodes that `name` can exchange messages with, itself included."""
    return {other for other in field.names if (name, other) not in pairs and (other, name) not in pairs}


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("nodes", [3, 4, 5, 7])
class TestPartitions:
    async def test_halves_are_a_majority_and_a_minority(self, nodes: int, seed: int) -> None:
        field, few, pairs = await cut(Halves(), nodes, seed)
        assert 0 < len(few) <= (nodes - 1) // 2
        many = set(field.names) - set(few)
        assert all(reached(field, pairs, name) == set(few) for name in few)
        assert all(reached(field, pairs, name) == many for name in many)

    async def test_only_the_bridge_reaches_both_halves(self, nodes: int, seed: int) -> None:
        field, (bridge,), pairs = await cut(Bridge(), nodes, seed)
        assert reached(field, pairs, bridge) == set(field.names)
        sides = {frozenset(reached(field, pairs, name) - {bridge}) for name in field.names if name != bridge}
        assert len(sides) == 2
        assert not frozenset.intersection(*sides)

    async def test_isolated_node_reaches_no_other(self, nodes: int, seed: int) -> None:
        field, (victim,), pairs = await cut(Isolate(), nodes, seed)
        assert reached(field, pairs, victim) == {victim}
        assert (await cut(IsolateLeader(), nodes, seed))[1] == ["n2"]
        pairs = set(Isolate().cut(field, field.names[:2])[0])
        assert [reached(field, pairs, name) for name in field.names[:2]] == [{"n1"}, {"n2"}]

    async def test_one_way_leaves_the_other_way_open(self, nodes: int, seed: int) -> None:
        _, (victim,), pairs = await cut(OneWay(), nodes, seed)
        assert len(pairs) == nodes - 1
        assert not any((target, source) in pairs for source, target in pairs)
        assert all(victim in pair for pair in pairs)

    async def test_one_way_cuts_inbound_links_of_a_paused_node(self, nodes: int, seed: int) -> None:
        field = Field(nodes, seed)
        field.cluster.state = lambda name: "paused" if name == "n1" else "running"
        pairs, _ = OneWay().cut(field, ["n1"])
        assert set(pairs) == {(other, "n1") for other in field.names[1:]}


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("nodes", [4, 5, 6, 7])
async def test_ring_gives_each_node_a_different_majority(nodes: int, seed: int) -> None:
    field, _, pairs = await cut(Ring(), nodes, seed)
    views = {frozenset(reached(field, pairs, name)) for name in field.names}
    assert len(views) == nodes
    assert all(nodes // 2 < len(view) < nodes for view in views)


def test_every_fault_has_a_unique_name_and_title() -> None:
    assert all(name == fault.name and fault.title for name, fault in FAULTS.items())
    assert len({fault.title for fault in FAULTS.values()}) == len(FAULTS) >= 14


def signs(**changed: Any) -> _Signs:
    usual: dict[str, Any] = {
        "term": 3,
        "leader": "n1",
        "pids": {"n1": 10, "n2": 11},
        "resets": 5,
        "held_bytes": 100,
        "unserved": 7,
    }
    return _Signs(**{**usual, **changed})


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"term": 4}, "election: term 3 to 4"),
        ({"leader": "n2"}, "n2 leads instead of n1"),
        ({"pids": {"n1": 10, "n2": 12}}, "another process: n2"),
        ({"resets": 8}, "3 connections reset"),
        ({"held_bytes": 1_300}, "1,200 bytes held up"),
        ({"unserved": 9}, "2 operations refused or unanswered"),
    ],
)
def test_each_sign_is_an_effect(changed: dict, said: str) -> None:
    assert _seen(signs(), signs(**changed)) == [said]


def test_unchanged_signs_report_no_effect() -> None:
    assert _seen(signs(), signs()) == []
    assert _seen(signs(), signs(leader=None)) == []


async def test_metrics_request_to_a_busy_node_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a fault that is detected through metrics would seem to have had no effect."""
    answers = [None, None, 0.0, 7.0]
    monkeypatch.setattr("kvcluster.probe.metric", lambda node, sample: answers.pop(0))
    there = SimpleNamespace(topology=SimpleNamespace(node=lambda name: name))
    field = RealField(there, random.Random(1))  # type: ignore[arg-type]
    assert [await field.metric("n1", "x"), await field.metric("n1", "x")] == [0.0, 7.0]


def test_missing_capability_gives_its_reason() -> None:
    there = [Capability(Need.PROCESSES, True, ""), Capability(Need.LINKS, False, "a cluster of one has no links")]
    assert capabilities.missing(there, frozenset({Need.PROCESSES})) == ""
    assert capabilities.missing(there, frozenset({Need.PROCESSES, Need.LINKS})) == "a cluster of one has no links"


def test_external_cluster_allows_no_faults() -> None:
    """Not even `transfer`, which needs only HTTP: a fault's effect is detected by inspecting the processes."""
    there = capabilities.probe(None)
    assert [name for name, fault in FAULTS.items() if not capabilities.missing(there, fault.needs)] == []


class Topology:
    """A stub with the parts of a cluster that choosing victims uses."""

    def __init__(self, nodes: int) -> None:
        self.topology = self
        self.names = [f"n{number}" for number in range(1, nodes + 1)]


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 5, 7])
def test_two_faults_at_once_hit_no_more_than_a_minority(nodes: int, seed: int) -> None:
    field: Any = RealField(Topology(nodes), random.Random(seed))  # type: ignore[arg-type]
    first = field.minority()
    field.hit.update(first)
    second = field.minority()
    few = max(1, (nodes - 1) // 2)
    assert first
    assert second
    assert len({*first, *second}) <= few
    assert len({*first, field.any()}) <= few


def test_only_a_node_fault_and_a_network_fault_overlap() -> None:
    assert [cannot_overlap(name) for name in ("kill", "kill+delay", "pause-leader+halves")] == ["", "", ""]
    for name in ("delay+kill", "kill+pause", "delay+stall", "power+delay", "kill+delay+pause", "kill+transfer"):
        assert "two at once are one of kill" in cannot_overlap(name)


def test_overlapping_faults_are_detected_by_their_own_signs() -> None:
    after = signs(term=5, leader="n2", pids={"n1": 10, "n2": 12}, resets=8, held_bytes=150, unserved=9)
    assert _seen(signs(), after, Sign.NODES) == ["another process: n2"]
    assert _seen(signs(), after, Sign.LINKS) == ["3 connections reset", "50 bytes held up"]
    assert len(_seen(signs(), after)) == 6
