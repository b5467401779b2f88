"""Fact 10: a node that restarts between renaming a dump and compacting the log clears its whole log.

PySyncObj: `SyncObj.__loadDumpFile` clears the journal unless it begins exactly where the dump ends.

kvstore: `kvstore.node.base.directory` keeps the entries after the snapshot if the log holds the snapshot's last
entry.
"""

from pathlib import Path

import pytest

from kvstore.testing.disk import KEPT, LOST, Fate, SimDisk
from regressions import directories
from regressions.published import run_on_published_library


@pytest.mark.long
def test_published_library_loses_entries_acknowledged_after_the_snapshot(tmp_path: Path) -> None:
    found = run_on_published_library("cleared_log", tmp_path)
    assert found["acknowledged"] == 10
    assert found["last_index_in_the_journal"] == found["last_index_when_killed"]
    assert found["last_index_after_the_first_tick"] < found["last_index_in_the_journal"]
    assert found["lost"] == 5


@pytest.mark.parametrize("fate", [LOST, KEPT])
def test_kvstore_keeps_every_acknowledged_entry(fate: Fate) -> None:
    disk = SimDisk()
    node = directories.open_node(disk)
    directories.write(node, last=10)
    directories.apply(node, last=7)
    directories.snapshot(node)

    restarted = directories.open_node(disk.after_crash(fate))
    assert restarted.machine.applied_index == 7
    assert restarted.journal.last_index == 10

    directories.apply(restarted, last=10)
    assert [restarted.machine.get(b"k%d" % index) is not None for index in range(2, 11)] == [True] * 9
