"""Pointers for a command for services, such as `kv stop`, that was given a node of the local cluster."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvcli.options import settings
from kvcluster.advice import advise, cluster_command
from kvstore.errors import KvError, LocalError


def node_pointer(name: str, subcommand: str | None = None) -> str | None:
    """If `name` is a local node, a line with that `subcommand` of `kv cluster`, or else with the path of its log."""
    from kvcli.help.connection_help import cluster_in_reach

    cluster = cluster_in_reach(settings().endpoints)
    if cluster is None or name not in cluster.topology.names:
        return None
    if subcommand is None:
        return f"{name} is a node of the local cluster; its log is {cluster.topology.log_path(name)}"
    return f"{name} is a node of the local cluster; use {cluster_command(cluster.topology.directory, subcommand, name)}"


@contextmanager
def pointing_to_nodes(names: Sequence[str], subcommand: str | None = None) -> Iterator[None]:
    """Add the `node_pointer` of each name to an error. A service may have the name of a node, so it is tried first."""
    try:
        yield
    except (KvError, LocalError) as error:
        for name in names:
            if pointer := node_pointer(name, subcommand):
                advise(error, pointer)
        raise
