"""A simulated cluster whose nodes have workers."""

from contextlib import closing

from kvstore.testing.cluster import silence_logs
from kvstore.testing.workers import SimClusterWithWorkers
from tests.support.store.sim_levels import NODES


def cluster_with_workers(names=NODES, **options):
    """The body of a fixture: yield a cluster that has had time to elect a leader, and then close it."""
    silence_logs()
    with closing(SimClusterWithWorkers(names, seed=1, **options)) as cluster:
        cluster.start_all()
        cluster.run_for(2.0)
        yield cluster
