"""Key rotations on simulated clusters."""

from contextlib import closing

import pytest

from kvjepsen.simulator.planning.plan import ENCRYPTION, ROTATION
from kvjepsen.simulator.running.run import run
from kvstore import limits
from kvstore.testing import SimCluster
from kvstore.testing.cluster import DATA_DIR, silence_logs
from tests.support.harness.plans import fault, plan, put
from tests.support.store.sim_levels import NODES, heal, isolate, others, run_until, value, write
from tests.support.store.vaults import ring, vault


@pytest.mark.long
def test_all_checks_pass_while_encryption_keys_rotate():
    restarts = [fault(2.0 + number, 2.5 + number, "power", name) for number, name in enumerate(NODES)]
    writes = [put(0.3, name, level) for name in NODES for level in ("one", "quorum")] * 4
    rotations = plan(*restarts, writes, storage=(ENCRYPTION, ROTATION), knobs={"ENCRYPTION_SETTLE_S": 0})
    results = [run(rotations._replace(seed=seed)) for seed in range(2)]
    assert [result.problem for result in results] == [None, None]
    assert sum(result.counts["rotations"] for result in results) > 2


def test_rotation_waits_for_a_snapshot_that_is_being_received(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_CHUNK_BYTES", 20)
    silence_logs()
    with closing(SimCluster(NODES, seed=1)) as cluster:
        cluster.vaults = {name: vault(1) for name in NODES}
        cluster.start_all()
        cluster.run_for(2.0)

        name = others(cluster.leader())[0]
        cluster.stop(name)
        cluster.run_for(1.0)
        for number in range(8):
            write(cluster, cluster.leader(), b"%d" % number, b"v" * 2_000)
        cluster.run_for(1.5)

        cluster.start(name)
        run_until(
            cluster, lambda: any("received" in each for each in cluster.disks[name].list(f"{DATA_DIR}/snapshots"))
        )
        isolate(cluster, name)

        rotation = cluster.node(name).renewal
        cluster.vaults[name].replace(ring(2, 1))
        rotation.on_key_rotated()
        cluster.run_for(8.0)
        assert rotation.in_use()[1] == 1

        heal(cluster, seconds=8.0)
        assert rotation.done

        cluster.vaults[name].replace(ring(2))
        cluster.kill(name)
        cluster.start(name)
        cluster.run_for(1.0)
        assert value(cluster, name, b"7") == b"v" * 2_000
