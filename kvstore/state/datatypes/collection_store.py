"""All collections (lists, hashes, sets and sorted sets) by name, and the times to live of collections and streams.

A *hand-out* holds popped elements until their delivery to the client is confirmed.

C1. A collection is never empty: with its last element it is deleted.
C2. `version` counts the changes of all collections. The version of the last change is recorded for each collection and
    for recently deleted names. For names deleted earlier, `floor` is an upper bound. The guards (preconditions) of
    atomic batches are checked against these versions.
C3. A hand-out belongs to a lease that has no keys. If the lease ends first, the elements are put back. If the delivery
    is confirmed first, the lease ends. A time to live is stored as a deadline. Before feature level 8 it was a lease
    without keys, which remains until the leader converts it (`expiry`).
C4. A snapshot sees collections as they were when it began: while it is read, a collection is copied before its first
    change.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgpack

from kvstore.limits import REDIS_DATABASES
from kvstore.model.packing import pack
from kvstore.model.steps import LIST, SORTED_SET
from kvstore.state.base.databases import DatabaseSizes, database_of
from kvstore.state.base.digest import DIGEST_MASK, hash_bytes
from kvstore.state.base.keyspace import FrozenIteration, Keyspace
from kvstore.state.datatypes.collection_types import TYPES, Collection
from kvstore.state.lifetimes.expiry_deadlines import Deadlines
from kvstore.state.lifetimes.leases import Leases
from kvstore.util.shrinkage import shrink

# Part of the format: it decides whether a guard holds.
_DELETED_NAMES_MAX: Final = 16_384

_NAME_OVERHEAD_BYTES: Final = 600
_DELETED_NAME_BYTES: Final = 150
_HANDOUT_PART_BYTES: Final = 48
_ROW_PARTS_MAX: Final = 100
_ROW_BYTES_MAX: Final = 256 << 10
_SNAPSHOT_CHUNK_NAMES: Final = 100

# Kinds of snapshot rows.
_COLLECTION_ROW: Final = 0
_ELEMENTS_ROW: Final = 1
_DELETED_NAME_ROW: Final = 2
_HANDOUT_ROW: Final = 3
_STREAM_LEASE_ROW: Final = 4


class Handout(NamedTuple):
    """Popped elements that are kept until the client is known to have received them.

    `left` is 1 if they were popped from the left end. `elements` has the format of `Collection.flat`.
    """

    name: bytes
    kind: int
    left: int
    elements: tuple[Any, ...]

    @property
    def size(self) -> int:
        """Its memory in bytes, estimated."""
        return _NAME_OVERHEAD_BYTES + sum(len(part) for part in self.elements if type(part) is bytes)

    @property
    def overhead_bytes(self) -> int:
        """What `size` leaves out; it counts from feature level 9 on."""
        return len(self.name) + _HANDOUT_PART_BYTES * len(self.elements)


def _digest(*parts: Any) -> int:
    return hash_bytes(pack(parts))


class Collections:
    """All lists, hashes, sets and sorted sets by name, and the popped elements that await delivery (`Handout`).

    `bytes` estimates their memory. `filled` has the names of the collections that received elements, and `published`
    has the published (channel, message) pairs. `filled` and `published` are not replicated: the node drains them by
    calling `notify` after each log entry.
    """

    def __init__(self, leases: Leases, deadlines: Deadlines, databases: DatabaseSizes) -> None:
        self._databases = databases
        self._leases = leases
        self._deadlines = deadlines.others  # the deadlines of collections and streams
        self._emptied_deadlines = deadlines.emptied  # see `leave_deadline_to_handouts`

        self._table: Keyspace[Collection] = Keyspace()
        self._deleted: OrderedDict[bytes, int] = OrderedDict()  # name -> version, oldest first (C2)
        self._generation = 0  # the number of snapshots begun (C4)
        self._expiring: dict[int, bytes] = {}  # lease -> the name that expires with it
        self._stream_leases: dict[bytes, int] = {}
        self._handouts_of: dict[bytes, dict[int, None]] = {}  # name -> the leases of its hand-outs

        self.handouts: dict[int, Handout] = {}  # by lease
        self.handed_out = self._handouts_of.keys()
        """The names that have hand-outs."""
        self.handout_bytes = [0] * REDIS_DATABASES
        """The size of the hand-outs of each database."""

        self.get = self._table.get
        self.names = self._table.keys
        self.count = self._table.count

        self.version = 0  # counts all changes (C2)
        self.floor = 0  # the version of the last name that was dropped from `_deleted`
        self.digest = 0
        self.bytes = 0
        self.filled: dict[bytes, None] = {}
        self.published: list[tuple[bytes, bytes]] = []

    def __len__(self) -> int:
        return len(self._table)

    @property
    def deleted_names_bytes(self) -> int:
        """The estimated memory of the recently deleted names (C2)."""
        return _DELETED_NAME_BYTES * len(self._deleted) + sum(map(len, self._deleted))

    def changed_at(self, name: bytes) -> int:
        """The version at which the collection `name` last changed.

        If it was deleted so long ago that this is no longer recorded, returns an upper bound.
        """
        collection = self.get(name)
        return self._deleted.get(name, self.floor) if collection is None else collection.changed

    def notify(self, listeners: Iterable[Callable[..., None]]) -> None:
        """Tell each listener which names have received elements and which messages were published, then clear both."""
        for listener in listeners:
            listener(self.filled, self.published)
        self.filled.clear()
        self.published.clear()

    # -- changes

    def writable(self, collection: Collection, name: bytes) -> Collection:
        """Return a version of `collection` that may be changed: a copy if a snapshot is reading it, else itself.

        Call `store` after changing it.
        """
        if self._table.has_open_iteration and collection.generation != self._generation:
            collection = collection.copy()
            collection.generation = self._generation
            self._table.put(name, collection)
        return collection

    def store(self, name: bytes, collection: Collection) -> None:
        """Record a change of `collection`, which is new or was returned by `writable`."""
        if not len(collection):  # C1
            if self.get(name) is not None:
                detached = self.detach(name)
                self._set_lease(name, old=detached.lease, new=0)
            return

        self.version += 1
        collection.changed = self.version
        self._register_and_update_totals(name, collection)

    def _register_and_update_totals(self, name: bytes, collection: Collection) -> None:
        """Add `collection` to the table if it is new, and replace its share of the totals by its present one."""
        if self.get(name) is None:
            collection.generation = self._generation
            collection.counted_digest = 0
            collection.counted_size = 0
            collection.counted_overhead = 0
            self._table.put(name, collection)
            self._deleted.pop(name, None)
            shrink(self._deleted)
            if collection.lease:
                self._expiring[collection.lease] = name

        content = collection.content_digest() & DIGEST_MASK
        digest = _digest(name, collection.kind, collection.changed, collection.lease, len(collection), content)
        size = _NAME_OVERHEAD_BYTES + len(name) + collection.size
        overhead = collection.overhead_bytes
        self._add_to_totals(
            name,
            digest - collection.counted_digest,
            size - collection.counted_size,
            overhead - collection.counted_overhead,
        )
        collection.counted_digest = digest
        collection.counted_size = size
        collection.counted_overhead = overhead

    def _add_to_totals(self, name: bytes, digest: int, size: int = 0, overhead: int = 0) -> None:
        self.digest = (self.digest + digest) & DIGEST_MASK
        self.bytes += self._databases.add(name, size)  # `add` returns `size`
        if overhead:
            self._databases.add_overhead(name, overhead)

    def detach(self, name: bytes) -> Collection:
        """Remove the collection `name` and its deadline, and return the collection.

        Its lease is not ended, so that the caller can store the collection under a new name.
        """
        collection = self._table.remove(name)
        self._deadlines.pop(name)
        self._add_to_totals(name, -collection.counted_digest, -collection.counted_size, -collection.counted_overhead)
        self.touch(name)
        return collection

    def delete(self, name: bytes) -> None:
        """Delete the collection `name`, if it exists, and any elements popped from it that await delivery."""
        if self.get(name) is not None:
            self._set_lease(name, self.detach(name).lease, 0)  # removes the collection, and ends its lease
        for lease in list(self._handouts_of.get(name, ())):
            self.take_handout(lease)

    def touch(self, name: bytes) -> None:
        """Record that the stream or deleted collection `name` has changed, so that guards on that name fail."""
        self._databases.note_change(name)
        self.version += 1
        self._deleted.pop(name, None)  # so that the name moves to the end
        self._deleted[name] = self.version
        if len(self._deleted) > _DELETED_NAMES_MAX:
            _, self.floor = self._deleted.popitem(last=False)

    # -- times to live

    def lease_of(self, name: bytes) -> int:
        """The lease of the collection or stream of that name; 0 for none."""
        collection = self.get(name)
        return self._stream_leases.get(name, 0) if collection is None else collection.lease

    def has_ttl(self, name: bytes) -> bool:
        """Whether the collection or stream of that name has a deadline or a lease."""
        return self._deadlines.get(name) is not None or bool(self.lease_of(name))

    def expire(self, name: bytes, lease: int = 0, deadline: int | None = None) -> None:
        """Set the time to live of the collection or stream `name`, as a `lease` or as a `deadline`.

        With neither, the time to live is removed.
        """
        if deadline is None:
            self._deadlines.pop(name)
        else:
            self._deadlines.put(name, deadline)

        collection = self.get(name)
        if collection is None:  # the name holds a stream
            old_lease = self.detach_stream_lease(name)
            self._set_lease(name, old_lease, lease)
            self._add_stream_lease(name, lease)
            self.touch(name)
            return

        collection = self.writable(collection, name)
        self._set_lease(name, collection.lease, lease)
        collection.lease = lease
        self.store(name, collection)

    def detach_stream_lease(self, name: bytes) -> int:
        """Remove a stream's lease without ending it, and return it; 0 for none."""
        lease = self._stream_leases.pop(name, 0)
        if lease:
            self._add_to_totals(name, -_digest(name, lease))
        return lease

    def _add_stream_lease(self, name: bytes, lease: int) -> None:
        if lease:
            self._stream_leases[name] = lease
            self._expiring[lease] = name
            self._add_to_totals(name, _digest(name, lease))

    def _set_lease(self, name: bytes, old: int, new: int) -> None:
        """Make `name` expire with the lease `new` instead of `old`, which ends. Either may be 0 for none."""
        if old:
            del self._expiring[old]
            shrink(self._expiring)
            shrink(self._stream_leases)
            self._end_lease(old)
        if new:
            self._expiring[new] = name

    def _end_lease(self, lease: int) -> None:
        # A client can attach keys to any lease; such a lease runs until it expires.
        if not self._leases.count(lease):
            self._leases.end(lease)

    def name_of(self, lease: int) -> bytes | None:
        """The name of the collection or stream that uses `lease`; None if there is none.

        The lease is either its time to live, or holds elements that were popped from it and await delivery.
        """
        handout = self.handouts.get(lease)
        return self._expiring.get(lease) if handout is None else handout.name

    # -- hand-outs

    def add_handout(self, lease: int, handout: Handout) -> None:
        """Keep the popped elements in `handout` until `lease` ends."""
        self.handouts[lease] = handout
        self._handouts_of.setdefault(handout.name, {})[lease] = None
        self.handout_bytes[database_of(handout.name)] += handout.size
        self._add_to_totals(handout.name, _digest(lease, *handout), handout.size, handout.overhead_bytes)

    def leave_deadline_to_handouts(self, name: bytes, deadlines: Deadlines) -> None:
        """The collection `name` is about to disappear. Keep its deadline if it has hand-outs (rule D7)."""
        if name not in self._handouts_of:
            return

        deadline = self._deadlines.get(name)
        # A time to live from before feature level 8 is a lease. Only the leader knows how much of it is left, so it
        # starts again, as it does with a new leader.
        if deadlines.running and (ttl_ms := self._leases.ttl_ms(self.lease_of(name))):
            deadline = deadlines.after(ttl_ms, name)

        if deadline is None:
            self._emptied_deadlines.pop(name)  # an earlier collection of this name may have left one
        else:
            self._emptied_deadlines.put(name, deadline)

    def take_handout(self, lease: int) -> Handout | None:
        """End `lease`, and remove and return the popped elements that it holds; None if it holds none."""
        handout = self.handouts.pop(lease, None)
        if handout is None:
            return None

        siblings = self._handouts_of[handout.name]
        del siblings[lease]
        if not siblings:
            del self._handouts_of[handout.name]
            self._emptied_deadlines.pop(handout.name)

        self.handout_bytes[database_of(handout.name)] -= handout.size
        self._add_to_totals(handout.name, -_digest(lease, *handout), -handout.size, -handout.overhead_bytes)
        for table in (self.handouts, self._handouts_of, siblings):
            shrink(table)
        self._end_lease(lease)
        return handout

    # -- snapshots

    def header(self) -> list[int]:
        """The versions and counts for a snapshot's header."""
        counts = [len(self), len(self._deleted), len(self.handouts), len(self._stream_leases)]
        return [self.version, self.floor, *counts]

    def rows(self) -> tuple[FrozenIteration[Collection], Iterator[tuple[Any, ...]]]:
        """Begin a snapshot of the collections. Returns (iteration, snapshot rows).

        The rows are read lazily through the copy-on-write iteration, which the caller must close.
        """
        self._generation += 1
        iteration = self._table.iterate_frozen()
        rows = _snapshot_rows(
            iteration, list(self._deleted.items()), list(self.handouts.items()), self._stream_leases.copy()
        )
        return iteration, rows

    def loader(self) -> tuple[Callable[[Any], None], Callable[[], None]]:
        """Return two functions: one loads a snapshot row, the other must be called after the last row.

        Both raise ValueError, TypeError or KeyError for malformed rows.
        """
        loader = _Loader(self)
        return loader.add, loader.finish

    def _new_collection(self, kind: int) -> Collection:
        return TYPES[kind]()


