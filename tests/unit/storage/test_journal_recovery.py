"""Journal recovery after a crash, a truncation or a bit flip, by the rule in journal_format."""

import itertools
from bisect import bisect_right

import pytest

from kvstore.errors import CorruptData
from kvstore.model.membership import Configuration
from kvstore.storage import journal_format as form
from kvstore.storage.entry import NOOP
from kvstore.storage.journal import Journal
from kvstore.testing.disk import KEPT, LOST, SECTOR_BYTES, SimDisk
from tests.support.long_cases import long_except
from tests.support.store.journal_model import DIRECTORY, FIRST_RECORD_OFFSET, node_disk, record_starts

SEGMENT_BYTES = 8192 + 6144
FIRST_SEGMENT = f"{DIRECTORY}/{1:016d}.seg"
SECOND_SEGMENT = f"{DIRECTORY}/{2:016d}.seg"


def open_journal(disk: SimDisk) -> Journal:
    return Journal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES)


def end_of_records(disk: SimDisk) -> int:
    """The offset at which the records of the first segment end."""
    end, _kind = list(record_starts(disk.read(FIRST_SEGMENT)))[-1]
    return end


def write_journal(groups: list[list[int]]) -> tuple[SimDisk, Journal]:
    """A journal with groups of entries of the given sizes, as a killed process leaves it."""
    disk = node_disk()
    journal = open_journal(disk)
    journal.set_term(1, "n1")
    for sizes in groups:
        for size in sizes:
            index = journal.last_index + 1
            # No entry ends in a zero byte, which would look the same after truncation.
            journal.append(b"\0" + bytes([index % 251 + 1]) * size + b"\x7f", index, term=1)
        journal.set_commit(journal.durable_index)
        journal.sync()
    return disk, journal


SHORT_GROUPS = [[100, 30, 0], [300], [5] * 10, [50, 60, 70, 80], [1], [40] * 12, [300, 200, 100], [10], [600, 20]]
LONG_GROUPS = [[900], [700], *SHORT_GROUPS]


@pytest.mark.parametrize("tail_bytes", long_except([512, 4096], [512]))
def test_zeros_from_anywhere_in_the_tail_on_keep_complete_records(tail_bytes: int) -> None:
    disk, journal = write_journal(SHORT_GROUPS)
    data = disk.read(FIRST_SEGMENT)
    starts = list(record_starts(data))
    end = starts[-1][0]
    ends = [after for (_, kind), (after, _) in itertools.pairwise(starts) if kind == form.KIND_ENTRY]
    # The first group's header and the term are the first two records.
    term_end = starts[2][0]

    for size in range(end - tail_bytes, end + 1):
        damaged = disk.after_crash(KEPT)
        damaged.cut(FIRST_SEGMENT, size)
        damaged.open(FIRST_SEGMENT).truncate(len(data))
        damaged.open(FIRST_SEGMENT).sync()

        opened = open_journal(damaged)
        complete = bisect_right(ends, size)
        assert opened.entries == journal.entries[: 1 + complete], size
        assert opened.term == (1 if size >= term_end else 0)

        opened.append(b"\0the next", opened.entries[-1].index + 1, 1)
        opened.sync()
        if size % 64 == 0:
            assert open_journal(damaged.after_crash(LOST)).entries == opened.entries


def end_marker(disk: SimDisk) -> str:
    (name,) = (name for name in disk.list(DIRECTORY) if name.startswith("last-"))
    return f"{DIRECTORY}/{name}"


@pytest.mark.parametrize("has_marker", [True, False], ids=["this release", "0.12"])
def test_last_segment_that_is_truncated_anywhere_in_its_records_is_refused(has_marker: bool) -> None:
    disk, _ = write_journal([[10, 20], [30], [40, 50]])
    if not has_marker:
        disk.remove(end_marker(disk))
    end = end_of_records(disk)

    for size in range(FIRST_RECORD_OFFSET - 10, end):
        damaged = disk.after_crash(KEPT)
        damaged.cut(FIRST_SEGMENT, size)
        with pytest.raises(CorruptData, match="truncated"):
            open_journal(damaged)
        assert damaged.open_files == 0


