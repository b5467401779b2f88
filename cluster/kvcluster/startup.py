"""Starts and restarts nodes for `kv cluster`, and waits only for what can happen.

`Cluster.up` waits for every node until its timeout, as a test needs. These functions skip nodes that are no longer
members, and end at once, with advice, when waiting cannot help.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from kvcluster import probe
from kvcluster.advice import advise, cluster_command, connect_command
from kvcluster.reservations import reserving_cluster_file
from kvcluster.roster import Roster
from kvcluster.supervisor import Cluster, NotReady, PortTaken
from kvcluster.topology import PROXIES_PROCESS, Topology, free_ports, lock_directory, port_is_free

_POLL_S: Final = 0.05


def up(cluster: Cluster, timeout_s: float, names: Sequence[str] = (), *, new_ports: bool = False) -> None:
    """Start or resume the nodes `names`, or all members, and wait until they are ready. Raises NotReady, NodeExited.

    If too few voters run for `names` to become ready, this waits only until they listen. With `new_ports`, ports that
    other programs have taken are replaced.
    """
    roster = Roster.of(cluster)
    _require_members(roster, names)
    targets = list(names or roster.members)

    if new_ports:
        _replace_taken_ports(cluster, targets)
    with advising_on_taken_port(cluster, names):
        cluster.launch(targets)

    roster = wait(cluster, targets, timeout_s, needs_majority=not names)
    _require_members(roster, names)
    if not roster.has_majority:
        cluster.report(f"{roster.describe_majority()}. Until then only --level one works")


def restart(cluster: Cluster, timeout_s: float, names: Sequence[str]) -> None:
    """Restart the nodes `names` one at a time, and wait for each. Raises NotReady, NodeExited.

    Those that are down start first and together, because each may need the others for a majority.
    """
    roster = Roster.of(cluster)
    _require_members(roster, names)
    down = [name for name in names if name in roster.down]
    running = [[name] for name in names if name not in down]

    for group in [down, *running] if down else running:
        for name in group:
            cluster.stop(name)
        with advising_on_taken_port(cluster, group):
            cluster.launch(group)
        roster = wait(cluster, group, timeout_s, needs_majority=False)

    if not roster.has_majority:
        raise roster.advise_repair(NotReady(f"restarted {', '.join(names)}, but there is {roster.describe_majority()}"))


def wait(cluster: Cluster, names: Sequence[str], timeout_s: float, *, needs_majority: bool = True) -> Roster:
    """Wait until those of `names` that are members are ready, and return the last roster. Raises NotReady, NodeExited.

    Without `needs_majority`, it is enough that they listen, if too few voters run for them to become ready.
    """
    deadline = time.monotonic() + timeout_s
    waiting = list(names)
    while True:
        roster = Roster.of(cluster)
        members = [name for name in names if name in roster.members]
        cluster.check_alive(members)

        for name in list(waiting):
            if name not in members:
                waiting.remove(name)
            elif name not in roster.not_ready and name not in roster.down:
                waiting.remove(name)
                cluster.report(f"{name} is ready at {cluster.topology.node(name).http}")
        if not waiting:
            return roster

        reasons = {name: roster.not_ready.get(name, "is paused") for name in waiting}
        if not any(reason.startswith(probe.NO_RESPONSE) for reason in reasons.values()):
            if refused := [name for name in waiting if name in roster.refused]:
                lost = "has lost its" if len(refused) == 1 else "have lost their"
                raise roster.advise_repair(NotReady(f"{', '.join(refused)} {lost} data"))
            if not needs_majority and not roster.has_majority:
                return roster
            if cut_off := [name for name in waiting if roster.is_cut_off(name)]:
                raise roster.advise_repair(NotReady(f"{', '.join(cut_off)} cannot become ready in this partition"))

        if time.monotonic() >= deadline:
            raise roster.advise_repair(cluster.timeout_error(reasons, timeout_s))
        time.sleep(_POLL_S)


def _require_members(roster: Roster, names: Sequence[str]) -> None:
    if removed := [name for name in names if name in roster.removed]:
        raise roster.advise_start(NotReady(f"not a member of the cluster: {', '.join(removed)}"), removed)


# -- taken ports


@contextmanager
def advising_on_taken_port(cluster: Cluster, names: Sequence[str]) -> Iterator[None]:
    """Add the remedy to PortTaken. `names` are the nodes that it starts; none stands for all."""
    try:
        yield
    except PortTaken as error:
        _advise_on_taken_port(cluster, error, names)
        raise


def _advise_on_taken_port(cluster: Cluster, error: PortTaken, names: Sequence[str]) -> None:
    topology = cluster.topology
    twin = _node_that_runs_elsewhere(cluster)
    if twin is None:
        up_command = cluster_command(topology.directory, "up", *names, "--new-ports")
        advise(error, "stop that program, or move to free ports", up_command, connect_command(topology.directory))
        return

    owner = reserving_cluster_file(topology.node(twin).http_port)
    if owner is not None and not owner.parent.samefile(topology.directory):
        text = f"the cluster in {owner.parent} has the same ports, so only one of them can run. To stop that one"
        advise(error, text, cluster_command(owner.parent, "down"))
    else:
        advise(error, f"{twin} seems to run already, from a copy of this directory or without its pid file: stop it")


def _node_that_runs_elsewhere(cluster: Cluster) -> str | None:
    """A dead node whose HTTP and peer ports are both taken, which hardly happens by chance."""
    for node in cluster.topology.nodes:
        if cluster.state(node.name) == "dead" and not port_is_free(node.http_port) and not port_is_free(node.peer_port):
            return node.name
    return None


def _replace_taken_ports(cluster: Cluster, names: Sequence[str]) -> None:
    """Give the dead nodes among `names`, and dead link proxies, free ports in place of taken ones."""
    if _node_that_runs_elsewhere(cluster) is not None:
        return  # on other ports, a copy would contact the original's members and get them fenced as duplicates

    with lock_directory(cluster.topology.directory):
        topology = Topology.load(cluster.topology.directory)
        dead = [name for name in (*names, PROXIES_PROCESS) if cluster.state(name) == "dead"]
        taken = [port for name in dead for port in topology.ports(name) if not port_is_free(port)]
        if not taken:
            return

        moves = dict(zip(taken, free_ports(len(taken)), strict=True))
        nodes = tuple(node.with_ports(moves) for node in topology.nodes)
        links = tuple(replace(link, port=moves.get(link.port, link.port)) for link in topology.links)
        cluster.topology = replace(topology, nodes=nodes, links=links)
        cluster.topology.save()

    for old, new in moves.items():
        cluster.report(f"port {new} replaces {old}")
    # The proxies and the nodes behind them read the addresses of their peers only when they start.
    if topology.links and links != topology.links:
        cluster.down()
    elif topology.links and any(node.peer_port in moves for node in topology.nodes):
        cluster.stop(PROXIES_PROCESS)
