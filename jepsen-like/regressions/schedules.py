"""Helpers for directed schedules on kvstore members that the test steps manually.

As in `regressions.stock.stepped_cluster`, `cut` lists the nodes whose messages are dropped, and `held` lists the links
whose messages are delayed.
"""

from collections.abc import Collection

from tests.support.store.lab import Lab, LabNode

Link = tuple[str, str]


def settle(lab: Lab, *, cut: Collection[str] = (), held: Collection[Link] = ()) -> None:
    """Deliver all remaining messages."""
    delivered = True
    while delivered:
        for (source, target), wire in lab.wires.items():
            if (source in cut or target in cut) and (source, target) not in held:
                wire.clear()
        wires = [wire for wire in list(lab.wires) if wire not in held]
        delivered = bool(wires) and lab.deliver(*wires)


def advance(lab: Lab, seconds: float, *, cut: Collection[str] = (), held: Collection[Link] = ()) -> None:
    """Advance the time of all nodes."""
    end = lab.now + seconds
    while lab.now < end:
        lab.now += 0.01
        for node in lab.nodes.values():
            node.run()
        settle(lab, cut=cut, held=held)


def elect(lab: Lab, name: str, *, cut: Collection[str] = (), held: Collection[Link] = ()) -> LabNode:
    """Make `name` the leader: the elected node transfers leadership to it."""
    node = lab.nodes[name]
    for _ in range(50):
        advance(lab, 0.1, cut=cut, held=held)
        for other in lab.leaders():
            if other is not node and other.name not in cut:
                other.member.transfer(name, lambda _error: None)
                other.run()
        settle(lab, cut=cut, held=held)
        if node.member.leads:
            advance(lab, 0.2, cut=cut, held=held)
            if node.member.leads:
                return node
    raise AssertionError(f"{name} was not elected")


def restart(lab: Lab, name: str) -> LabNode:
    """Restart `name` from its disk, discarding the state of its former process."""
    node = LabNode(lab, name, lab.nodes[name].disk)
    lab.nodes[name] = node
    for wire in lab.wires:
        if name in wire:
            lab.wires[wire].clear()
    node.member.start(node)
    node.run()
    return node


def followers(lab: Lab, leader: LabNode) -> list[LabNode]:
    """All nodes except the leader."""
    return [node for node in lab.nodes.values() if node is not leader]
