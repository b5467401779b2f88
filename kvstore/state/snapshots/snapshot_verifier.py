"""Checks that a snapshot can be loaded, without building a second copy of the state.

The verifier is the loader, run on *summaries* in place of the large tables. A summary takes rows as its table does, but
keeps only what the loader's checks need: counts, digests, and 16 bytes for each key. It supports nothing but loading.
A row that occurs twice in a summary shows in its count or digest, which are compared with the snapshot's header.

A table without a summary is loaded whole, so a new one is verified without a change here. At present these are users
and roles, results of hints, hand-outs, delete marks and the names of deleted collections.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from struct import Struct
from typing import Any, Final

from kvstore.model.commands import NO_LEASE
from kvstore.model.primitives import ZERO_STAMP
from kvstore.state.base.databases import DatabaseSizes
from kvstore.state.base.digest import DIGEST_MASK
from kvstore.state.base.keyspace import Keyspace
from kvstore.state.base.records import METADATA_MOD_REVISION, TOMBSTONE_REVISION, PackedRecord, RawTombstone, metadata
from kvstore.state.contents import Contents
from kvstore.state.datatypes.collection_store import Collections
from kvstore.state.datatypes.collection_types import TYPES, Collection, List
from kvstore.state.datatypes.stream_store import Streams
from kvstore.state.datatypes.stream_types import Group, Stream
from kvstore.state.lifetimes.deadline_index import DeadlineIndex
from kvstore.state.lifetimes.expiry_deadlines import Deadlines
from kvstore.state.lifetimes.leases import Leases
from kvstore.state.ordering.history import History
from kvstore.state.ordering.tombstones import Tombstones
from kvstore.state.retries.hint_stamps import HintStampRow
from kvstore.state.retries.idempotency_keys import IdempotencyKeys, StoredResult
from kvstore.state.retries.sessions import Sessions
from kvstore.state.snapshots.snapshot import CorruptSnapshot
from kvstore.state.snapshots.snapshot_loader import SnapshotLoader

_KEY_ENTRY: Final = Struct("<qQ")  # hash, revision
_KEY_HASH: Final = Struct("<q")
_BLOCK_KEYS: Final = 64


def verify_frames(frames: Iterable[bytes]) -> Mapping[str, Any]:
    """Check a whole snapshot, and return its header. Raises CorruptSnapshot and UnknownFeatureLevel."""
    verifier = SnapshotVerifier()
    for frame in frames:
        verifier.add(frame)
    verifier.finish()
    return verifier.header


class SnapshotVerifier(SnapshotLoader):
    """Refuses the snapshots that a restore or a node's start would refuse. The result of `finish` holds no data."""

    def __init__(self) -> None:
        contents = Contents()
        contents.records = _record_summary()
        contents.value_stamps = _record_summary()
        contents.tombstones = _TombstoneSummary(
            revision_of=lambda tombstone: tombstone[TOMBSTONE_REVISION],
            placeholder=lambda revision: (ZERO_STAMP, revision, 0, 0),  # without a hash or a time of expiry
        )
        self._history = _HistorySummary()
        contents.history = self._history
        contents.sessions = _SessionSummary()
        contents.idempotency_keys = _IdempotencyKeySummary()

        deadlines = contents.deadlines
        deadlines.strings = _DeadlineSummary(deadlines.strings)
        deadlines.others = _DeadlineSummary(deadlines.others)
        deadlines.leases = _DeadlineSummary(deadlines.leases)

        contents.leases = _LeaseSummary(deadlines)
        contents.streams = _StreamSummary(contents.databases)
        contents.collections = _CollectionSummary(contents.leases, deadlines, contents.databases)
        super().__init__(contents=contents)

    def _add_header(self, header: dict[str, Any]) -> None:
        super()._add_header(header)
        for cache in self._contents.caches.values():
            cache.evictable = _DeadlineSummary(cache.evictable)
            cache.spared = _DeadlineSummary(cache.spared)
            cache.pending_pins = _DeadlineSummary(cache.pending_pins)

    def _add_suspect_records(self, keys: Sequence[bytes], records: Sequence[PackedRecord]) -> None:
        super()._add_suspect_records(keys, records)  # raises a more exact error, unless only a hash is wrong
        # A restore repairs a wrong stored hash, but a node's start does not.
        raise CorruptSnapshot("a record does not match its hash")

    def _keep_keys(self, keys: Sequence[bytes]) -> None:
        pass

    def _keep_tombstone(self, key: bytes, tombstone: RawTombstone) -> None:
        self._contents.tombstones.put(key, tombstone)

    def _keep_change(self, revision: int, key: bytes, prior: int, before: PackedRecord | None, expires_ms: int) -> None:
        self._history.count += 1