def test_enlarged_segment_that_is_truncated_to_the_normal_size_is_refused() -> None:
    disk, _ = write_journal([[2 * SEGMENT_BYTES]])
    disk.cut(SECOND_SEGMENT, SEGMENT_BYTES)
    with pytest.raises(CorruptData, match="truncated"):
        open_journal(disk)


def test_last_segment_that_is_missing_after_a_power_loss_is_refused() -> None:
    disk = write_journal([[900]] * 8)[0].after_crash(LOST)
    disk.remove(SECOND_SEGMENT)
    with pytest.raises(CorruptData, match="missing") as raised:
        open_journal(disk)
    assert raised.value.path == SECOND_SEGMENT


def test_end_marker_that_an_older_release_has_left_behind_is_brought_up_to_date() -> None:
    disk, journal = write_journal([[900]] * 8)
    current = end_marker(disk)
    disk.rename(current, f"{DIRECTORY}/last-1-{3 * SEGMENT_BYTES}")
    assert open_journal(disk).entries == journal.entries
    assert end_marker(disk) == current == f"{DIRECTORY}/last-2-{SEGMENT_BYTES}"


def test_truncating_only_the_unused_end_loses_nothing() -> None:
    disk, journal = write_journal(LONG_GROUPS)
    for size in range(SEGMENT_BYTES - 64, SEGMENT_BYTES):
        damaged = disk.after_crash(KEPT)
        damaged.cut(FIRST_SEGMENT, size)
        assert open_journal(damaged).entries == journal.entries


def test_a_bit_flipped_anywhere_below_the_last_durable_mark_stops_the_node() -> None:
    disk, _ = write_journal([[10, 20], [30], [40, 50]])
    starts = [start for start, kind in record_starts(disk.read(FIRST_SEGMENT))]
    groups = [start for start, kind in record_starts(disk.read(FIRST_SEGMENT)) if kind == form.KIND_GROUP]
    header = range(250)
    padding = range(250, FIRST_RECORD_OFFSET, 61)
    records = range(FIRST_RECORD_OFFSET, groups[-1])

    for offset in [*header, *padding, *records]:
        damaged = disk.after_crash(KEPT)
        damaged.flip(FIRST_SEGMENT, offset, bit=offset % 8)
        with pytest.raises(CorruptData) as raised:
            open_journal(damaged)
        assert raised.value.path == FIRST_SEGMENT
        assert raised.value.offset <= max(offset, 16)
        if offset >= FIRST_RECORD_OFFSET:
            assert raised.value.offset == starts[bisect_right(starts, offset) - 1]
        assert "Do not delete" in raised.value.advice or "Start the version" in raised.value.advice
        assert damaged.open_files == 0


def test_bit_flip_in_the_last_group_discards_only_that_group() -> None:
    disk, journal = write_journal([[10, 20], [30], [40, 50, 60]])
    starts = list(record_starts(disk.read(FIRST_SEGMENT)))
    last_group = max(start for start, kind in starts if kind == form.KIND_GROUP)
    ends = [after for (_, kind), (after, _) in itertools.pairwise(starts) if kind == form.KIND_ENTRY]

    for offset in range(last_group, starts[-1][0]):
        damaged = disk.after_crash(KEPT)
        damaged.flip(FIRST_SEGMENT, offset, bit=offset % 8)
        opened = open_journal(damaged)
        # Whole records before the bad one stay.
        assert opened.entries == journal.entries[: 1 + bisect_right(ends, offset)]


