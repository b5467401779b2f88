"""The journal: what it keeps, what it writes, and how it behaves on a full or failing disk."""

import errno
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.encryption.envelope import NO_KEYS
from kvstore.errors import StorageFull
from kvstore.model.membership import Configuration, Member
from kvstore.storage.disk import OsDisk
from kvstore.storage.entry import NOOP
from kvstore.storage.journal import Journal, JournalFailed
from kvstore.storage.salvage import salvage_log
from kvstore.testing.disk import KEPT, LOST, SimDisk
from tests.support.store.journal_model import DIRECTORY, node_disk

SEGMENT_BYTES = 8192 + 2048
TWO_MEMBERS = Configuration(
    index=5,
    members=(
        Member("n1", "a:1", "http://a", voter=True, identity="id1"),
        Member("n2", "b:2", "http://b", voter=False, identity=""),
    ),
)


def open_journal(disk: SimDisk, segment_bytes: int = SEGMENT_BYTES) -> Journal:
    return Journal.open(disk, DIRECTORY, segment_bytes=segment_bytes)


def fill(journal: Journal, count: int, *, size: int = 100, term: int = 1, sync: bool = True) -> None:
    for _ in range(count):
        index = journal.last_index + 1
        journal.append(b"\0%d:" % index + b"x" * size, index, term)
        if sync:
            journal.sync()


def compact(journal: Journal, index: int, keep_bytes: int) -> None:
    """Compact, and sync until the compaction is complete; each sync removes one segment."""
    journal.compact(index, keep_bytes=keep_bytes)
    for _ in range(50):
        journal.sync()


def segment_files(disk: SimDisk) -> list[str]:
    return [name for name in disk.list(DIRECTORY) if name.endswith(".seg")]


def fill_disk(disk: SimDisk, left: int = 0) -> None:
    disk.capacity_bytes -= disk.free_bytes("") - left


# -- what it keeps


def test_a_fresh_journal_holds_the_committed_no_op_and_nothing_else() -> None:
    journal = open_journal(node_disk())
    assert journal.entries == [(NOOP, 1, 0)]
    assert (journal.term, journal.voted_for, journal.commit_index) == (0, None, 1)
    assert journal.configuration == Configuration(index=0, members=())
    assert (journal.durable_index, journal.durable_term, journal.durable_commit) == (1, 0, 1)
    assert not journal.dirty


def test_synced_entries_survive_power_loss() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    journal.set_term(3, voted_for="n2")
    journal.set_configuration(TWO_MEMBERS)
    fill(journal, count=5, term=3, sync=False)
    journal.truncate(5)
    journal.append(b"\0another", index=5, term=3)
    journal.set_commit(4)
    journal.sync()

    reopened = open_journal(disk.after_crash(LOST))
    assert reopened.entries == journal.entries
    assert (reopened.term, reopened.voted_for, reopened.commit_index, reopened.configuration) == (
        3,
        "n2",
        4,
        TWO_MEMBERS,
    )


def test_nothing_is_durable_before_sync() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    journal.set_term(3, voted_for="n2")
    fill(journal, count=5, term=3, sync=False)
    assert journal.dirty
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (1, 0, None)
    assert open_journal(disk.after_crash(LOST)).entries == [(NOOP, 1, 0)]

    journal.sync()
    assert not journal.dirty
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (6, 3, "n2")


def test_commit_index_is_written_with_the_next_group_unless_forced() -> None:
    journal = open_journal(node_disk())
    fill(journal, count=3)
    journal.set_commit(2)
    assert not journal.dirty
    journal.sync()
    assert journal.durable_commit == 1

    journal.sync(force_commit=True)
    assert journal.durable_commit == 2

    journal.set_commit(3)
    fill(journal, count=1)
    assert journal.durable_commit == 3


def test_group_commit_takes_one_write_and_one_sync() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    journal.set_term(1, voted_for="n1")
    fill(journal, count=10, sync=False, size=10)
    journal.set_commit(5)

    disk.operations = 0
    journal.sync()
    assert disk.operations == 2

    journal.sync()
    assert disk.operations == 2


