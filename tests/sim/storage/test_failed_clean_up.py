"""A node exits after a disk error, even if its clean-up fails too."""

import errno
from contextlib import closing
from unittest import mock

import pytest

from kvstore.storage.snapshots import IncomingSnapshot
from kvstore.testing import NodeFailed
from tests.support.store.changing_cluster import ChangingCluster


@pytest.mark.parametrize("clean_up_has_bug", [False, True])
def test_disk_error_while_receiving_a_snapshot_stops_the_node(monkeypatch, clean_up_has_bug):
    with closing(ChangingCluster(founders=1)) as cluster:
        cluster.found()
        cluster.compact_logs()

        def fail_disk(*_):
            cluster.disks["n2"].failing["remove"] = errno.EROFS
            raise OSError(errno.EIO, "the first error")

        monkeypatch.setattr(IncomingSnapshot, "write", fail_disk)
        if clean_up_has_bug:
            monkeypatch.setattr(IncomingSnapshot, "abort", mock.Mock(side_effect=RuntimeError))
        cluster.join("n2")
        with pytest.raises(NodeFailed, match="the first error"):
            cluster.run_for(3.0)
