"""Every consistency level works at every node of a cluster that has members of 0.13.0."""

import os
from itertools import product

import pytest

from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from kvstore.client import Client
from tests.support.releases import RELEASE_0_13, unpack_source
from tests.support.steady import STEADY

LEVELS = [("one", "all"), ("quorum", "all"), ("quorum", "quorum"), ("all", "one")]
"""The levels of a write, and of a read that must show it on any node."""


@pytest.mark.long
@pytest.mark.parametrize("upgraded", [["n1"], ["n1", "n2"]], ids=["one new", "two new"])
def test_reads_show_the_writes_of_members_of_another_version(tmp_path, upgraded):
    source = unpack_source(RELEASE_0_13, tmp_path / "old")
    old_path = os.pathsep.join(str(source / folder) for folder in ("", "cli", "cluster", "jepsen-like"))
    topology = Topology.create(tmp_path / "cluster", 3)
    topology.directory.mkdir()
    topology.save()
    old, new = Cluster(topology, env={**STEADY, "PYTHONPATH": old_path}), Cluster(topology, env=STEADY)
    clients = [Client([endpoint], timeout_s=30) for endpoint in topology.endpoints]
    try:
        for name in upgraded:
            new.start(name)
        old.up()
        for leader in ("n1", "n3"):
            clients[0].transfer_leader(leader)
            for number, (writer, reader, (write_level, read_level)) in enumerate(product(clients, clients, LEVELS)):
                writer.put(f"{leader}/{number}", "v", level=write_level)
                assert reader.get_text(f"{leader}/{number}", level=read_level) == "v"
    finally:
        for client in clients:
            client.close()
        new.down()