def _snapshot_rows(
    iteration: FrozenIteration[Collection],
    deleted: list[tuple[bytes, int]],
    handouts: list[tuple[int, Handout]],
    stream_leases: dict[bytes, int],
) -> Iterator[tuple[Any, ...]]:
    while not iteration.done:
        # Each collection counts as one byte, so that only the number of names limits a chunk.
        chunk = iteration.chunk(_SNAPSHOT_CHUNK_NAMES, _SNAPSHOT_CHUNK_NAMES, lambda _name, _collection: 1)
        for name, collection in chunk:
            yield (_COLLECTION_ROW, name, collection.kind, collection.changed, collection.lease)
            yield from _element_rows(collection)
    iteration.close()

    for name, version in deleted:
        yield (_DELETED_NAME_ROW, name, version)
    for lease, handout in handouts:
        yield (_HANDOUT_ROW, lease, handout.name, handout.kind, handout.left, msgpack.packb(handout.elements))
    for name, lease in sorted(stream_leases.items()):
        yield (_STREAM_LEASE_ROW, name, lease)


def _element_rows(collection: Collection) -> Iterator[tuple[int, bytes]]:
    parts: list[Any] = []
    size = 0
    for part in collection.flat():
        parts.append(part)
        size += len(part) if type(part) is bytes else 0
        # Members alternate with their values or scores, and a row must not split such a pair.
        if len(parts) % 2 == 0 and (len(parts) >= _ROW_PARTS_MAX or size >= _ROW_BYTES_MAX):
            yield (_ELEMENTS_ROW, msgpack.packb(parts))
            parts = []
            size = 0
    if parts:
        yield (_ELEMENTS_ROW, msgpack.packb(parts))


