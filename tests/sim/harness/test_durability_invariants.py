"""An acknowledgement is judged by what a restart would show. Each story passes, and fails with its planted bug."""

import errno
from contextlib import closing, contextmanager
from unittest import mock

import pytest

from kvjepsen.simulator.checks.history import History
from kvjepsen.simulator.invariants.nodes import check_level_all
from kvjepsen.simulator.invariants.raft import observe_processes
from kvstore.node.hinted.hints import HintLog
from kvstore.raft.leader import Leadership
from kvstore.storage.segments import RecoveredJournal
from kvstore.testing import InvariantBroken, NodeFailed, SimCluster
from kvstore.testing.disk import LOST
from tests.support.store.sim_levels import ALL, NODES, ONE, leader_and_followers, run_until, start_write, value, write


@contextmanager
def observed_cluster(names=NODES):
    with closing(SimCluster(names)) as cluster:
        observe_processes(cluster)
        cluster.start_all()
        cluster.run_for(1.5)
        yield cluster


def write_at_all_with_one_slow_disk(role):
    with observed_cluster() as cluster:
        leader, follower, _ = leader_and_followers(cluster)
        cluster.sync_s[leader if role == "leader" else follower] = 0.05

        recorded = History().invoke("put", b"k", b"v", leader, "all", cluster.time.now)
        recorded.revision = write(cluster, leader, b"k", b"v", ALL).revision
        check_level_all(cluster, NODES, recorded)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_write_at_all_waits_until_each_voter_has_synced_its_commit(role):
    behind = Leadership.behind

    def without_the_sync(self, index):
        if role == "leader":
            applied = {self._context.name: self._context.core.applied_index}
        else:
            applied = {peer: progress.applied for peer, progress in self.progress.items()}
        return [name for name in behind(self, index) if applied.get(name, 0) < index]

    write_at_all_with_one_slow_disk(role)
    with mock.patch.object(Leadership, "behind", without_the_sync), pytest.raises(InvariantBroken, match="restart"):
        write_at_all_with_one_slow_disk(role)


def write_twice_at_one():
    with observed_cluster() as cluster:
        _, follower, _ = leader_and_followers(cluster)
        write(cluster, follower, b"first", b"v", ONE)
        cluster.run_for(0.2)  # it is applied, but nothing has made the follower sync its commit index
        write(cluster, follower, b"second", b"v", ONE)  # syncs the hint log

        cluster.partition([follower], [name for name in NODES if name != follower])
        cluster.power_off(follower, LOST)
        cluster.start(follower)
        cluster.run_for(0.1)
        assert value(cluster, follower, b"first", ONE) == b"v"


def test_a_hint_stays_on_disk_until_its_entry_is_durably_committed():
    settle = HintLog.settle

    def release_at_once(self, applied_index, _durable_index):
        settle(self, applied_index, applied_index)

    write_twice_at_one()
    with (
        mock.patch.object(HintLog, "settle", release_at_once),
        pytest.raises(InvariantBroken, match="hint for b'first'"),
    ):
        write_twice_at_one()


def restart_after_a_failed_sync_and_lose_power():
    with observed_cluster(["n1"]) as cluster:
        cluster.expected_failures.add("n1")
        cluster.disks["n1"].failing["sync"] = errno.EIO
        start_write(cluster, "n1", b"k", b"v" * 2_000)
        run_until(cluster, lambda: "n1" not in cluster.processes)
        cluster.expected_failures.clear()

        cluster.start("n1")
        cluster.run_for(1.0)
        assert value(cluster, "n1", b"k") == b"v" * 2_000  # recovered from the page cache

        cluster.power_off("n1", LOST)
        cluster.start("n1")
        cluster.run_for(1.0)
        assert value(cluster, "n1", b"k") == b"v" * 2_000


def test_a_start_makes_durable_what_it_has_found_in_the_page_cache():
    def sync_without_rewriting(self, _segment_bytes):
        self.file.sync()

    restart_after_a_failed_sync_and_lose_power()
    with (
        mock.patch.object(RecoveredJournal, "make_durable", sync_without_rewriting),
        pytest.raises((InvariantBroken, NodeFailed), match=r"journal/\d+\.seg"),
    ):
        restart_after_a_failed_sync_and_lose_power()


def test_a_power_loss_takes_what_a_killed_process_has_not_synced():
    with observed_cluster(["n1"]) as cluster:
        disk = cluster.disks["n1"]
        file = disk.open("old", create=True)
        file.pwrite(b"synced", 0)
        file.sync()
        disk.sync_dir("")
        file.pwrite(b"cached", 0)
        disk.rename("old", "new")

        cluster.kill("n1")
        assert cluster.disks["n1"].read("new") == b"cached"

        cluster.power_off("n1", LOST)
        assert cluster.disks["n1"].read("old") == b"synced"
