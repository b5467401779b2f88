"""`Cluster.wait_leader` waits for a leader only if an election can succeed. `kv cluster kill leader` relies on it."""

from unittest.mock import Mock

import pytest

from kvcluster.supervisor import Cluster, NotReady
from kvcluster.topology import Topology


def cluster(directory, running, leaders):
    result = Cluster(Topology.create(directory, 3))
    result.state = result.condition = lambda name: "running" if name in running else "dead"
    result.leader = Mock(side_effect=leaders)
    return result


def test_wait_leader_waits_for_an_election(tmp_path):
    assert cluster(tmp_path, running={"n1", "n2"}, leaders=[None, None, "n2"]).wait_leader(timeout_s=60) == "n2"


@pytest.mark.parametrize(("running", "timeout_s"), [({"n1"}, 60), ({"n1", "n2"}, 0)], ids=["no majority", "deadline"])
def test_wait_leader_fails_without_majority_or_at_deadline(tmp_path, running, timeout_s):
    with pytest.raises(NotReady, match="no node reports a leader"):
        cluster(tmp_path, running, leaders=[None]).wait_leader(timeout_s)