class _KeySummary[V](Keyspace[V]):
    """Keeps a 64-bit hash and the revision of each key. `get` returns a placeholder with that revision.

    Keys arrive in ascending order. So they are stored in blocks, and the first key of each block serves as an index.
    """

    def __init__(self, revision_of: Callable[[V], int], placeholder: Callable[[int], V]) -> None:
        super().__init__()
        self._revision_of = revision_of
        self._first_keys: list[bytes] = []
        self._blocks: list[bytearray] = []
        self._count = 0
        # A bound method would be a reference cycle, and keep the blocks until the next full garbage collection.
        self.get = partial(_find_key, self._first_keys, self._blocks, placeholder)  # type: ignore[assignment]

    def __len__(self) -> int:
        return self._count

    def put(self, key: bytes, value: V) -> None:
        self.load([(key, value)])

    def load(self, items: Iterable[tuple[bytes, V]]) -> None:
        for key, value in items:
            if self._count % _BLOCK_KEYS == 0:
                self._first_keys.append(key)
                self._blocks.append(bytearray())
            self._blocks[-1] += _KEY_ENTRY.pack(hash(key), self._revision_of(value))
            self._count += 1

    def interned(self, key: bytes) -> bytes:
        if self.get(key) is None:
            raise KeyError(key)
        return key


def _find_key[V](
    first_keys: list[bytes], blocks: list[bytearray], placeholder: Callable[[int], V], key: bytes
) -> V | None:
    """The `get` of a `_KeySummary`: search the only block that can hold `key` for its hash."""
    position = bisect_right(first_keys, key)
    if position == 0:
        return None  # it is below the first key

    block = blocks[position - 1]
    wanted = _KEY_HASH.pack(hash(key))
    offset = block.find(wanted)
    while offset > 0 and offset % _KEY_ENTRY.size:  # skip accidental matches, which are not at the start of an entry
        offset = block.find(wanted, offset + 1)
    if offset < 0:
        return None

    _, revision = _KEY_ENTRY.unpack_from(block, offset)
    return placeholder(revision)


class _TombstoneSummary(_KeySummary[RawTombstone], Tombstones):
    """A summary of keys that has the type of the table of tombstones."""


def _record_summary() -> _KeySummary[PackedRecord]:
    return _KeySummary(
        revision_of=lambda record: metadata(record)[METADATA_MOD_REVISION],
        # Value, create_revision, mod_revision, version, lease, stamp and hash.
        placeholder=lambda revision: (b"", revision, revision, 1, NO_LEASE, ZERO_STAMP, 0),
    )


class _HistorySummary(History):
    """Keeps the number of changes."""

    count = 0

    def __len__(self) -> int:
        return self.count


class _SessionSummary(Sessions):
    """Keeps the sessions and their sequence numbers, without the results."""

    def add_row(self, row: Any) -> None:
        super().add_row(row)
        number, *_ = row
        session = self._sessions[number]
        empty_answer = (0, 0, 0, 0, b"")
        session.answers = dict.fromkeys(session.answers, empty_answer)