def test_a_truncation_lowers_the_durable_index_at_once() -> None:
    journal = open_journal(node_disk())
    fill(journal, count=5)

    journal.truncate(4)
    assert (journal.last_index, journal.durable_index) == (3, 3)

    journal.append(b"\0new", index=4, term=2)
    assert journal.durable_index == 3

    journal.sync()
    assert journal.durable_index == 4


def test_entries_that_are_dropped_before_they_were_written_are_never_written() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=20, size=1000, sync=False)
    journal.truncate(2)
    assert not journal.dirty

    journal.append(b"\0small", index=2, term=1)
    before = journal.bytes_since(1)
    journal.sync()
    assert len(segment_files(disk)) == 1
    assert before < 100
    assert open_journal(disk.after_crash(LOST)).entries == [(NOOP, 1, 0), (b"\0small", 2, 1)]


@pytest.mark.parametrize(
    "misuse",
    [
        lambda journal: journal.append(b"\0", index=9, term=1),
        lambda journal: journal.append(b"\0", index=3, term=1),
        lambda journal: journal.append(b"\0", index=4, term=0),
        lambda journal: journal.truncate(2),
        lambda journal: journal.set_commit(4),
        lambda journal: journal.set_term(1, voted_for="n1"),
        lambda journal: journal.set_term(2, voted_for="n2"),
        lambda journal: journal.set_term(2, voted_for=None),
        lambda journal: journal.reset(index=1, term=1, configuration=TWO_MEMBERS),
    ],
    ids=[
        "append after a gap",
        "append at a used index",
        "append of an older term",
        "truncation of a committed entry",
        "commit beyond the log",
        "older term",
        "second vote",
        "vote withdrawn",
        "reset below the commit index",
    ],
)
def test_operations_that_raft_never_performs_are_refused(misuse: Callable[[Journal], None]) -> None:
    journal = open_journal(node_disk())
    journal.set_term(2, voted_for="n1")
    fill(journal, count=2)
    journal.set_commit(2)

    with pytest.raises(ValueError, match=r".+"):
        misuse(journal)
    assert journal.last_index == 3


def test_journal_works_on_the_real_file_system(tmp_path: Path) -> None:
    directory = str(tmp_path / "journal")
    journal = Journal.open(OsDisk(), directory, segment_bytes=SEGMENT_BYTES)
    journal.set_term(1, voted_for="n1")
    fill(journal, count=60)
    journal.set_commit(50)
    journal.compact(40, keep_bytes=500)
    journal.append(b"\0never synced", index=62, term=1)
    journal.close()

    found = Journal.open(OsDisk(), directory, segment_bytes=SEGMENT_BYTES)
    assert found.entries[1:] == journal.entries[1:-1]
    assert found.entries[0][1:] == journal.entries[0][1:]
    assert found.entries[0].index > 1

    found.reset(index=100, term=1, configuration=TWO_MEMBERS)
    found.close()
    reopened = Journal.open(OsDisk(), directory, segment_bytes=SEGMENT_BYTES)
    assert reopened.entries == [(NOOP, 100, 1)]
    reopened.close()
    assert sum(path.name.endswith(".seg") for path in (tmp_path / "journal").iterdir()) == 1


def test_no_file_stays_open_after_close() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=60)
    journal.close()
    journal.close()
    assert disk.open_files == 0


# -- segments and compaction


def test_an_entry_larger_than_a_segment_gets_a_larger_one() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=1, size=5 * SEGMENT_BYTES)
    fill(journal, count=3)
    assert open_journal(disk.after_crash(LOST)).entries == journal.entries


def test_compaction_drops_whole_segments_behind_the_snapshot_and_keeps_a_tail() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=100)
    journal.set_commit(90)

    compact(journal, 80, keep_bytes=2000)
    base = journal.entries[0].index
    assert 1 < base < 80
    assert 2000 <= journal.bytes_since(base) - journal.bytes_since(80) < 2000 + 2048
    assert journal.last_index == 101

    reopened = open_journal(disk.after_crash(KEPT))
    assert reopened.entries == [(NOOP, base, 1), *journal.entries[1:]]
    assert reopened.commit_index >= base


