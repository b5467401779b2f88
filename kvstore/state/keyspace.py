"""Records and tombstones: their encodings, their digest, a sorted map of them, and copy-on-write iteration."""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from hashlib import blake2b
from itertools import count, islice
from struct import Struct
from typing import Final, Generic, TypeVar, cast

from sortedcontainers import SortedList

from kvstore.model.primitives import Stamp, successor
from kvstore.model.results import Record

# The digest: 64 bits that say whether two nodes hold the same content, kept up to date by every applied operation.
#
# It is the sum modulo 2^64 of one hash for each record and each tombstone. A sum can be corrected in place (take the
# old hash out, put the new one in), does not depend on the order of the operations, and, unlike exclusive or, notices
# an entry that is counted twice.
#
# The hash is BLAKE2b with 8 bytes of output, over everything that an entry consists of. CRC32C was measured against it.
# A CRC is linear: if plain CRCs are combined by exclusive or, swapping the values of two keys goes unnoticed. With the
# mixing that prevents this it takes as long for common values (100 bytes: 570 ns against 600 ns; 1 MiB: 40 us against
# 1.1 ms), and a value still counts with 32 bits only. Each entry keeps its hash, so that an overwritten value is never
# hashed again; that costs 8 bytes a key.

DIGEST_MASK: Final = (1 << 64) - 1

RawStamp = tuple[int, int, str, int]
"""A stamp as a plain tuple, which the garbage collector stops tracking; that matters with a million records."""

_RECORD: Final = 1
_TOMBSTONE: Final = 2

_EMPTY: Final = blake2b(digest_size=8)

# Variable fields are length-prefixed, so that different entries never have the same bytes.
_pack_stamp = Struct("<QQQI").pack
_pack_record = Struct("<BIQQQQ").pack
_pack_tombstone = Struct("<BIQ").pack

TombstoneHash = Callable[[bytes, int], int]


def raw_stamp(stamp: Stamp) -> RawStamp:
    """`stamp` as a plain tuple."""
    ms, counter, node, sequence = stamp
    return (ms, counter, node, sequence)


def tombstone_hasher(stamp: RawStamp) -> TombstoneHash:
    """A function (key, revision) -> hash, for tombstones that carry `stamp`."""
    base = _stamped(stamp)

    def tombstone_hash(key: bytes, revision: int) -> int:
        state = base.copy()
        state.update(_pack_tombstone(_TOMBSTONE, len(key), revision) + key)
        return int.from_bytes(state.digest(), "little")

    return tombstone_hash


def _stamped(stamp: RawStamp) -> blake2b:
    ms, counter, node, sequence = stamp
    name = node.encode()
    state = _EMPTY.copy()
    state.update(_pack_stamp(ms, counter, sequence, len(name)) + name)
    return state


# The forms of records and tombstones: plain tuples to work with; a record is packed into one `bytes` where it is kept.
#
# Records are most of a node's memory, and as a tuple the numbers in one take more than a common value. There are two
# layouts: one for what was put once and then left alone, as most keys of a large store are, and one for the rest. A
# record that fits neither stays a tuple: stamps out of range, and values so long that a copy would cost more than it
# saves.
#
# Tuples never are NamedTuples: the garbage collector stops tracking plain ones, so that its full collections do not
# walk millions of objects.

RawRecord = tuple[bytes, int, int, int, int, RawStamp, int]
"""(value, create_revision, mod_revision, version, lease, stamp, hash)"""

RawTombstone = tuple[RawStamp, int, int]
"""(stamp, revision, hash)"""

PackedRecord = object
"""A record in its stored form; opaque outside this module."""

KEY_OVERHEAD_BYTES: Final = 256
"""What a record takes in memory besides its key and value."""

RecordPacker = Callable[[bytes, bytes, int, int, int, int], tuple[PackedRecord, int]]

PACKED_VALUE_BYTES_MAX: Final = 4_096

