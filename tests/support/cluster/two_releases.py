"""A local cluster whose nodes can be started with an earlier release or with this one."""

import os
from pathlib import Path

from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from tests.support.releases import unpack_source
from tests.support.steady import STEADY


def new_topology(tmp_path: Path, size: int = 3, **features: bool) -> Topology:
    """A cluster directory whose nodes have never run."""
    topology = Topology.create(tmp_path / "cluster", size, **features)
    topology.directory.mkdir()
    topology.save()
    return topology


def old_and_new_cluster(release: str, tmp_path: Path, **new_settings: str) -> tuple[Topology, Cluster, Cluster]:
    """A topology, and supervisors that start its nodes with the commit `release` and with this version."""
    source = unpack_source(release, tmp_path / "old")
    old_path = os.pathsep.join(str(source / folder) for folder in ("", "cli", "cluster", "jepsen-like"))
    topology = new_topology(tmp_path)
    old = Cluster(topology, env=STEADY | {"PYTHONPATH": old_path})
    return topology, old, Cluster(topology, env=STEADY | new_settings)
