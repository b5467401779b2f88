"""A bug in a background task of a node fails the simulation."""

from contextlib import closing

import pytest

from kvstore.testing import SimCluster
from kvstore.testing.cluster import NodeFailed


@pytest.mark.parametrize(
    "method",
    [
        "kvstore.node.leases.leases.LeaseKeeper._run_as_leader",
        "kvstore.node.leases.lease_timers.LeaseTimers._start_timers_gradually",
        "kvstore.node.snapshots.disk_recovery.DiskRecovery._drop_old_log_segments",
        "kvstore.transport.peers._Dialer._wait_until_closed",
    ],
)
def test_bug_in_a_background_task_fails_the_simulation(method, monkeypatch):
    async def broken(*_):
        raise RuntimeError("planted bug")

    monkeypatch.setattr(method, broken)
    with closing(SimCluster(("n1", "n2", "n3"), seed=1)) as cluster:
        cluster.start_all()
        with pytest.raises(NodeFailed, match="planted bug"):
            cluster.run_for(10.0)