# Both layouts begin with layout, node and clock. A record that was put once continues with hash, mod_revision, value;
# any other with sequence, hash, create_revision, mod_revision, version, lease, value.
_ONCE: Final = 0
_WHOLE: Final = 1
_pack_once = Struct("<BHQ").pack
_pack_whole = Struct("<BHQQ").pack
_unpack_once = Struct("<BHQQQ").unpack_from
_unpack_whole = Struct("<BHQQQQQQQ").unpack_from
_unpack_stamp = Struct("<BHQQ").unpack_from
_unpack_once_metadata = Struct("<11xQQ").unpack_from
_unpack_whole_metadata = Struct("<19xQQQQQ").unpack_from
_ONCE_BYTES: Final = 27
_WHOLE_BYTES: Final = 59

# The positions of these numbers in the hashed bytes.
_MOD_REVISION: Final = slice(13, 21)
_REVISIONS: Final = slice(5, None)

# The clock of a stamp: its milliseconds above its counter.
_MS_MAX: Final = (1 << 44) - 1
_COUNTER_BITS: Final = 20
_COUNTER_MAX: Final = (1 << _COUNTER_BITS) - 1

# The node names of stamps, interned as numbers and shared by all states in this process.
_NODES_MAX: Final = 1 << 16
_NAMES: Final[dict[int, str]] = {}
_NUMBERS: Final[dict[str, int]] = {}
_next_number = count().__next__


def _node_number(node: str) -> int | None:
    """The number of `node`; None once there are too many names."""
    number = _next_number()
    if number >= _NODES_MAX:
        return None
    # Two threads that load snapshots may come here at once. Then a name has two numbers, and both stand for it.
    _NAMES[number] = node
    return _NUMBERS.setdefault(node, number)


def record_packer(stamp: RawStamp) -> RecordPacker:
    """A function (key, value, create_revision, mod_revision, version, lease) -> (record as it is kept, hash), for
    records that carry `stamp`.

    One for all operations of an envelope: the stamp is hashed and packed once.
    """
    base = _stamped(stamp)
    ms, counter, node, sequence = stamp
    value_bytes_max, once, whole = -1, b"", b""
    number = _NUMBERS.get(node)
    if number is None:
        number = _node_number(node)
    if number is not None and ms <= _MS_MAX and counter <= _COUNTER_MAX:
        value_bytes_max = PACKED_VALUE_BYTES_MAX
        clock = ms << _COUNTER_BITS | counter
        whole = _pack_whole(_WHOLE, number, clock, sequence)
        once = b"" if sequence else _pack_once(_ONCE, number, clock)

    def pack(
        key: bytes, value: bytes, create_revision: int, mod_revision: int, version: int, lease: int
    ) -> tuple[PackedRecord, int]:
        numbers = _pack_record(_RECORD, len(key), create_revision, mod_revision, version, lease)
        state = base.copy()
        state.update(numbers + key)
        state.update(value)
        digest = state.digest()
        summand = int.from_bytes(digest, "little")
        if len(value) > value_bytes_max:
            return (value, create_revision, mod_revision, version, lease, stamp, summand), summand
        if version == 1 and once and not lease and create_revision == mod_revision:
            return once + digest + numbers[_MOD_REVISION] + value, summand
        return whole + digest + numbers[_REVISIONS] + value, summand

    return pack


def metadata(record: PackedRecord) -> tuple[int, int, int, int, int]:
    """(create_revision, mod_revision, version, lease, hash) of a record."""
    if isinstance(record, bytes):
        if record[0] == _ONCE:
            digest, mod_revision = _unpack_once_metadata(record)
            return mod_revision, mod_revision, 1, 0, digest
        digest, create_revision, mod_revision, version, lease = _unpack_whole_metadata(record)
        return create_revision, mod_revision, version, lease, digest
    _, create_revision, mod_revision, version, lease, _, digest = cast(RawRecord, record)
    return create_revision, mod_revision, version, lease, digest


def record_stamp(record: PackedRecord) -> RawStamp:
    """The stamp of a record."""
    if isinstance(record, bytes):
        _, node, clock, sequence = _unpack_stamp(record)
        return clock >> _COUNTER_BITS, clock & _COUNTER_MAX, _NAMES[node], sequence if record[0] else 0
    return cast(RawRecord, record)[5]


def value_bytes(record: PackedRecord) -> int:
    """The length of a record's value."""
    if isinstance(record, bytes):
        return len(record) - (_ONCE_BYTES if record[0] == _ONCE else _WHOLE_BYTES)
    return len(cast(RawRecord, record)[0])


