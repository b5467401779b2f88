"""The entries of a journal: the newest are in memory, and the others are read from their segments on demand.

Segments are indexed in *blocks*, which are runs of whole groups (`journal_format`). The index is not stored; recovery
rebuilds it. Entries are evicted from memory a block at a time, and only once they are durable and committed. So an
evicted entry never changes. Its size (8 bytes) and its term stay in memory, and so do configuration entries.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import accumulate, islice
from operator import attrgetter
from typing import Final, overload

from kvstore.encryption.cipher import Cipher
from kvstore.errors import CorruptData
from kvstore.storage import journal_format as form
from kvstore.storage.disk import Disk
from kvstore.storage.entry import CONFIGURATION, NOOP, EntryId, LogEntry
from kvstore.storage.journal_format import ENTRY_OVERHEAD_BYTES

# As shares of a segment: the committed log that stays in memory, and the blocks in which the rest is read from disk.
LOG_TAIL_SEGMENT_SHARE: Final = 1 / 4
LOG_BLOCK_SEGMENT_SHARE: Final = 1 / 64
LOG_CACHED_BLOCKS_MAX: Final = 2

_get_index: Final = attrgetter("index")
_get_base_index: Final = attrgetter("base_index")


@dataclass(slots=True)
class _Block:
    """The bytes from `start` to `end` of a segment. They hold the entries after `base_index`, up to the next block's.

    They may also hold entries that were truncated later.
    """

    path: str
    cipher: Cipher | None
    start: int
    end: int
    base_index: int


class Log(Sequence[LogEntry]):
    """The whole log as a sequence of entries. Only its journal changes it.

    The first entry, at `first_index`, is covered by a snapshot, and its command may be missing. `tail` is the part in
    memory: a list that is changed in place, and begins at or before the commit index. Without `evicts`, that is the
    whole log. Reading an evicted entry raises OSError and CorruptData.
    """

    def __init__(self, disk: Disk, tail: list[LogEntry], segment_bytes: int, *, evicts: bool) -> None:
        self._disk = disk
        self.tail = tail
        self.first_index = tail[0].index
        self.last_index = tail[-1].index
        self._evicts = evicts
        self._tail_bytes_min = int(segment_bytes * LOG_TAIL_SEGMENT_SHARE)
        self._block_bytes_min = int(segment_bytes * LOG_BLOCK_SEGMENT_SHARE)

        # The cumulative log size at each entry, so that the size of any range is one subtraction.
        self._sizes = array("Q", [0])
        self._blocks: list[_Block] = []
        self._evicted_term_starts: list[EntryId] = []  # the first evicted entry of each term
        self._evicted_configurations: list[LogEntry] = []
        self._cached_blocks: dict[int, list[LogEntry]] = {}  # by base index, least recently used first
        self.pinned: list[int] = []
        """The indices after which open readers need the log."""
        self.read_bytes_total = 0

    # -- reading

    def __len__(self) -> int:
        return len(self._sizes)

    @overload
    def __getitem__(self, position: int) -> LogEntry: ...
    @overload
    def __getitem__(self, position: slice) -> list[LogEntry]: ...
    def __getitem__(self, position: int | slice) -> LogEntry | list[LogEntry]:
        # Indexing a range turns a position or slice into log indices, by Python's rules for negative ones.
        indices = range(self.first_index, self.last_index + 1)[position]
        return self._entry(indices) if isinstance(indices, int) else list(map(self._entry, indices))

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, or None if the log does not hold it. This never reads the disk."""
        if index > self.last_index:
            return None
        offset = index - self.tail[0].index
        if offset >= 0:
            return self.tail[offset].term
        if index < self.first_index:
            return None
        return self._evicted_term(index)

    def read(self, index: int, count_max: int) -> list[LogEntry]:
        """Up to `count_max` entries from `index` on, which must be above `first_index`. Reads one block at most."""
        entries = self.tail if index >= self.tail[0].index else self._block_entries(index)
        offset = index - entries[0].index
        return entries[offset : offset + count_max]

    def entries_after(self, index: int, last: int | None = None) -> Iterator[LogEntry]:
        """Iterate over the entries after `index`, up to `last` or the present end of the log.

        Compaction keeps them until the iterator is exhausted or dropped.
        """
        batches = self._pinned_batches(index, self.last_index if last is None else last)
        next(batches)  # an unstarted generator would pin nothing
        return (entry for batch in batches for entry in batch)

    def configuration_candidates(self) -> list[LogEntry]:
        """A part of the log, in order, that includes all its configuration entries. This never reads the disk."""
        return self._evicted_configurations + self.tail

    def bytes_since(self, index: int) -> int:
        """The total size in bytes of the entries after `index`, not counting entries that were compacted."""
        position = index - self.first_index
        sizes = self._sizes
        if position <= 0:
            return sizes[-1] - sizes[0]
        return sizes[-1] - sizes[position] if position < len(sizes) else 0

    @property
    def memory_bytes(self) -> int:
        """The size of the entries that are in memory."""
        return self.bytes_since(self.tail[0].index)

    def _entry(self, index: int) -> LogEntry:
        if index == self.first_index and index < self.tail[0].index:
            return LogEntry(NOOP, index, self._evicted_term(index))  # its segment is gone; only its term is needed
        return self.read(index, 1)[0]

    def _evicted_term(self, index: int) -> int:
        following = bisect_right(self._evicted_term_starts, index, key=_get_index)
        return self._evicted_term_starts[following - 1].term

    def _pinned_batches(self, after: int, last: int) -> Generator[list[LogEntry]]:
        self.pinned.append(after)
        try:
            yield []  # `entries_after` runs the generator up to here
            index = after
            while index < last:
                batch = self.read(index + 1, last - index)
                index = batch[-1].index
                yield batch
        finally:
            self.pinned.remove(after)

    def _block_entries(self, index: int) -> list[LogEntry]:
        """The entries of the block that holds the evicted entry `index`."""
        if index <= self.first_index:
            raise IndexError(f"entry {index} is compacted")

        following = bisect_left(self._blocks, index, key=_get_base_index)
        block = self._blocks[following - 1]
        cached = self._cached_blocks
        entries = cached.pop(block.base_index, None)  # inserted again below, as the most recently used
        if not entries:
            entries = self._read_block(block, self._blocks[following].base_index)
        cached[block.base_index] = entries
        if len(cached) > LOG_CACHED_BLOCKS_MAX:
            least_recently_used = next(iter(cached))
            del cached[least_recently_used]
        return entries

    def _read_block(self, block: _Block, last_index: int) -> list[LogEntry]:
        with closing(self._disk.open(block.path)) as file:
            data = file.pread(block.end - block.start, block.start)
        self.read_bytes_total += len(data)

        try:
            if len(data) < block.end - block.start:
                raise ValueError("the file was cut short")
            by_index = form.decode_entries(data, block.cipher)
            return [by_index[index] for index in range(block.base_index + 1, last_index + 1)]
        except (ValueError, KeyError) as error:
            problem = f"a record between here and offset {block.end} has changed since it was written"
            raise CorruptData(block.path, block.start, problem, form.CORRUPTION_ADVICE) from error

    # -- changes of the entries

    def append(self, entry: LogEntry) -> None:
        """Add the next entry."""
        self._sizes.append(self._sizes[-1] + ENTRY_OVERHEAD_BYTES + len(entry.command))
        self.tail.append(entry)
        self.last_index = entry.index

    def truncate(self, index: int) -> None:
        """Drop the uncommitted entries from `index` on. `on_truncation_written` follows if any of them is on disk."""
        del self.tail[index - self.tail[0].index :]
        del self._sizes[index - self.first_index :]
        self.last_index = self.tail[-1].index

    def on_tail_replayed(self) -> None:
        """Account for the changes that recovery has made to `tail`."""
        self.first_index = min(self.first_index, self.tail[0].index)
        self.last_index = self.tail[-1].index

        # Compute the cumulative sizes again, from the first entry of `tail` on.
        start = self.tail[0].index - self.first_index
        sizes = (ENTRY_OVERHEAD_BYTES + len(entry.command) for entry in islice(self.tail, 1, None))
        self._sizes[start:] = array("Q", accumulate(sizes, initial=self._sizes[start]))

    def reset(self, index: int, term: int) -> None:
        """Replace the log by the single entry (NOOP, index, term). `begin_segment` must follow."""
        self.tail[:] = [LogEntry(NOOP, index, term)]
        self.first_index = index
        self.last_index = index
        self._sizes = array("Q", [0])
        self._blocks = []
        self._evicted_term_starts = []
        self._evicted_configurations = []
        self._cached_blocks = {}

    def drop_first_segment(self) -> list[LogEntry]:
        """Forget the entries of the oldest segment, and return those that were still in memory."""
        path = self._blocks[0].path
        self._blocks = [block for block in self._blocks if block.path != path]
        first = self._blocks[0].base_index

        dropped = self.tail[: max(0, first - self.tail[0].index)]
        del self.tail[: len(dropped)]
        del self._sizes[: first - self.first_index]
        self.first_index = first

        # The term of the new first entry stays, although it may have begun earlier.
        later_terms = bisect_right(self._evicted_term_starts, first, key=_get_index)
        del self._evicted_term_starts[: max(0, later_terms - 1)]
        self._evicted_configurations = [entry for entry in self._evicted_configurations if entry.index >= first]
        self._cached_blocks.clear()
        return dropped

    def evict(self, commit_index: int) -> None:
        """Free the oldest entries, by whole blocks. The log must be durable and committed up to `commit_index`."""
        if not self._evicts or commit_index <= self.first_index:
            return

        # The latest committed entries stay, because they may still have to be applied, or sent to a follower.
        evictable_bytes = self._sizes[commit_index - self.first_index] - self._tail_bytes_min
        last_evictable = self.first_index + max(0, bisect_right(self._sizes, evictable_bytes) - 1)

        # Eviction stops at the start of the block that reaches beyond that entry.
        first_kept_block = self._blocks[bisect_right(self._blocks, last_evictable, key=_get_base_index) - 1]
        count = max(0, first_kept_block.base_index - self.tail[0].index)

        term_starts = self._evicted_term_starts
        for entry in islice(self.tail, count):
            if not term_starts or entry.term != term_starts[-1].term:
                term_starts.append(entry.id)
            if entry.command[:1] == CONFIGURATION:
                self._evicted_configurations.append(entry)
        del self.tail[:count]

    # -- the index, which follows the order of the records on disk

    def begin_segment(self, path: str, cipher: Cipher | None, start: int, base_index: int) -> None:
        """The following groups are in the segment `path` from offset `start` on, and follow the entry `base_index`."""
        self._blocks.append(_Block(path, cipher, start, start, base_index))

    def on_truncation_written(self, last_index: int) -> None:
        """A record has truncated the log after `last_index`, so the next entries are in the newest block."""
        for block in reversed(self._blocks):
            if block.base_index <= last_index:
                break
            block.base_index = last_index

    def on_group_written(self, end: int, last_index: int) -> bool:
        """A group ends at offset `end`, with the log at `last_index`. Returns whether that has completed a block."""
        block = self._blocks[-1]
        block.end = end
        if end - block.start < self._block_bytes_min:
            return False
        self._blocks.append(_Block(block.path, block.cipher, end, end, last_index))
        return True
