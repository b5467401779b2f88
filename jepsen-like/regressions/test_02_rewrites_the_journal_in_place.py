"""Fact 2: compaction rewrites the journal in place, so a kill during it loses acknowledged entries.

PySyncObj: `journal.FileJournal.deleteEntriesTo` clears the file, then appends the retained entries one by one.

kvstore: `Journal.compact` deletes whole segments that the snapshot covers, and never rewrites an entry.
"""

from pathlib import Path

import pytest

from kvstore.storage.journal import Journal
from kvstore.testing.disk import KEPT, LOST, PowerLoss, SimDisk
from regressions.published import run_on_published_library

SEGMENT_BYTES = 16 << 10
ENTRY_COUNT = 200
SNAPSHOT_INDEX = 150


@pytest.mark.long
def test_the_published_library_loses_acknowledged_entries(tmp_path: Path) -> None:
    runs = run_on_published_library("killed_while_compacting", tmp_path)["runs"]
    assert not runs[-1]["killed"]
    assert runs[-1]["lost"] == 0
    # Losing all five, at the start of the rewrite, is also fact 10. Only this fact explains a loss of one to four.
    assert {run["lost"] for run in runs if run["killed"]} >= {1, 2, 3, 4}
    assert {run["acknowledged"] for run in runs} == {10}


def compact_with_crash(disk: SimDisk, crash_after: int | None) -> bool:
    """Fill a journal and compact it, losing power after `crash_after` operations.

    Return whether the power loss happened.
    """
    journal = Journal.open(disk, "/journal", segment_bytes=SEGMENT_BYTES)
    for index in range(2, ENTRY_COUNT + 1):
        journal.append(b"\0%d" % index + bytes(500), index, term=1)
        journal.set_commit(index)
        journal.sync()

    if crash_after is not None:
        disk.crash_at = disk.operations + crash_after
    try:
        journal.compact(SNAPSHOT_INDEX, keep_bytes=0)
        for _ in range(50):
            journal.sync()
    except PowerLoss:
        return True
    return False


def test_kvstore_loses_nothing_in_a_crash_at_any_point() -> None:
    whole = SimDisk()
    assert not compact_with_crash(whole, crash_after=None)
    assert Journal.open(whole, "/journal", segment_bytes=SEGMENT_BYTES).entries[0].index > 1, "nothing was cut"

    crashes = 0
    for crash_after in range(1, 1_000):
        disk = SimDisk()
        if not compact_with_crash(disk, crash_after):
            break
        crashes += 1
        for fate in (LOST, KEPT):
            journal = Journal.open(disk.after_crash(fate), "/journal", segment_bytes=SEGMENT_BYTES)
            assert journal.entries[0].index <= SNAPSHOT_INDEX
            assert journal.last_index == ENTRY_COUNT
            assert all(command.startswith(b"\0%d" % index) for command, index, _ in journal.entries[1:])
    assert crashes > 5
