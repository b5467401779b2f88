"""Simulated clusters with the default timeouts, and the single events that a majority must hide from its clients."""

from kvstore import limits
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE
from kvstore.raft.context import RaftSettings
from kvstore.testing.cluster import SimCluster, silence_logs

BLIP_S = 0.8


def new_cluster(voters=3, round_trip_s=0.002, kind=SimCluster, **settings):
    """Nodes whose syncs take 5 ms, not started yet."""
    silence_logs()
    names = [f"n{number + 1}" for number in range(voters)]
    cluster = kind(names, seed=1, settings=RaftSettings(**settings), segment_bytes=1 << 20)
    cluster.network.delay_s = (round_trip_s / 2, round_trip_s / 2)
    cluster.sync_s = dict.fromkeys(names, 0.005)
    return cluster


def enable_auth(cluster):
    """From now on, puts and deletes at the running nodes carry the auth revision, as those of every protocol do."""
    enable = commands.auth(AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), b"hash")
    revision = cluster.run(
        cluster.call(cluster.leader(), lambda node: node.write(enable, timeout_s=5.0))
    ).result.revision
    cluster.run_for(0.5)

    for process in cluster.processes.values():

        def submit(pending, ops, *arguments, submit=process.node.submit):
            submit(pending, [commands.checked(op, revision) for op in ops], *arguments)

        process.node.submit = submit


def _stall(cluster, name, _others):
    cluster.pause(name)
    cluster.loop.call_later(BLIP_S, cluster.resume, name)


def _cut_off(cluster, name, others):
    cluster.partition([name], others)


def _cut_off_briefly(cluster, name, others):
    _cut_off(cluster, name, others)
    cluster.loop.call_later(BLIP_S, cluster.network.heal_all)


def _transfer(cluster, name, others):
    cluster.call(name, lambda node: node.transfer_leader(others[-1], timeout_s=5.0))


# Each event is a function of the cluster, the node to which it happens, and the other nodes.
LASTING_EVENTS = {
    "is killed": lambda cluster, name, _: cluster.kill(name),
    "loses power": lambda cluster, name, _: cluster.power_off(name),
    "freezes": lambda cluster, name, _: cluster.pause(name),
    "is cut off": _cut_off,
    "is stopped": lambda cluster, name, _: cluster.stop(name),
    "has a hung disk": lambda cluster, name, _: cluster.hang_disk(name, seconds=60),
}
BRIEF_EVENTS = {
    "stalls": _stall,
    "is cut off briefly": _cut_off_briefly,
    "has a connection reset": lambda cluster, name, others: cluster.network.reset(name, others[0]),
    "asks for a transfer": _transfer,
}
EVENTS = LASTING_EVENTS | BRIEF_EVENTS
