"""A simulated cluster with all protocols, in which one node gets a fault of `kv chaos odds --combinations`."""

import hashlib

import pytest

from kvjepsen.odds.combinations import faults, plan
from kvjepsen.odds.plan import node_names
from kvstore.auth import passwords
from kvstore.raft.context import RaftSettings
from kvstore.testing.cluster import SimCluster, silence_logs
from tests.support.servers.simulated_protocols import MovingClient, Protocols
from tests.support.store.sim_levels import run_until, write

SPARE = "spare"


def use_fast_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace scrypt, which would take most of a test's time."""
    monkeypatch.setattr(passwords, "_hash", lambda data, salt, *_: hashlib.sha256(salt + data).digest())


class Site:
    """`names` has the voters, with the first leader first."""

    def __init__(self, size, cluster_class=SimCluster):
        silence_logs()
        names = node_names(size)
        cluster = cluster_class(
            names, seed=1, settings=RaftSettings(), segment_bytes=faults.SEGMENT_BYTES, spares=[SPARE]
        )
        self.cluster = cluster
        self.run = cluster.run
        self.protocols = Protocols(cluster)
        cluster.redis = self.protocols

        cluster.start_all()
        # `ready()` returns the reason why a node is not ready, or None.
        run_until(cluster, lambda: all(cluster.node(name) and not cluster.node(name).ready() for name in names))
        self.names = sorted(names, key=lambda name: name != cluster.leader())

        for _ in range(2):  # so that there is history to compact
            write(cluster, self.names[0], b"k", b"v")
        cluster.run_for(0.2)

    def close(self):
        self.cluster.close()

    @property
    def leader(self):
        return self.cluster.node(self.cluster.leader())

    def client(self, name):
        return MovingClient(self.protocols).at(name)

    def inject(self, kind, name):
        faults.inject(self.cluster, kind, [name], disk_fault_s=1_000.0)
        if kind == plan.FULL:
            self.run(faults.use_up_segments(self.cluster, self.names[0]))
        elif kind == plan.BEHIND:
            self.cluster.run_for(1.0)  # the delay grows from zero, so at first there is no fault to detect