def test_a_long_compaction_takes_one_segment_at_a_time() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=100)
    journal.set_commit(101)
    segment_count = len(segment_files(disk))

    journal.compact(101, keep_bytes=0)
    assert len(segment_files(disk)) == segment_count - 1
    assert open_journal(disk.after_crash(KEPT)).entries[0].index == journal.entries[0].index

    fill(journal, count=1)
    assert len(segment_files(disk)) == segment_count - 2
    assert open_journal(disk.after_crash(KEPT)).entries[0].index == journal.entries[0].index


def test_compaction_keeps_everything_when_there_is_less_than_the_tail_to_keep() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=100)
    journal.set_commit(101)

    compact(journal, 101, keep_bytes=1 << 20)
    assert journal.entries[0].index == 1
    assert len(segment_files(disk)) > 3


def test_compaction_never_drops_entries_beyond_the_snapshot() -> None:
    for covered in range(1, 60):
        disk = node_disk()
        journal = open_journal(disk)
        fill(journal, count=60)
        journal.set_commit(60)
        compact(journal, covered, keep_bytes=0)
        assert open_journal(disk.after_crash(KEPT)).entries[0].index == journal.entries[0].index <= covered


def test_truncation_below_a_segment_start_lowers_the_segments_base_index() -> None:
    """Compaction drops the earlier segment, so only the truncation record says where the remaining log begins."""
    disk = node_disk()
    journal = open_journal(disk)
    while len(segment_files(disk)) == 1:
        fill(journal, count=1)
    segment_start = journal.last_index

    journal.set_term(2, voted_for=None)
    journal.truncate(segment_start - 6)
    fill(journal, count=12, size=20, term=2)
    assert len(segment_files(disk)) == 2

    for _ in range(2):
        journal.set_commit(segment_start + 2)
        compact(journal, segment_start + 2, keep_bytes=0)
        assert len(segment_files(disk)) == 1
        assert journal.entries[0][1:] == (segment_start - 7, 1)
        expected = [(NOOP, segment_start - 7, 1), *journal.entries[1:]]
        journal = open_journal(disk)
        assert journal.entries == expected


def test_compaction_respects_a_truncation_across_a_restart() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    while len(segment_files(disk)) == 1:
        fill(journal, count=1)
    segment_start = journal.last_index
    journal.truncate(segment_start - 6)
    fill(journal, count=12, size=20, term=2)

    journal = open_journal(disk)
    journal.set_commit(segment_start + 2)
    compact(journal, segment_start + 2, keep_bytes=0)

    assert len(segment_files(disk)) == 1
    assert journal.entries[0][1:] == (segment_start - 7, 1)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("fate", [KEPT, LOST])
def test_compaction_does_not_wait_for_indexes_that_a_truncation_has_removed(restarts: bool, fate) -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=5)
    covered = journal.last_index
    while len(segment_files(disk)) < 4:
        fill(journal, count=1)
    journal.truncate(covered + 1)
    fill(journal, count=1, term=2)
    replacement = journal.entries[-1]
    if restarts:
        journal = open_journal(disk)

    # Each call removes one segment, and a crash may follow any of them.
    while len(journal.segments) > 1:
        segments = len(journal.segments)
        journal.compact(covered, keep_bytes=0)
        assert len(journal.segments) == segments - 1
        assert journal.log.first_index == covered

        recovered = open_journal(disk.after_crash(fate))
        assert recovered.log.first_index <= covered
        assert list(recovered.log.entries_after(covered)) == [replacement]
        assert salvage_log(disk, DIRECTORY, NO_KEYS, must_exist=True).compacted_index == covered


def test_truncation_not_yet_durable_protects_its_segments_from_compaction() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    while len(segment_files(disk)) == 1:
        fill(journal, count=1)
    segment_start = journal.last_index
    journal.truncate(segment_start - 6)
    fill(journal, count=12, size=20, term=2, sync=False)

    journal.set_commit(segment_start + 2)
    compact(journal, segment_start + 2, keep_bytes=0)
    assert journal.entries[0].index == 1

    journal.sync()
    compact(journal, segment_start + 2, keep_bytes=0)
    assert journal.entries[0].index == segment_start - 7


