"""A run fails if a node only logs an exception, or if its snapshots or backups are not what it reports."""

from contextlib import closing, nullcontext
from unittest import mock

import pytest
import structlog

from kvjepsen.simulator.checks.logged_errors import failing_on_logged_exceptions
from kvjepsen.simulator.planning.plan import BACKUPS, PUT, Operation, Schedule
from kvjepsen.simulator.running.run import run
from kvstore.node.backups.backup_directory import BackupDirectory
from kvstore.node.snapshots.compaction import Compaction
from kvstore.storage.snapshots import SnapshotWriter
from kvstore.testing import NodeFailed
from tests.support.store.sim_levels import three_nodes

WRITES = (Operation(0.5, PUT, "k0", "n1", "quorum", condition=None, size=3_000, timeout_s=1.0),) * 10
PLAN = Schedule(seed=1, tight=False, nodes=("n1",), spares=(), faults=(), clients=(WRITES,))


def test_snapshots_and_backups_of_a_correct_node_pass():
    result = run(PLAN._replace(storage=(BACKUPS,)))
    assert result.problem is None
    assert result.counts["snapshots"] > result.counts["backups"] > 0


def test_exception_that_a_node_survives_fails_the_run():
    with mock.patch.object(SnapshotWriter, "add", side_effect=KeyError):
        assert run(PLAN).problem == "NodeFailed: an exception was logged: snapshot_failed: KeyError()"


@pytest.mark.parametrize("host", ["n1", "n2"])
def test_only_the_node_with_a_failing_disk_may_log_a_disk_error(host):
    async def log_error(_node):
        structlog.get_logger().error("stopped", exc_info=OSError())

    with closing(three_nodes()) as cluster, failing_on_logged_exceptions(cluster):
        cluster.expected_failures.add("n1")
        with nullcontext() if host == "n1" else pytest.raises(NodeFailed):
            cluster.run(cluster.call(host, log_error))


def test_snapshot_that_cannot_be_loaded_fails_the_run():
    with mock.patch.object(SnapshotWriter, "add"), mock.patch.object(Compaction, "_read_back", return_value=True):
        assert run(PLAN).problem.startswith("Violation: a snapshot does not load")


def test_backup_that_is_not_durable_fails_the_run():
    def rename_without_sync(self, backup, _file):
        path = self.path(backup)
        self._disk.rename(f"{path}.partial", path)

    with mock.patch.object(BackupDirectory, "commit", rename_without_sync):
        assert run(PLAN._replace(storage=(BACKUPS,))).problem.startswith("Violation: a snapshot does not load")
