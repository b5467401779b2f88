"""Prepares the empty data directory of a local node to join the cluster of the other nodes.

`kv serve --join` would fetch the cluster's id and members from a running member, which needs a token if auth is
enabled. A local cluster has both on disk, so its nodes join without credentials, and may start in any order.
"""

import random
import secrets

from kvcluster.cluster_ids import nodes_by_cluster_id
from kvcluster.topology import Topology
from kvstore.node.base import directory
from kvstore.storage.disk import OsDisk, make_durable_directory


def prepare_to_join(topology: Topology, name: str) -> None:
    """Make the node `name`, whose data directory is empty, join the others, unless it can found the cluster with them.

    The id of a new cluster derives from its founders' names. So after a change of members, a node that started as a
    founder would get another id than the others, and never reach them.
    """
    addresses = {other: topology.dial_address(name, other) for other in topology.names}
    founding = directory.Bootstrap(name, addresses, topology.token)
    nodes = nodes_by_cluster_id(topology)
    if not nodes or directory.cluster_id_of(founding, random.SystemRandom()) in nodes:
        return

    cluster_id = max(nodes, key=lambda candidate: len(nodes[candidate]))
    identity = directory.Identity(cluster_id, name, secrets.token_hex(8), incarnation=0)
    initial = directory.first_configuration(founding._replace(joins=cluster_id))

    data_dir = topology.data_dir(name)
    data_dir.mkdir(mode=0o700, exist_ok=True)
    make_durable_directory(OsDisk(), str(data_dir))
    directory.write_identity(OsDisk(), str(data_dir), identity, initial, journal_exists=False)