def test_a_reset_replaces_the_log_and_leaves_no_old_file() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    entries = journal.entries
    journal.set_term(4, voted_for="n1")
    fill(journal, count=40, term=4)
    journal.append(b"\0unsynced", index=42, term=4)

    journal.reset(index=500, term=3, configuration=TWO_MEMBERS)
    assert journal.entries is entries
    assert entries == [(NOOP, 500, 3)]
    assert (journal.commit_index, journal.durable_commit, journal.durable_index) == (500, 500, 500)
    assert journal.dirty is False
    assert len(segment_files(disk)) == 1

    reopened = open_journal(disk.after_crash(LOST))
    assert reopened.entries == entries
    assert (reopened.term, reopened.voted_for, reopened.commit_index, reopened.configuration) == (
        4,
        "n1",
        500,
        TWO_MEMBERS,
    )


def test_compaction_removes_files_left_by_an_interrupted_reset() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=40)
    disk.failing["remove"] = errno.EIO
    with pytest.raises(JournalFailed):
        journal.reset(index=500, term=3, configuration=TWO_MEMBERS)
    disk.failing.clear()
    assert len(segment_files(disk)) > 2

    journal = open_journal(disk)
    assert journal.entries == [(NOOP, 500, 3)]

    journal.compact(500, keep_bytes=0)
    assert len(segment_files(disk)) == 1


def test_bytes_since_counts_log_bytes_after_an_entry() -> None:
    journal = open_journal(node_disk())
    fill(journal, count=10, size=100)
    entry_bytes = journal.bytes_since(10)
    assert 100 < entry_bytes < 150
    assert journal.bytes_since(11) == journal.bytes_since(99) == 0
    assert journal.bytes_since(1) == journal.bytes_since(0)
    assert journal.bytes_since(8) - journal.bytes_since(9) in (entry_bytes, entry_bytes - 1)


# -- a full disk


def test_full_disk_is_reported_before_any_of_the_group_is_written() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill_disk(disk)
    while journal.has_room(120):
        fill(journal, count=1)
    synced = list(journal.entries)
    fill(journal, count=30, sync=False)
    before = [disk.read(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)]

    with pytest.raises(StorageFull):
        journal.sync()

    assert before == [disk.read(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)]
    assert journal.dirty
    assert journal.durable_index == synced[-1][1]
    assert open_journal(disk.after_crash(LOST)).entries == synced


def test_refused_group_is_written_once_space_returns() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill_disk(disk)
    while journal.has_room(120):
        fill(journal, count=1)
    fill(journal, count=10, sync=False)
    with pytest.raises(StorageFull):
        journal.sync()

    disk.capacity_bytes += 10 * SEGMENT_BYTES
    assert journal.has_room(120)
    journal.sync()
    assert open_journal(disk.after_crash(LOST)).entries == journal.entries


def test_reserve_is_used_only_on_request_and_refilled_first() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill_disk(disk)
    while journal.has_room(120):
        fill(journal, count=1)
    fill(journal, count=10, sync=False)
    with pytest.raises(StorageFull):
        journal.sync()

    journal.sync(reserve=True)
    assert not journal.dirty
    assert "reserve" not in disk.list(DIRECTORY)

    fill(journal, count=30, sync=False)
    with pytest.raises(StorageFull):
        journal.sync(reserve=True)

    journal.truncate(journal.durable_index + 1)
    disk.capacity_bytes += SEGMENT_BYTES
    assert not journal.has_room(1 << 20)
    assert "reserve" in disk.list(DIRECTORY)
    assert "spare" not in disk.list(DIRECTORY)


def test_compaction_on_a_full_disk_makes_room_again() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill_disk(disk, left=3 * SEGMENT_BYTES)
    while journal.has_room(120):
        fill(journal, count=1)

    journal.set_commit(journal.durable_index)
    compact(journal, journal.commit_index, keep_bytes=0)
    assert journal.has_room(120)
    fill(journal, count=10)