class _IdempotencyKeySummary(IdempotencyKeys):
    """Keeps the keys and their times, without the results."""

    def _add(self, key: bytes, stored: StoredResult) -> None:
        stored_ms, *_ = stored
        self._results[key] = (stored_ms, 0, 0, 0, 0, b"", 0)
        self._order = [key]  # only the last key is needed, to check that the next row is not older

    def _add_hint_stamp(self, key: bytes, row: HintStampRow) -> None:
        pass


class _DeadlineSummary[N: (bytes, int)](DeadlineIndex[N]):
    """Keeps the count and the digest that the empty `index` would reach."""

    def __init__(self, index: DeadlineIndex[N]) -> None:
        super().__init__(index._tag)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def put(self, name: N, deadline: int) -> None:
        self._count += 1
        self.digest = (self.digest + self._hash(name, deadline)) & DIGEST_MASK


class _LeaseSummary(Leases):
    """Keeps the ids."""

    def __init__(self, deadlines: Deadlines) -> None:
        super().__init__(deadlines)
        self._ids = array("Q")

    def __len__(self) -> int:
        return len(self._ids)

    def __contains__(self, lease: int) -> bool:
        position = bisect_left(self._ids, lease)
        return position < len(self._ids) and self._ids[position] == lease

    def attach(self, lease: int, key: bytes) -> None:
        pass

    def add_row(self, row: Any) -> None:
        super().add_row(row)
        lease, ttl_ms, *_ = row
        self._ids.append(lease)
        self._ttls = {lease: ttl_ms}  # only the last lease is needed, to check that the next id is higher
        self._own.clear()
        self._owners.clear()


class _StreamSummary(Streams):
    """Keeps the names of the streams. Of the one that is being read, it keeps the consumers and the newest event."""

    _PLACEHOLDER: Final = Stream(b"")
    _event_count = 0

    @property
    def events(self) -> int:
        return self._event_count

    def _create(self, name: bytes) -> Stream:
        if self._streams:
            self._digest = self.digest  # hashes the previous stream, which is now complete
            previous, _ = self._digests.popitem()
            self._streams[previous] = self._PLACEHOLDER
        return super()._create(name)

    def _add_bytes(self, name: bytes, size: int) -> None:
        """The loader calls this after each event."""
        super()._add_bytes(name, size)
        self._event_count += 1
        del self._streams[name]._events[:-1]  # only the last event is needed, to check that the next id is higher

    def _on_group_changed(self, name: bytes, group: Group) -> None:
        """The loader calls this after each row of a group. A pending event is in the digest by now, and is dropped."""
        super()._on_group_changed(name, group)
        if group.pending:
            _, (consumer, _, _) = group.pending.popitem()
            group.consumers[consumer].pending.clear()


class _CollectionSummary(Collections):
    """Keeps a summary of the names."""

    def __init__(self, leases: Leases, deadlines: Deadlines, databases: DatabaseSizes) -> None:
        super().__init__(leases, deadlines, databases)
        self._table = _KeySummary(revision_of=lambda collection: collection.changed, placeholder=lambda _: Collection())
        self.get = self._table.get

    def _new_collection(self, kind: int) -> Collection:
        return _ListSummary() if kind == List.kind else _MemberSummary(TYPES[kind])


class _ListSummary(List):
    """Keeps the first and the last element, on which the digest of a list depends."""

    _count = 0

    def __len__(self) -> int:
        return self._count

    def load(self, flat: Sequence[Any]) -> None:
        super().load(flat)
        self._count += len(flat)
        if self.elements:
            self.elements = deque((self.elements[0], self.elements[-1]))


class _MemberSummary(Collection):
    """Keeps the length and the checksum of a hash, set or sorted set. Both are sums over its rows."""

    def __init__(self, collection_type: type[Collection]) -> None:
        super().__init__()
        self.kind = collection_type.kind  # type: ignore[misc]
        self._type = collection_type
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def load(self, flat: Sequence[Any]) -> None:
        part = self._type()
        part.load(flat)
        self._count += len(part)
        self.checksum += part.checksum
