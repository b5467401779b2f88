"""The states in which a user may find a local cluster of three nodes, and how to bring one into each."""

import shutil
import socket
from collections.abc import Callable
from typing import NamedTuple

from kvcluster import faults, probe
from kvcluster.topology import HOST, port_is_free
from tests.support.steady import wait_for

LEVELS = ("one", "quorum", "all")


class State(NamedTuple):
    """`steps` lead there from a healthy cluster. Each gets a `Scene`. `levels` are still served.

    `hides_a_fault`: only running members can tell that something more is wrong, so the advised `up` has advice too.
    """

    levels: tuple[str, ...]
    steps: tuple[Callable, ...] = ()
    needs_proxies: bool = False
    unstarted: tuple[str, ...] = ()
    hides_a_fault: bool = False


class Scene(NamedTuple):
    cluster: object
    shell: object
    cleanup: object  # an ExitStack


def each(action, *names):
    return lambda scene: [getattr(scene.cluster, action)(name) for name in names]


def cut(groups):
    return lambda scene: faults.partition(scene.cluster.topology, groups)


def command(line):
    return lambda scene: wait_for(lambda: scene.shell.run(line).code == 0)


def wipe(name):
    def step(scene):
        scene.cluster.kill(name)
        shutil.rmtree(scene.cluster.topology.data_dir(name))

    return step


def take_port(name):
    def step(scene):
        port = scene.cluster.topology.node(name).http_port
        wait_for(lambda: port_is_free(port))
        scene.cleanup.enter_context(socket.create_server((HOST, port)))  # it never responds

    return step


def until_unready(name):
    def step(scene):
        topology = scene.cluster.topology
        node = topology.node(name)
        wait_for(lambda: probe.cluster_view(node) and probe.readiness_error(node, topology.addresses(name)))

    return step


ALL = LEVELS
QUORUM = LEVELS[:2]
ONE = LEVELS[:1]
NONE = ()

_REMOVE = (command("kv member remove n3"), until_unready("n3"))
_DOWN = command("kv cluster down")
_ADD = command("kv cluster add n4")

STATES = {
    "healthy": State(ALL),
    "one killed": State(QUORUM, (each("kill", "n3"),)),
    "two killed": State(ONE, (each("kill", "n2", "n3"),)),
    "all killed": State(NONE, (each("kill", "n1", "n2", "n3"),)),
    "one paused": State(QUORUM, (each("pause", "n3"),)),
    "two paused": State(ONE, (each("pause", "n2", "n3"),)),
    "all paused": State(NONE, (each("pause", "n1", "n2", "n3"),)),
    "one stopped": State(QUORUM, (each("stop", "n3"),)),
    "two stopped": State(ONE, (each("stop", "n1", "n3"),)),
    "all stopped": State(NONE, (_DOWN,)),
    "one cut off": State(QUORUM, (cut("n1|n2,n3"),), needs_proxies=True),
    "all cut off": State(ONE, (cut("n1|n2|n3"),), needs_proxies=True),
    "cut off, paused, killed": State(ONE, (cut("n1|n2,n3"), each("pause", "n2"), each("kill", "n3")), True),
    "removed": State(ALL, _REMOVE),
    "removed, one killed": State(ONE, (*_REMOVE, each("kill", "n2"))),
    "removed, all stopped": State(NONE, (*_REMOVE, _DOWN), hides_a_fault=True),
    "added": State(ALL, (_ADD,)),
    "added, two killed": State(ONE, (_ADD, each("kill", "n3", "n4"))),
    "wiped": State(QUORUM, (wipe("n3"),)),
    "wiped, running": State(QUORUM, (wipe("n3"), each("start", "n3"), until_unready("n3"))),
    "wiped, one killed": State(ONE, (wipe("n3"), each("kill", "n2"))),
    "wiped, all stopped": State(NONE, (_DOWN, wipe("n3")), hides_a_fault=True),
    "port taken": State(QUORUM, (each("stop", "n3"), take_port("n3"))),
    "port taken, all stopped": State(NONE, (_DOWN, take_port("n3"))),
    "founder not started": State(NONE, (until_unready("n1"), until_unready("n2")), unstarted=("n3",)),
}
