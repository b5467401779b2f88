"""A learner becomes a voter only once it can serve (rule M4)."""

import random
from contextlib import closing

from kvstore.raft.context import RaftSettings
from kvstore.testing import SimCluster
from kvstore.testing.cluster import PORT, silence_logs
from tests.support.store.sim_levels import NODES, run_until, write


def test_learner_on_a_slow_link_is_promoted_only_after_it_has_applied_the_log():
    silence_logs()
    with closing(SimCluster(NODES, seed=1, spares=("n4",), settings=RaftSettings(), segment_bytes=1 << 20)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        leader = cluster.node(cluster.leader())
        for number in range(20):  # few entries, but large ones
            write(cluster, leader.name, b"%d" % number, random.Random(number).randbytes(300_000))

        cluster.network.bytes_per_s[leader.name] = 3_000_000
        cluster.start("n4")
        cluster.run(cluster.call(leader.name, lambda node: node.membership.add("n4", f"n4:{PORT}", timeout_s=2.0)))
        run_until(cluster, lambda: "n4" in leader.engine.configuration.voters)

        assert len(cluster.node("n4").machine) == 20
        assert cluster.node("n4").ready() is None
