"""Reads what is left of a journal, for the recovery of a cluster. It never writes, and it continues after damage.

A node refuses a damaged journal (`segments.recover`), because it may have forgotten a vote or an acknowledgement. A
recovery needs only the entries, and can judge from snapshots and other members whether the unreadable ones matter.

A *gap* is a part of the journal that cannot be read. It is one record if an intact record follows where its length
says. Otherwise it reaches to the next group, which is found by the segment's salt.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore import limits
from kvstore.encryption.cipher import Cipher
from kvstore.encryption.envelope import Vault
from kvstore.errors import CorruptData, NewerFormat
from kvstore.storage import journal_format as form
from kvstore.storage.disk import Disk
from kvstore.storage.entry import EntryId, LogEntry
from kvstore.storage.read_errors import read_around_errors, suppress_read_error
from kvstore.storage.segments import SegmentFiles, check_not_truncated, has_segments

FIRST_ENTRY = EntryId(index=1, term=0)
"""The no-op with which every log begins."""


@dataclass
class SalvagedLog:
    """The readable part of a log."""

    entries: dict[int, LogEntry] = field(default_factory=dict)
    """By index."""
    doubtful: dict[int, LogEntry] = field(default_factory=dict)
    """Further entries, which unreadable records may have replaced."""
    last: EntryId = FIRST_ENTRY
    """The last entry that is known to have existed."""
    unreadable_tail_max: float = 0
    """The highest number of unreadable entries that may follow `last`."""
    compacted_index: int = 1
    """The last index of the log that removed segments held."""
    commit_index: int = 1
    """The entries up to this index are committed."""
    term: int = 0
    """The node's current term."""
    damage: list[str] = field(default_factory=list)
    """The file, the place and the kind of each damage."""
    may_lack_last_segment: bool = False
    """Whether the end marker, which would reveal a missing last segment, is itself missing or outdated."""

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, if it is known."""
        if index == self.last.index:
            return self.last.term
        entry = self.entries.get(index)
        return None if entry is None else entry.term


def salvage_log(disk: Disk, directory: str, vault: Vault, *, must_exist: bool) -> SalvagedLog:
    """Read the journal in `directory`. Raises WrongKey, OSError, and CorruptData for an unknown format."""
    builder = _LogBuilder()
    with suppress_read_error(directory, builder.log.damage):
        if has_segments(disk, directory):
            _read_journal(disk, SegmentFiles(disk, directory, limits.SEGMENT_BYTES, vault), builder)
        elif must_exist:
            builder.on_gap(f"{directory}: all segments are missing", changes_max=math.inf)
        return builder.log

    # A read error was suppressed: the directory cannot be listed.
    builder.log.unreadable_tail_max = math.inf
    return builder.log


class _LogBuilder:
    """Applies records to `log`, like `journal_format.LogState`, but allows for gaps between them."""

    def __init__(self) -> None:
        self.log = SalvagedLog()

    def on_gap(self, damage: str, changes_max: float) -> None:
        """Pass over a gap that holds at most `changes_max` entries and truncations."""
        self.log.damage.append(damage)
        self.log.unreadable_tail_max += changes_max

    def on_header(self, header: form.SegmentHeader) -> None:
        self._set_last(EntryId(header.base_index, header.base_term))
        self.log.term = header.term
        self.log.commit_index = header.commit_index

    def on_change(self, change: form.Change) -> None:
        log = self.log
        match change:
            case LogEntry():
                self._set_last(change.id)
                log.entries[change.index] = change
            case form.Truncation(last):
                self._set_last(last)
            case form.NewTerm(term):
                log.term = term
            case form.Commit(up_to) if not self._may_have_replaced_entries():
                log.commit_index = up_to

    def _may_have_replaced_entries(self) -> bool:
        """Whether the gaps since the last entry have room for both a truncation and an entry."""
        return self.log.unreadable_tail_max >= 2

    def _set_last(self, last: EntryId) -> None:
        """Make `last` the end of the log. Earlier entries that a gap may have replaced become doubtful."""
        log = self.log
        if last.index <= log.last.index and last != log.last:
            # The log was truncated: drop what `last` replaces. That may be below the start of the oldest segment.
            log.compacted_index = min(log.compacted_index, last.index)
            log.entries = {
                index: entry for index, entry in log.entries.items() if index < last.index or entry.id == last
            }

        if self._may_have_replaced_entries():
            uncommitted = [entry for entry in log.entries.values() if entry.index > log.commit_index]
            # If one has the term of `last`, one leader wrote both, so it and all earlier ones are still in the log.
            if all(entry.term != last.term for entry in uncommitted):
                for entry in uncommitted:
                    log.doubtful[entry.index] = log.entries.pop(entry.index)

        log.last = last
        log.unreadable_tail_max = 0


class _Segment(NamedTuple):
    path: str
    data: bytes
    bad_blocks: list[int]  # the offsets of the blocks that could not be read
    header: form.SegmentHeader | None = None  # None if it is damaged
    cipher: Cipher | None = None

    @property
    def written_end(self) -> int:
        """The offset after the last byte that may have been written."""
        return len(self.data.rstrip(b"\0"))

    def may_hide_records(self, position: int) -> bool:
        """Whether read errors may hide records from the offset `position` on."""
        # No record begins with this many zeros, so they show where writing stopped.
        is_end = not any(self.data[position : position + form.GROUP_RECORD_BYTES])
        return not is_end and any(position < offset + form.BLOCK_BYTES for offset in self.bad_blocks)

    def damage_at(self, position: int) -> str:
        return f"{self.path}: an unreadable record at offset {position}"

    def changes_max(self, start: int, end: int) -> int:
        """How many entries and truncations fit into the unreadable bytes from `start` to `end`."""
        record = form.record_at(self.data, start)
        is_one_record = record.end == end
        if is_one_record and (record.kind, end - start) == (form.KIND_GROUP, form.GROUP_RECORD_BYTES):
            return 0  # a GROUP record holds no change
        # One encrypted record holds all changes of its group.
        if self.cipher is not None or record.kind == form.KIND_SEALED:
            return max(end - start - form.ENCRYPTION_OVERHEAD_BYTES, 0) // form.ENTRY_OVERHEAD_BYTES
        count = (end - start) // form.ENTRY_OVERHEAD_BYTES
        return min(count, 1) if is_one_record else count


def _read_journal(disk: Disk, files: SegmentFiles, builder: _LogBuilder) -> None:
    """Pass the records and the gaps of all segments to `builder`."""
    segments = _load_segments(disk, files, builder.log.damage)
    if (oldest := segments[min(segments)].header) is not None:
        builder.log.compacted_index = oldest.base_index

    marker = files.end_marker()
    last_sequence = max(*segments, 0 if marker is None else marker.sequence)
    builder.log.may_lack_last_segment = marker is None or marker.sequence < last_sequence

    for sequence in sorted(segments):
        segment = segments.pop(sequence)  # frees its bytes as the log grows
        end = _read_segment(segment, builder, is_last=sequence == last_sequence)

        if sequence == last_sequence:
            _check_last_write(segment, end, files.allocated_bytes(sequence), builder)
        elif sequence + 1 not in segments:
            builder.on_gap(f"{files.path(sequence + 1)}: the segment is missing", changes_max=math.inf)
        else:
            successor = segments[sequence + 1].header
            written_end = segment.written_end if successor is None else successor.previous_end
            if end < written_end:
                builder.on_gap(segment.damage_at(end), segment.changes_max(end, written_end))


def _load_segments(disk: Disk, files: SegmentFiles, damage: list[str]) -> dict[int, _Segment]:
    """Each segment since the log last restarted, by sequence number. Each is read once, as a second read may fail."""
    segments = {}
    for sequence in reversed(files.sequences()):
        path = files.path(sequence)
        data, bad_blocks = read_around_errors(disk, path, limits.SEGMENT_BYTES_MAX, damage)
        try:
            header, _ = form.decode_header(data, path, checks_padding=False)
        except NewerFormat:
            raise
        except CorruptData:
            segments[sequence] = _Segment(path, data, bad_blocks)
            continue

        segments[sequence] = _Segment(path, data, bad_blocks, header, files.cipher_of(header))
        if header.flags & form.FLAG_STARTS_LOG:
            break
    return segments


def _read_segment(segment: _Segment, builder: _LogBuilder, *, is_last: bool) -> int:
    """Pass the records and the gaps of a segment to `builder`. Returns the offset after the last intact record."""
    path, data, _, header, cipher = segment
    if header is None:
        # The usual size of a header locates the first GROUP record, which has the salt too.
        position = limits.SEGMENT_HEADER_BYTES
        first_group = form.record_at(data, position)
        problem = f"{path}: an unreadable header"
        if not first_group.is_intact:
            builder.on_gap(problem, changes_max=math.inf)
            return position
        builder.on_gap(problem, changes_max=0)
        salt = first_group.body[: form.SALT_BYTES]
    else:
        _, position = form.decode_header(data, path, checks_padding=False)
        salt = header.salt
        builder.on_header(header)

    while True:
        record = form.record_at(data, position)
        changes = form.decode_changes(data, record, cipher, path)
        if changes is not None:
            for change in changes:
                builder.on_change(change)
            position = record.end
            continue

        may_be_torn = is_last and not record.is_intact and not segment.may_hide_records(position)
        if may_be_torn and form.find_proof_of_durability(data, position, salt) is None:
            return position  # the end, or a torn write that was never acknowledged

        end = _end_of_gap(data, record, salt)
        if end is None:
            return position
        builder.on_gap(segment.damage_at(position), segment.changes_max(position, end))
        position = end


def _end_of_gap(data: bytes, unreadable: form.Record, salt: bytes) -> int | None:
    """Where reading can continue after the record `unreadable`, or None.

    That is after the record, if its length is credible, or at the next group, whichever comes first.
    """
    next_group = form.find_group(data, unreadable.start, salt)
    is_length_credible = unreadable.is_intact or form.record_at(data, unreadable.end).is_intact
    if not is_length_credible:
        return next_group
    return unreadable.end if next_group is None else min(unreadable.end, next_group)


def _check_last_write(segment: _Segment, end: int, allocated_bytes: int, builder: _LogBuilder) -> None:
    """Judge what follows the offset `end` of the last segment."""
    try:
        check_not_truncated(segment.data, end, allocated_bytes, segment.path)
    except CorruptData as error:
        builder.on_gap(f"{error.path}: {error.problem}", changes_max=math.inf)
    else:
        if segment.may_hide_records(end):
            builder.on_gap(segment.damage_at(end), segment.changes_max(end, segment.written_end))
        elif end < segment.written_end and all(offset < end for offset in segment.bad_blocks):
            problem = f"{segment.path}: an incomplete last write at offset {end}, as after a power cut"
            builder.on_gap(problem, changes_max=0)