def stored_bytes(key: bytes, record: PackedRecord) -> int:
    """An estimate of the memory that a key takes with its record."""
    return KEY_OVERHEAD_BYTES + len(key) + value_bytes(record)


_new: Final = tuple.__new__


def record_of(record: PackedRecord) -> Record:
    """Unpack a stored record into a public `Record`."""
    # tuple.__new__, because the NamedTuple constructor would add 50% to the cost of each key read.
    if isinstance(record, bytes):
        if record[0] == _ONCE:
            _, node, clock, _, mod = _unpack_once(record)
            stamp = _new(Stamp, (clock >> _COUNTER_BITS, clock & _COUNTER_MAX, _NAMES[node], 0))
            return _new(Record, (record[_ONCE_BYTES:], mod, mod, 1, 0, stamp))
        _, node, clock, sequence, _, create, mod, version, lease = _unpack_whole(record)
        stamp = _new(Stamp, (clock >> _COUNTER_BITS, clock & _COUNTER_MAX, _NAMES[node], sequence))
        return _new(Record, (record[_WHOLE_BYTES:], create, mod, version, lease, stamp))
    value, create, mod, version, lease, raw, _ = cast(RawRecord, record)
    return _new(Record, (value, create, mod, version, lease, _new(Stamp, raw)))


# A walk over a sorted map as it was at one moment, a chunk at a time, while the map goes on changing.
#
# Copy on write, key by key. The walk has a cursor: keys below it have been visited, and may change freely. The first
# change of a key at or above the cursor saves its old value (or that it was absent). A chunk is made of the present
# keys and of the removed ones, in order, where a saved value overrides the present one. So no step takes longer than a
# chunk, and memory grows only with what is changed during the walk.

V = TypeVar("V")


class _Absent:
    """The type of the mark for keys that did not exist when the walk began."""


_ABSENT: Final = _Absent()


class Walk(Generic[V]):
    """One walk; made by `Keyspace.walk`. `done` turns true once every key has been delivered."""

    __slots__ = ("_cursor", "_ended", "_keys", "_removed", "_saved", "_values", "done")

    def __init__(self, keys: "SortedList[bytes]", values: Mapping[bytes, V], ended: Callable[[], None]) -> None:
        self._keys = keys
        self._values = values
        self._ended = ended
        self._cursor = b""
        self._saved: dict[bytes, V | _Absent] = {}
        self._removed: SortedList[bytes] = SortedList()
        self.done = False

    @property
    def held(self) -> int:
        """The number of old values and removed keys saved for this walk."""
        return len(self._saved) + len(self._removed)

    def before_put(self, key: bytes) -> None:
        """`key` is about to get another value."""
        if key >= self._cursor and key not in self._saved:
            self._saved[key] = self._values.get(key, _ABSENT)

    def before_remove(self, key: bytes) -> None:
        """`key` is about to be removed."""
        if key < self._cursor or key not in self._values:
            return
        if self._saved.setdefault(key, self._values[key]) is _ABSENT:
            del self._saved[key]
        elif key not in self._removed:
            self._removed.add(key)

    def chunk(self, count_max: int, bytes_max: int, size: Callable[[bytes, V], int]) -> list[tuple[bytes, V]]:
        """The next keys and values in order: at most `count_max`, of at most `bytes_max` by `size`; one always fits.

        May be shorter, even empty, before the end: keys that are younger than the walk are stepped over, and count
        as work.
        """
        present = list(islice(self._keys.irange(self._cursor), count_max))
        removed = list(islice(self._removed.irange(self._cursor), count_max)) if self._removed else []
        candidates = sorted({*present, *removed}) if removed else present
        entries: list[tuple[bytes, V]] = []
        room = bytes_max
        passed = 0
        # Truncating both lists omits no key: each list's `count_max` keys precede all keys beyond its end.
        for key in candidates[:count_max]:
            value = self._saved[key] if key in self._saved else self._values[key]
            if not isinstance(value, _Absent):
                room -= size(key, value)
                if room < 0 and entries:
                    break
                entries.append((key, value))
            passed += 1
        self.done = passed == len(candidates) and max(len(present), len(removed)) < count_max
        self._pass(candidates[:passed])
        return entries

    def close(self) -> None:
        """Release all saved values. Idempotent."""
        if self._ended is not _nothing:
            ended, self._ended = self._ended, _nothing
            self._saved.clear()
            self._removed.clear()
            ended()

    def _pass(self, keys: list[bytes]) -> None:
        if keys:
            self._cursor = successor(keys[-1])
        if self._saved:
            for key in keys:
                if self._saved.pop(key, _ABSENT) is not _ABSENT:
                    self._removed.discard(key)


