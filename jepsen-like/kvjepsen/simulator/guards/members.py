"""Changes of members that would lose writes, or the majority.

A change that is wrongly begun may never be committed, and then fails too. So the leader's members must stay as well.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final

from kvjepsen.simulator.guards.scene import (
    CHANGE_TIMEOUT_S,
    HANG_S,
    HUNG_DISK,
    KEY,
    TIMEOUT_S,
    UNREACHABLE,
    Request,
    Scene,
    write,
)
from kvjepsen.simulator.workloads.requests import try_request
from kvstore.errors import KvError, MembershipRefused
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.node.peer_api import RETIRE
from kvstore.testing.cluster import PORT, SimNode
from kvstore.transport.messages import Call, Message

LEVEL_ONE: Final[dict[str, Request]] = {
    "a put at level one": write(commands.put(KEY, b"pending"), Level.ONE),
    "a delete at level one": write(commands.delete(KEY), Level.ONE),
    "a get at level one": partial(SimNode.get, key=KEY, level=Level.ONE, timeout_s=TIMEOUT_S),
}
_ABSENT_HOSTS: Final = ("n6", "n7")


def add(name: str, address: str) -> Request:
    """The request that adds a member."""
    return lambda node: node.membership.add(name, address, CHANGE_TIMEOUT_S)


def remove(name: str, *, force: bool = False) -> Request:
    """The request that removes a member."""
    return lambda node: node.membership.remove(name, CHANGE_TIMEOUT_S, force=force)


def transfer(name: str) -> Request:
    """The request that makes a member the leader."""
    return lambda node: node.membership.transfer(name, CHANGE_TIMEOUT_S)


def _demand_no_change(
    scene: Scene, why: str, requests: Mapping[str, Request], expected: type[KvError] = MembershipRefused
) -> None:
    # Only the leader is asked: a change that is forwarded outlasts its request, and so the arranged failure.
    names = scene.members.names
    scene.demand_refusal(why, requests, [scene.leader], expected)
    scene.demand(scene.members.names == names, f"the members are now {scene.members.names}, although {why}")


def senseless_changes(scene: Scene) -> None:
    """A name or address is not added twice, a stranger is not removed or elected, and the only voter stays."""
    member = scene.rng.choice(scene.members.members)
    stranger = _ABSENT_HOSTS[0]
    requests = {
        "a second member of one name": add(member.name, f"{stranger}:{PORT}"),
        "a second member at one address": add(stranger, member.peer),
        "the removal of a stranger": remove(stranger, force=True),
        "a transfer to a stranger": transfer(stranger),
    }
    if not scene.followers:
        requests["the removal of the only voter"] = remove(scene.leader, force=True)
    _demand_no_change(scene, f"the members are {scene.members.names}", requests)


def removal_of_a_needed_voter(scene: Scene) -> None:
    """Even force removes no voter if the others would have no healthy majority."""
    # With an even number, every removal that a majority can commit also leaves a majority.
    scene.require(len(scene.voters) >= 3 and len(scene.voters) % 2)
    failed = scene.followers[: len(scene.voters) // 2]
    needed = scene.rng.choice([name for name in scene.voters if name not in failed])
    failure = scene.rng.choice((*UNREACHABLE, HUNG_DISK, HUNG_DISK))
    for name in failed:
        scene.fail(name, failure)

    removal = remove(needed, force=scene.rng.random() < 0.5)
    _demand_no_change(scene, f"each of {', '.join(failed)} {failure}", {f"the removal of {needed}": removal})


def transfer_to_a_failed_voter(scene: Scene) -> None:
    """The leadership goes to no voter that could not serve."""
    scene.require(len(scene.voters) >= 3)
    failed = scene.followers[0]
    failure = scene.rng.choice((*UNREACHABLE, HUNG_DISK, HUNG_DISK))
    scene.fail(failed, failure)
    _demand_no_change(scene, f"{failed} {failure}", {f"a transfer to {failed}": transfer(failed)})


def removal_of_an_unreachable_voter(scene: Scene) -> None:
    """Without force, a voter that does not respond stays: it may hold writes at level ONE."""
    scene.require(len(scene.voters) >= 3)
    failed = scene.followers[0]
    failure = scene.rng.choice(UNREACHABLE)
    scene.cut_off([failed])
    scene.cluster.run(try_request(scene.cluster, failed, LEVEL_ONE["a put at level one"]))
    scene.fail(failed, failure)

    scene.cluster.run_for(scene.rng.choice((0.0, TIMEOUT_S)))  # the leader may or may not have noticed
    _demand_no_change(scene, f"{failed} {failure}", {f"the removal of {failed} without force": remove(failed)})


def removal_with_pending_writes(scene: Scene) -> None:
    """Without force, a voter stays while it holds a write at level ONE, even one from the last moment."""
    scene.require(len(scene.voters) >= 3)
    cluster = scene.cluster
    holder = scene.followers[0]
    transport = cluster.processes[scene.leader].transport
    assert transport is not None
    send = transport.send
    puts: list[asyncio.Task[object]] = []

    def put_before_retirement(peer: str, message: Message) -> bool:
        if isinstance(message, Call) and message.method == RETIRE.name and not puts:
            for name in sorted(set(scene.voters) - {holder}):
                cluster.hang_disk(name, HANG_S)  # so that its handoff is not committed
            puts.append(cluster.tasks.start(try_request(cluster, holder, LEVEL_ONE["a put at level one"])))
        return send(peer, message)

    transport.send = put_before_retirement  # type: ignore[method-assign]
    cluster.run(try_request(cluster, scene.leader, remove(holder)))
    scene.require(puts)
    acknowledged = cluster.run(puts[0])
    scene.require(acknowledged)
    scene.demand(holder in scene.members.names, f"{holder} is removed without force, and has a pending write")


def removed_voter(scene: Scene) -> None:
    """A voter serves no level ONE once it is removed, even if it never learns of that, and restarts."""
    scene.require(scene.followers)
    cluster = scene.cluster
    removed = scene.followers[0]
    cluster.tasks.start(try_request(cluster, scene.leader, remove(removed)))
    scene.wait_until(lambda: removed not in scene.members.names, poll_s=0.002)
    scene.cut_off([removed])
    scene.demand_refusal("it is removed", LEVEL_ONE, [removed])

    cluster.power_off(removed)
    cluster.start(removed)
    scene.wait_until(lambda: cluster.node(removed))
    scene.demand_refusal("it was removed before its restart", LEVEL_ONE, [removed])


def two_changes_at_once(scene: Scene) -> None:
    """A change of members is not begun until the last one is committed."""
    scene.require(scene.followers)
    before = scene.members
    for name in scene.voters:
        scene.fail(name, HUNG_DISK)

    additions = {f"the addition of {name}": add(name, f"{name}:{PORT}") for name in _ABSENT_HOSTS}
    scene.demand_refusal("no disk responds", additions, [scene.leader])
    added = set(scene.members.names) - set(before.names)
    scene.require(added)
    scene.demand(len(added) == 1, f"{' and '.join(sorted(added))} are added at once")
