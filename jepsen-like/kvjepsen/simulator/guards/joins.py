"""Nodes that must not count as voters: they have lost their disk, cannot keep up, or belong to another cluster."""

from typing import Final

from kvjepsen.simulator.guards.members import LEVEL_ONE, add, remove, transfer
from kvjepsen.simulator.guards.scene import HUNG_DISK, KEY, TIMEOUT_S, Scene, write
from kvstore.config import Address
from kvstore.errors import MembershipRefused
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.testing.cluster import PORT, SimCluster

_FOREIGN_HOSTS: Final = ("n6", "n7")


def _start_empty(scene: Scene, name: str, *, as_founder: bool = False) -> None:
    """Start `name` on an empty disk, with the flags of a node that joins, or with those of a founder."""
    cluster = scene.cluster
    cluster.wipe(name)
    for flag in ("join", "peers"):
        cluster.flags[name].pop(flag, None)
    if as_founder:
        peers = {founder: Address(founder, PORT) for founder in cluster.first_names if founder != name}
        cluster.flags[name].update(join="", peers=peers)
    cluster.start(name)


def wiped_voter(scene: Scene) -> None:
    """A voter that returns with an empty disk is not that voter, until it is removed and added."""
    scene.require(len(scene.voters) >= 3)
    cluster = scene.cluster
    wiped = scene.followers[0]
    # In any other cluster, the flags of a founder may found a second one (docs/concepts/levels.md).
    has_founders = scene.voters == cluster.first_names and not cluster.wiped and not cluster.invariants.restored_index
    _start_empty(scene, wiped, as_founder=has_founders and scene.rng.random() < 0.5)
    scene.wait_until(lambda: cluster.node(wiped), poll_s=0.001)

    why = f"{wiped} has lost its disk"
    scene.cut_off([wiped])
    scene.demand_refusal(f"{why}, and has not reached its peers", LEVEL_ONE, [wiped])

    cluster.network.heal_all()
    cluster.run_for(TIMEOUT_S)
    scene.demand_refusal(why, LEVEL_ONE, [wiped])
    scene.demand_refusal(why, {"a put at level all": write(commands.put(KEY, b""), Level.ALL)}, [scene.leader])
    scene.demand(cluster.monitors[wiped].journal.last_index == 1, f"{why}, and is sent the log of the former member")


def learner_that_falls_behind(scene: Scene) -> None:
    """A learner whose disk hangs is not promoted, and not made the leader."""
    scene.require(len(scene.voters) >= 3)
    cluster = scene.cluster
    learner = scene.followers[0]
    scene.arrange(remove(learner))
    _start_empty(scene, learner)
    scene.arrange(add(learner, str(cluster.peer_address(learner))))

    def has_stored_registration() -> bool:
        monitor = cluster.monitors.get(learner)
        member = scene.members.member(learner)
        is_registered = member is not None and member.identity
        return bool(monitor and is_registered and monitor.journal.durable_index >= scene.members.index)

    # From here on it lacks nothing but the test of its disk, unless it has received that already.
    scene.wait_until(has_stored_registration, poll_s=0.002)
    scene.require(learner not in scene.members.voters)
    scene.require(cluster.monitors[learner].journal.last_index == scene.members.index)
    scene.fail(learner, HUNG_DISK)

    scene.demand_refusal("it is a learner", {"a transfer": transfer(learner)}, [scene.leader], MembershipRefused)
    cluster.run_for(TIMEOUT_S)
    scene.demand(learner not in scene.members.voters, f"{learner} is promoted, although it {HUNG_DISK}")


def foreign_node(scene: Scene) -> None:
    """A member of another cluster is not taken in, even if an operator adds it."""
    cluster = scene.cluster
    foreigner = _FOREIGN_HOSTS[0]
    foreign = SimCluster(_FOREIGN_HOSTS, seed=f"{cluster.seed} foreign")
    foreign.time = cluster.time
    foreign.network = cluster.network
    foreign.loop = cluster.loop
    for name in foreign.names:  # the same kind of connections, so that it is not these that keep the clusters apart
        flags = cluster.flags[scene.leader]
        foreign.flags[name] = {flag: value for flag, value in flags.items() if flag.startswith("tls_")}

    foreign.start_all()
    scene.wait_until(foreign.leader, poll_s=0.1)
    scene.arrange(add(foreigner, f"{foreigner}:{PORT}"))
    cluster.run_for(TIMEOUT_S)

    member = scene.members.member(foreigner)
    is_taken_in = (member is not None and member.identity) or foreign.error is not None
    for name in foreign.names:
        foreign.kill(name)
    scene.demand(not is_taken_in, f"{foreigner} is taken in, although it belongs to another cluster")


GUARDS: Final = (wiped_voter, learner_that_falls_behind, foreign_node)