class _Loader:
    """Builds `Collections` from snapshot rows."""

    def __init__(self, collections: Collections) -> None:
        self._collections = collections
        # The collection that the next rows of elements belong to. Names arrive in ascending order.
        self._name = b""
        self._collection: Collection | None = None

    def add(self, row: Any) -> None:
        kind, *parts = row
        if kind == _ELEMENTS_ROW and self._collection is not None:
            self._collection.load(msgpack.unpackb(parts[0]))
            return

        self.finish()  # any other row ends the elements of a collection
        collections = self._collections
        if kind == _COLLECTION_ROW:
            name, collection_kind, changed, lease = parts
            _check_row(type(name) is bytes and name > self._name and self._is_version(changed))
            _check_row(lease == 0 or self._is_unused_lease(lease))
            self._name = name
            self._collection = collections._new_collection(collection_kind)
            self._collection.changed = changed
            self._collection.lease = lease
        elif kind == _DELETED_NAME_ROW:
            name, version = parts
            _check_row(type(name) is bytes and self._is_version(version))
            collections._deleted[name] = version
        elif kind == _HANDOUT_ROW:
            lease, name, collection_kind, left, packed = parts
            _check_row(self._is_unused_lease(lease) and type(name) is bytes and collection_kind in (LIST, SORTED_SET))
            elements = msgpack.unpackb(packed, use_list=False)
            TYPES[collection_kind]().load(elements)  # only to validate them
            collections.add_handout(lease, Handout(name, collection_kind, left, elements))
        else:
            name, lease = parts
            _check_row(kind == _STREAM_LEASE_ROW and type(name) is bytes and self._is_unused_lease(lease))
            collections._add_stream_lease(name, lease)

    def finish(self) -> None:
        """Store the collection whose elements were being read."""
        if self._collection is not None:
            _check_row(len(self._collection) > 0)
            self._collections._register_and_update_totals(self._name, self._collection)
            self._collection = None

    def _is_version(self, version: Any) -> bool:
        return type(version) is int and 0 < version <= self._collections.version

    def _is_unused_lease(self, lease: Any) -> bool:
        return lease in self._collections._leases and self._collections.name_of(lease) is None


def _check_row(holds: bool) -> None:
    if not holds:
        raise ValueError("malformed row of a collection")