@pytest.mark.parametrize("how", ["closed", "opened again"])
def test_last_group_is_protected_after_close_or_reopen(how: str) -> None:
    disk, journal = write_journal([[10, 20], [30], [40, 50]])
    end = end_of_records(disk)
    if how == "opened again":
        journal = open_journal(disk)
        disk = disk.after_crash(KEPT)
    else:
        journal.close()

    for offset in range(FIRST_RECORD_OFFSET, end, 7):
        damaged = disk.after_crash(KEPT)
        damaged.flip(FIRST_SEGMENT, offset)
        with pytest.raises(CorruptData):
            open_journal(damaged)

    assert open_journal(disk).entries == journal.entries


def test_repeated_reopening_does_not_grow_the_journal() -> None:
    disk, journal = write_journal([[10]])
    journal.close()
    size = end_of_records(disk)

    for _ in range(10):
        open_journal(disk).close()
    assert end_of_records(disk) <= size + form.GROUP_RECORD_BYTES


def test_bit_flip_in_a_finished_segment_is_refused() -> None:
    disk, _ = write_journal([[900]] * 8)
    assert disk.exists(SECOND_SEGMENT)
    for offset in [*range(0, 200), *range(200, SEGMENT_BYTES, 13)]:
        damaged = disk.after_crash(KEPT)
        damaged.flip(FIRST_SEGMENT, offset, bit=offset % 8)
        with pytest.raises(CorruptData) as raised:
            open_journal(damaged)
        assert raised.value.path == FIRST_SEGMENT


def test_truncated_finished_segment_is_refused() -> None:
    disk, _ = write_journal([[900]] * 8)
    end = end_of_records(disk)
    for size in (0, 5, 100, FIRST_RECORD_OFFSET, FIRST_RECORD_OFFSET + 1000, end - 1):
        damaged = disk.after_crash(KEPT)
        damaged.cut(FIRST_SEGMENT, size)
        with pytest.raises(CorruptData):
            open_journal(damaged)


def test_truncated_header_of_the_last_segment_is_refused() -> None:
    disk, _ = write_journal([[900]] * 8)
    for size in (0, 5, 20, 80):
        damaged = disk.after_crash(KEPT)
        damaged.cut(SECOND_SEGMENT, size)
        with pytest.raises(CorruptData) as raised:
            open_journal(damaged)
        assert raised.value.path == SECOND_SEGMENT


def test_missing_segment_shows_as_a_log_that_starts_later() -> None:
    disk, journal = write_journal([[900]] * 25)
    disk.remove(SECOND_SEGMENT)

    reopened = open_journal(disk)
    base = reopened.entries[0].index
    assert base > 1
    assert reopened.entries[1:] == journal.entries[base:]
    assert disk.exists(FIRST_SEGMENT), "nothing is removed that might be needed once the missing one is found"


def test_a_segment_under_another_name_is_refused() -> None:
    disk, _ = write_journal([[900]] * 8)
    disk.rename(SECOND_SEGMENT, f"{DIRECTORY}/{3:016d}.seg")
    disk.remove(FIRST_SEGMENT)
    with pytest.raises(CorruptData, match="under another name"):
        open_journal(disk)


def test_a_segment_of_another_journal_is_refused() -> None:
    disk, _ = write_journal([[900]] * 8)
    other, _ = write_journal([[901]] * 8)
    for damaged, path in ((disk.after_crash(KEPT), FIRST_SEGMENT), (disk.after_crash(KEPT), SECOND_SEGMENT)):
        damaged.remove(path)
        file = damaged.open(path, create=True)
        file.pwrite(other.read(path), 0)
        with pytest.raises(CorruptData):
            open_journal(damaged)


