"""What to do when the ports of a dead node are taken: by another program, or by the original of a copied directory.

`dead` are the names of all nodes of the directory that have no process.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from kvcluster.advice import advise, cluster_command, connect_command
from kvcluster.reservations import reserving_cluster_file
from kvcluster.topology import Topology, free_ports, port_is_free


def taken_ports(topology: Topology, names: Collection[str]) -> list[int]:
    """The ports of the dead processes `names` that are in use."""
    return [port for name in names for port in topology.ports(name) if not port_is_free(port)]


def node_that_runs_elsewhere(topology: Topology, dead: Collection[str]) -> str | None:
    """A dead node whose HTTP and peer ports are both taken, which hardly happens by chance."""
    for node in map(topology.node, dead):
        if not port_is_free(node.http_port) and not port_is_free(node.peer_port):
            return node.name
    return None


def with_free_ports(topology: Topology, taken: Sequence[int]) -> Topology:
    """The topology with a free port in place of each of `taken`."""
    moves = dict(zip(taken, free_ports(len(taken)), strict=True))
    nodes = tuple(node.with_ports(moves) for node in topology.nodes)
    links = tuple(replace(link, port=moves.get(link.port, link.port)) for link in topology.links)
    return replace(topology, nodes=nodes, links=links)


def advise_on_taken_port(error: BaseException, topology: Topology, dead: Collection[str], names: Sequence[str]) -> None:
    """Add the advice that starts the nodes `names`, or all if there are none, although a port is taken."""
    directory = topology.directory
    twin = node_that_runs_elsewhere(topology, dead)
    if twin is None:
        commands = cluster_command(directory, "up", *names, "--new-ports"), connect_command(directory)
        advise(error, "stop the program that has taken the port, or start on a free one", *commands)
        return

    owner = reserving_cluster_file(topology.node(twin).http_port)
    if owner is not None and not owner.parent.samefile(directory):
        text = f"the cluster in {owner.parent} has the same ports, so only one of them can run. To switch"
        advise(error, text, cluster_command(owner.parent, "down"), cluster_command(directory, "up", *names))
    else:
        advise(error, f"{twin} seems to run already, from a copy of this directory or without its pid file: stop it")