@pytest.mark.parametrize("operation", ["allocate", "open"])
def test_disk_filling_during_allocation_leaves_no_partial_file(operation: str) -> None:
    disk = node_disk()
    journal = open_journal(disk)
    disk.failing[operation] = errno.ENOSPC
    while journal.has_room(120):
        fill(journal, count=1)
    assert "spare" not in disk.list(DIRECTORY)

    fill(journal, count=10, sync=False)
    with pytest.raises(StorageFull):
        journal.sync()

    disk.failing.clear()
    journal.sync()
    assert journal.durable_index == journal.last_index


def test_creating_a_journal_on_a_full_disk_fails_and_can_be_retried() -> None:
    disk = node_disk()
    disk.capacity_bytes = 100
    with pytest.raises(StorageFull):
        open_journal(disk)

    disk.capacity_bytes = 1 << 20
    assert open_journal(disk).entries == [(NOOP, 1, 0)]


def test_a_journal_opens_on_a_full_disk() -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=20)
    fill_disk(disk)
    assert open_journal(disk.after_crash(LOST)).entries == journal.entries


# -- a failing disk

JOURNAL_CALLS: list[Callable[[Journal], object]] = [
    lambda journal: journal.append(b"\0", journal.last_index + 1, term=9),
    lambda journal: journal.truncate(journal.last_index),
    lambda journal: journal.set_term(9, voted_for=None),
    lambda journal: journal.set_commit(2),
    lambda journal: journal.set_configuration(TWO_MEMBERS),
    lambda journal: journal.sync(),
    lambda journal: journal.compact(2, keep_bytes=0),
    lambda journal: journal.reset(index=50, term=1, configuration=TWO_MEMBERS),
    lambda journal: journal.has_room(),
    lambda journal: journal.check_room_for_snapshot(1),
]


@pytest.mark.parametrize("operation", ["sync", "pwrite"])
@pytest.mark.parametrize("later", JOURNAL_CALLS)
def test_after_a_failed_write_or_fsync_every_call_is_refused(
    operation: str, later: Callable[[Journal], object]
) -> None:
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=3)
    journal.append(b"\0unlucky", index=5, term=1)

    disk.failing[operation] = errno.EIO
    with pytest.raises(JournalFailed):
        journal.sync()
    assert journal.durable_index == 4

    disk.failing.clear()
    with pytest.raises(JournalFailed):
        later(journal)
    journal.close()


def test_closed_journal_refuses_writes() -> None:
    journal = open_journal(node_disk())
    journal.close()
    for later in JOURNAL_CALLS:
        with pytest.raises(JournalFailed):
            later(journal)


@pytest.mark.parametrize("operation", ["sync", "rename", "sync_dir", "pwrite"])
def test_failure_while_starting_a_segment_is_fatal_and_loses_nothing(operation: str) -> None:
    disk = node_disk()
    journal = open_journal(disk)
    while journal._offset + 200 < journal._capacity:
        fill(journal, count=1)
    synced = list(journal.entries)
    fill(journal, count=10, sync=False)

    disk.failing[operation] = errno.EIO
    with pytest.raises(JournalFailed):
        journal.sync()

    disk.failing.clear()
    assert open_journal(disk.after_crash(LOST)).entries[: len(synced)] == synced


def test_data_cached_after_a_failed_fsync_is_synced_before_use() -> None:
    """After a failed fsync the kernel marks the pages clean: they can be read, but no later fsync writes them."""
    disk = node_disk()
    journal = open_journal(disk)
    fill(journal, count=3)
    journal.append(b"\0unlucky", index=5, term=1)
    disk.failing["sync"] = errno.EIO
    with pytest.raises(JournalFailed):
        journal.sync()
    disk.failing.clear()

    reopened = open_journal(disk)
    assert reopened.durable_index == 5
    assert open_journal(disk.after_crash(LOST)).durable_index == 5