def test_a_segment_of_a_later_format_asks_for_a_later_version(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = node_disk()
    with monkeypatch.context() as patch:
        patch.setattr(form, "FORMAT_VERSION", 2)
        open_journal(disk).close()
    with pytest.raises(CorruptData, match="Start the version of kvstore that wrote it"):
        open_journal(disk)


def test_the_header_region_grows_with_a_large_configuration() -> None:
    header = form.SegmentHeader(
        flags=0,
        sequence=1,
        salt=b"saltsalt",
        previous_end=0,
        base_index=1,
        base_term=0,
        term=0,
        voted_for=None,
        commit_index=1,
        configuration=Configuration(index=0, members=()),
    )
    assert len(form.encode_header(header)) == FIRST_RECORD_OFFSET

    large = header._replace(voted_for="n" * 9000)
    region = form.encode_header(large)
    assert len(region) > 9000 + 4096
    assert form.decode_header(region, "x") == (large, len(region))


def test_records_that_were_cut_off_never_come_back() -> None:
    """A torn record is followed by an intact one, and a new group ends exactly where the intact one begins."""
    disk = node_disk()
    journal = open_journal(disk)
    journal.append(b"\0" + b"a" * 2000, index=2, term=1)
    journal.append(b"\0stale", index=3, term=1)
    journal.sync()

    data = bytearray(disk.read(FIRST_SEGMENT))
    data[FIRST_RECORD_OFFSET + 2 * SECTOR_BYTES : FIRST_RECORD_OFFSET + 3 * SECTOR_BYTES] = bytes(SECTOR_BYTES)
    file = disk.open(FIRST_SEGMENT)
    file.pwrite(bytes(data), 0)
    file.sync()

    journal = open_journal(disk)
    assert journal.entries == [(NOOP, 1, 0)]

    journal.append(b"\0" + b"b" * (2000 - form.GROUP_RECORD_BYTES), index=2, term=1)
    journal.sync()
    assert open_journal(disk.after_crash(LOST)).entries == journal.entries


def test_lost_unsynced_durability_marker_is_not_treated_as_corruption() -> None:
    """Opening the journal appends a marker record without syncing it.

    A crash loses the marker's sector, but keeps the group of records after it.
    """
    # Find a size of the entry with which the marker ends exactly at the end of a sector.
    for size in range(300, 300 + SECTOR_BYTES):
        disk, journal = write_journal([[size]])
        end = end_of_records(disk)
        if end % SECTOR_BYTES == SECTOR_BYTES - form.GROUP_RECORD_BYTES:
            break

    disk = disk.after_crash(KEPT)
    journal = open_journal(disk)
    synced = list(journal.entries)
    journal.append(b"\0in flight", index=3, term=1)
    journal.sync()

    damaged = disk.after_crash(KEPT)
    assert damaged.read(FIRST_SEGMENT)[end : end + form.GROUP_RECORD_BYTES] != bytes(form.GROUP_RECORD_BYTES)
    file = damaged.open(FIRST_SEGMENT)
    file.pwrite(bytes(form.GROUP_RECORD_BYTES), end)
    file.sync()

    assert open_journal(damaged).entries == synced


def test_value_that_imitates_a_group_header_is_not_mistaken_for_one() -> None:
    """After a torn record, recovery looks for a group header. An imitation lacks the segment's salt."""
    disk = node_disk()
    journal = open_journal(disk)
    fakes = b"".join(
        form.group_record(b"saltsalt", offset, offset)
        for offset in range(FIRST_RECORD_OFFSET, FIRST_RECORD_OFFSET + 500)
    )
    journal.append(b"\0" + fakes[:4000], index=2, term=1)
    journal.sync()

    disk.flip(FIRST_SEGMENT, FIRST_RECORD_OFFSET + 50)
    assert open_journal(disk).entries == [(NOOP, 1, 0)]


@pytest.mark.parametrize("name", ["spare", "reserve"])
def test_spare_file_left_by_a_crash_is_wiped_before_use(name: str) -> None:
    disk, journal = write_journal([[10]])
    journal.close()
    file = disk.open(f"{DIRECTORY}/{name}")
    file.pwrite(b"an unfinished, very long header" * 400, 0)

    open_journal(disk)
    assert disk.read(f"{DIRECTORY}/{name}") == bytes(SEGMENT_BYTES)