def _nothing() -> None:
    pass


# A sorted map from keys to values: a dict for lookups, a sorted list of keys for ranges.
#
# Counting is bisection, paging is lazy. At most one `Walk` at a time sees the map as it was when the walk began; every
# change goes through `put` and `remove`, which save the values that it has not visited yet.


class Keyspace(Generic[V]):
    """`by_age=True` makes `oldest` cheap, for a little more memory: keys are then also kept in order of insertion."""

    __slots__ = ("_keys", "_values", "_walk", "get")

    def __init__(self, *, by_age: bool = False) -> None:
        # Finding the first key of a plain dict is slow once many before it were removed; an OrderedDict has no holes.
        self._values: dict[bytes, V] = OrderedDict() if by_age else {}
        self._keys: SortedList[bytes] = SortedList()
        self._walk: Walk[V] | None = None
        self.get = self._values.get

    def __len__(self) -> int:
        return len(self._values)

    def put(self, key: bytes, value: V) -> None:
        """Set `key` to `value`."""
        if self._walk is not None:
            self._walk.before_put(key)
        if key not in self._values:
            self._keys.add(key)
        self._values[key] = value

    def load(self, values: Mapping[bytes, V]) -> None:
        """Add new keys in bulk to a map that is being loaded. Until `finish_loading` only `get` and `len` see them."""
        self._values.update(values)

    def finish_loading(self) -> None:
        """Index the keys, all at once."""
        self._keys = SortedList(self._values)

    def remove(self, key: bytes) -> V:
        """Remove `key` and return its value. Raises KeyError if it is absent."""
        if self._walk is not None:
            self._walk.before_remove(key)
        value = self._values.pop(key)
        self._keys.remove(key)
        return value

    def interned(self, key: bytes) -> bytes:
        """The map's own object for `key`, so that another index shares it. Raises KeyError if it is absent."""
        if key not in self._values:
            raise KeyError(key)
        return next(self._keys.irange(key))

    def oldest(self) -> bytes:
        """The existing key that was inserted first. Raises StopIteration if there is none."""
        return next(iter(self._values))

    def count(self, start: bytes, end: bytes | None) -> int:
        """The number of keys from `start` up to `end` (exclusive; None: no upper bound). Logarithmic."""
        low = self._keys.bisect_left(start)
        high = len(self._keys) if end is None else self._keys.bisect_left(end)
        return max(0, high - low)

    def keys(
        self, start: bytes, end: bytes | None, *, after: bytes | None = None, reverse: bool = False
    ) -> Iterator[bytes]:
        """The keys from `start` up to `end` (exclusive; None: no upper bound), lazily; not to be held across a change.

        `after` resumes beyond that key, in the direction of travel.
        """
        start, end = span(start, end, after=after, reverse=reverse)
        return self._keys.irange(start, end, inclusive=(True, False), reverse=reverse)

    def walk(self) -> Walk[V]:
        """A walk over the map as it is now. Close it: until then every first change of a key keeps the old value."""
        if self._walk is not None:
            raise RuntimeError("a walk over this map is under way")
        self._walk = Walk(self._keys, self._values, self._walk_ended)
        return self._walk

    @property
    def walked(self) -> bool:
        """True while a walk is open."""
        return self._walk is not None

    def _walk_ended(self) -> None:
        self._walk = None


def span(start: bytes, end: bytes | None, *, after: bytes | None, reverse: bool) -> tuple[bytes, bytes | None]:
    """What is left of a range beyond `after`, in the direction of travel."""
    if after is not None:
        if reverse:
            end = after if end is None else min(after, end)
        else:
            start = max(start, successor(after))
    return start, end
