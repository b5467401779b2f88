"""Members are replaced in a cluster that runs both the previous release and this one."""

import shutil
from contextlib import suppress

import pytest

from kvcluster import probe
from kvstore.client import Client
from kvstore.errors import KvError
from kvstore.model.features import FLOOR
from tests.support.cluster.two_releases import old_and_new_cluster
from tests.support.releases import RELEASE_0_21
from tests.support.steady import wait_for


@pytest.mark.long
@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_members_are_replaced_by_nodes_of_the_other_release(tmp_path, direction):
    topology, old, new = old_and_new_cluster(RELEASE_0_21, tmp_path, KV_FEATURE_LEVEL_MAX=str(FLOOR))
    starting_release, other_release = (old, new) if direction == "upgrade" else (new, old)
    n1 = topology.node("n1").http

    def leads(name):
        with suppress(KvError):  # refused until it is a healthy voter
            client.transfer_leader(name)
        return starting_release.leader() == name

    def replace(name, **start):
        client.remove_member(name)
        wait_for(lambda: "was removed" in (probe.readiness_error(topology.node(name), topology.addresses(name)) or ""))
        starting_release.kill(name)
        shutil.rmtree(topology.data_dir(name))
        client.add_member(name, topology.node(name).peer)
        other_release.start(name, **start)
        wait_for(lambda: leads(name))
        client.put(name, "replaced", level="all")

    try:
        starting_release.up()
        with Client([n1], timeout_s=30, discover=False) as client:
            client.put("n1", "founded")
            replace("n2")  # with the settings of a founder
            replace("n3", join=[n1])  # under a leader of the other release
            levels = [member.feature_level_known for member in client.cluster().members]
            assert levels[0] != levels[1] == levels[2]

            # Each release opens the directories of the other, and needs its vote.
            starting_release.restart("n2")
            starting_release.kill("n1")
            other_release.restart("n3")

        for endpoint in topology.endpoints[1:]:
            with Client([endpoint], timeout_s=30, discover=False) as client:
                assert [client.get(name).value for name in topology.names] == [b"founded", b"replaced", b"replaced"]
    finally:
        starting_release.down()
