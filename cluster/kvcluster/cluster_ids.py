"""Checks that the nodes of a directory belong to one cluster. Otherwise each part would acknowledge its own writes."""

import json
from collections import defaultdict
from contextlib import suppress

from kvcluster import data_swap
from kvcluster.advice import advise, cluster_command
from kvcluster.topology import Topology
from kvstore.errors import LocalError
from kvstore.model.membership import majority


class MixedClusters(LocalError):
    """The data directories of the nodes belong to different clusters."""

    exit_code = 7


def nodes_by_cluster_id(topology: Topology) -> dict[str, list[str]]:
    """The nodes whose data directories have each cluster id. Those without a readable one are left out."""
    nodes = defaultdict(list)
    for name in topology.names:
        with suppress(OSError, ValueError, KeyError, TypeError):
            identity = json.loads((topology.data_dir(name) / "identity.json").read_bytes())
            nodes[identity["cluster_id"]].append(name)
    return nodes


def require_one_cluster(topology: Topology) -> None:
    """Raise MixedClusters, with the remedies, unless all nodes that have data belong to the same cluster."""
    directory = topology.directory
    if data_swap.is_unfinished(topology):
        error = MixedClusters(f"the restore of {directory} was interrupted")
        raise advise(error, "finish it", cluster_command(directory, "up"))

    groups = list(nodes_by_cluster_id(topology).values())
    if len(groups) <= 1:
        return

    listed = " | ".join(", ".join(group) for group in groups)
    error = MixedClusters(f"the nodes of {directory} belong to different clusters: {listed}")
    restore = cluster_command(directory, "restore", "BACKUP", "--replace-data")
    advise(error, f"to make them one cluster, restore a backup into all of them: {restore}")

    largest = max(groups, key=len)
    if len(largest) >= majority(len(topology.names)):
        strays = [name for group in groups if group is not largest for name in group]
        advise(
            error,
            f"or, to keep the cluster of {', '.join(largest)}: {cluster_command(directory, 'down', *strays)}; move "
            f"{', '.join(f'{name}/data' for name in strays)} away; then: {cluster_command(directory, 'up')}",
        )
    raise error
