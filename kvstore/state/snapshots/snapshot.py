"""Serialization of the replicated state as a stream of frames, and loading it back.

A frame is a msgpack array `[type, payload]`, bounded by SNAPSHOT_FRAME_RECORDS and SNAPSHOT_FRAME_BYTES_MAX (a single
larger row travels alone). In this order:

    0 header      a map, see `_header`; what is reserved for later is empty or 0
    1 records     [[key, value, create_revision, mod_revision, version, lease, stamp], ...], keys rising over all frames
                  in format 5 [keys, their records as `records` stores them, [[node number, node name], ...]]
    2 tombstones  [[key, stamp, revision], ...], keys rising over all frames; [key, stamp, revision, expired_ms] for
                  one that has the stamp of its expired value
    3 sessions    [[number, used_ms, floor, [[sequence, digest, status, revision, version, detail], ...]], ...], by use;
                  the owning user, if any, is the detail of sequence 0; from format 6 on, a large one has several rows
    4 idempotency keys  [[key, ms, digest, status, revision, version, detail, 1 for a hint], ...], by age;
                  from format 8 on, a hint may have a further field [hash of its key, stamp, floor], see `hint_stamps`
    5 origins     [[node, epoch, mark], ...], by last use
    6 runs        [[node, epoch, start, count, status, revision], ...], results of hints
    7 leases      [[id, ttl_ms], ...], rising; [id, ttl_ms, 1] for one that is its key's own;
                  in format 5, [id, ttl_ms, user] for one with an owner
    8 history     [[revision, key, prior, record before | None], ...], in the order of the changes
    9 auth        rows of `auth`: users, roles, signing keys. These are secrets
   10 streams     rows of `stream_store`: each stream with its events and groups
   11 collections rows of `collection_store`: lists, hashes, sets and sorted sets, hand-outs, leases of streams
   12 deadlines   rows of `expiry_deadlines`: of strings, other keys and leases, and in format 5 of emptied collections
   20 caches      rows of `lifetimes.cache`: the keys of databases that evict, with their last use; from format 5 on
   21 value stamps  [[key, stamp, revision], ...], see `value_stamps`; from format 6 on
   22 delete marks  [[position, key | [start, end], stamp], ...], keys and then ranges, by age; from format 7 on

A state that never had users or roles has neither auth frames nor the header field `auth`, so that older versions can
read it; likewise for streams, collections and deadlines. The format is 8 from feature level 13 on, 7 at level 12, 6 at
level 11, and 5 from level 9 on. Below that it is 4 once the expiry clock runs, else 3.

A change's new record is not written: it is the old record of the key's next change, or the current record.
Records, tombstones and collections are read incrementally while they change (copy on write). The rest is copied at
once.

The same contents give the same bytes, unless they changed while the frames were being read. Then only the division into
frames differs, and a frame may be empty. The code that stores the frames adds checksums. The loader here recomputes the
counts and the digest, and compares them with the header. Hashing the records takes most of that time. So a node that
loads its own snapshot adds up their stored hashes instead, and verifies those once it serves.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, groupby
from operator import lt
from types import MappingProxyType
from typing import Any, Final

import msgpack

from kvstore.errors import UnknownFeatureLevel
from kvstore.limits import SNAPSHOT_FRAME_BYTES_MAX, SNAPSHOT_FRAME_RECORDS
from kvstore.model.features import (
    DELETE_MARKS,
    EXPIRY_KEEPS_STAMP,
    FEATURE_LEVEL,
    HINT_STAMPS,
    SPLIT_SESSIONS,
    VALUE_STAMPS,
    check_known,
)
from kvstore.model.primitives import DATABASE_PREFIXES
from kvstore.state.base.databases import database_of
from kvstore.state.base.digest import DIGEST_MASK, RawStamp, parse_stamp, tombstone_hasher
from kvstore.state.base.records import (
    KEY_OVERHEAD_BYTES,
    PackedRecord,
    RawTombstone,
    are_intact,
    metadata,
    node_names,
    record_of,
    record_packer,
    record_stamp,
    totals,
    value_bytes,
    with_local_nodes,
)
from kvstore.state.contents import Contents
from kvstore.state.effects import value_stamps
from kvstore.state.lifetimes.cache import Cache
from kvstore.state.ordering.clock_steps import ClockSteps
from kvstore.state.ordering.history import RawChange

FORMAT: Final = 8
_FORMAT_WITH_DELETE_MARKS: Final = 7
_FORMAT_WITH_VALUE_STAMPS: Final = 6
_FORMAT_WITH_STORED_RECORDS: Final = 5
_FORMAT_WITH_DEADLINES: Final = 4
_FORMAT_WITHOUT_DEADLINES: Final = 3

_HEADER: Final = 0
_RECORDS: Final = 1
_TOMBSTONES: Final = 2
_SESSIONS: Final = 3
_IDEMPOTENCY_KEYS: Final = 4
_ORIGINS: Final = 5
_HINT_RESULTS: Final = 6
_LEASES: Final = 7
_HISTORY: Final = 8
_AUTH: Final = 9
_STREAMS: Final = 10
_COLLECTIONS: Final = 11
_DEADLINES: Final = 12
_CACHES: Final = 20
_VALUE_STAMPS: Final = 21
_DELETE_MARKS: Final = 22

# The first field of a row of deadlines.
_STRING_DEADLINE: Final = 0
_OTHER_KEY_DEADLINE: Final = 1
_LEASE_DEADLINE: Final = 2
_EMPTIED_DEADLINE: Final = 3

# Header fields that are verified against the frames that follow.
_VERIFIED_FIELDS: Final = (
    "records",
    "tombstones",
    "digest",
    "sessions",
    "idempotency_keys",
    "origins",
    "runs",
    "leases",
    "history",
)

# Parts of the header that are absent while the state has nothing of their kind.
_OPTIONAL_FIELDS: Final = frozenset(
    {"auth", "streams", "collections", "clock_steps", "deadlines", "caches", "uncounted"}
)

# All that a record has besides key and value: seven integers, a node name, and msgpack's own bytes.
_ROW_OVERHEAD_BYTES: Final = 400
_FRAME_OVERHEAD_BYTES: Final = 8
_MANY_DEADLINES_SHARE: Final = 0.1  # of the records

# A frame of rows is loaded in slices of about this size. Larger frames have long values, which cost little per byte.
_SLICE_BYTES: Final = 16 << 10
_FRAME_SLICES_MAX: Final = 16


class SnapshotActive(Exception):
    """An earlier snapshot of this machine is still being read; only one can be open at a time."""


class CorruptSnapshot(Exception):
    """The frames are malformed, incomplete, or of an unknown format."""


def snapshot(contents: Contents) -> Generator[bytes, None, None]:
    """Generate the frames of `contents` as they are at this call, even if they change while the frames are read.

    Raises SnapshotActive at once if an earlier snapshot is still open. Closing or dropping the generator ends the
    snapshot.
    """
    if contents.records.has_open_iteration or contents.tombstones.has_open_iteration:
        raise SnapshotActive("another snapshot is open; finish or close it first")

    frames = _frames(contents)
    # Run to the first yield: an unstarted generator captures no state, and does not clean up when closed.
    next(frames)
    return frames


def _frames(contents: Contents) -> Generator[bytes, None, None]:
    """Capture every section, yield an empty placeholder for `snapshot`, and then yield the frames."""
    fields = _header(contents)
    header = _pack(_HEADER, fields)
    encode_records = _stored_records if fields["format"] >= _FORMAT_WITH_STORED_RECORDS else _record_rows
    copies = _copied_sections(contents)
    auth = [*contents.auth.rows()]
    history = contents.history.rows()
    delete_marks = ((position, *mark) for position, mark in enumerate(contents.delete_marks.rows()))
    streams = contents.streams.rows()
    deadlines = contents.deadlines.rows()
    caches = [cache.rows() for cache in contents.caches.values()]
    records = contents.records.iterate_frozen()
    tombstones = contents.tombstones.iterate_frozen()
    stamps = contents.value_stamps.iterate_frozen()
    walk, collections = contents.collections.rows()
    try:
        yield b""
        yield header
        while not records.done:
            # Well below the bound, because requests wait while a frame is built, checked or loaded.
            entries = records.chunk(SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_BYTES_MAX // 8, _record_size)
            yield _pack(_RECORDS, encode_records(entries))
        records.close()
        while not tombstones.done:
            tombstone_rows = tombstones.chunk(
                SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_BYTES_MAX - _ROW_OVERHEAD_BYTES, _tombstone_size
            )
            yield _pack(_TOMBSTONES, [_tombstone_row(key, tombstone) for key, tombstone in tombstone_rows])
        for frame_type, rows, rows_max in copies:
            yield from _row_frames(frame_type, rows, rows_max)
        for frame_type, rows in (
            (_HISTORY, map(_change_row, history)),
            (_AUTH, auth),
            (_STREAMS, streams),
            (_COLLECTIONS, collections),
            (_DEADLINES, deadlines),
            (_CACHES, chain.from_iterable(caches)),
        ):
            yield from _row_frames(frame_type, rows, SNAPSHOT_FRAME_RECORDS)
        while not stamps.done:
            if entries := stamps.chunk(SNAPSHOT_FRAME_RECORDS, SNAPSHOT_FRAME_BYTES_MAX, _record_size):
                yield _pack(_VALUE_STAMPS, [(key, record_stamp(entry), metadata(entry)[1]) for key, entry in entries])
        yield from _row_frames(_DELETE_MARKS, delete_marks, SNAPSHOT_FRAME_RECORDS)
    finally:
        stamps.close()
        records.close()
        tombstones.close()
        walk.close()


def _copied_sections(contents: Contents) -> list[tuple[int, Iterable[Any], int]]:
    """(frame type, rows, rows per frame) of each section that is copied when the snapshot begins."""
    origins = contents.origins.copy()
    sessions = contents.sessions.rows(split=contents.feature_level >= SPLIT_SESSIONS)
    return [
        # A session can hold a thousand answers.
        (_SESSIONS, sessions, max(SNAPSHOT_FRAME_RECORDS // 10, 1)),
        (_IDEMPOTENCY_KEYS, contents.idempotency_keys.copy().rows(), SNAPSHOT_FRAME_RECORDS),
        (_ORIGINS, origins.rows(), SNAPSHOT_FRAME_RECORDS),
        (_HINT_RESULTS, origins.runs(), SNAPSHOT_FRAME_RECORDS),
        (_LEASES, contents.leases.rows(), SNAPSHOT_FRAME_RECORDS),
    ]


def _row_frames(frame_type: int, rows: Iterable[Any], rows_max: int) -> Iterator[bytes]:
    """Encode `rows` as frames that are bounded in rows and in bytes."""
    packer = msgpack.Packer()
    frame_head = packer.pack_array_header(2) + packer.pack(frame_type)

    def frame_of(chunk: list[bytes]) -> bytes:
        return b"".join((frame_head, packer.pack_array_header(len(chunk)), *chunk))

    chunk: list[bytes] = []
    size = _FRAME_OVERHEAD_BYTES
    for row in map(packer.pack, rows):
        if chunk and (len(chunk) == rows_max or size + len(row) > SNAPSHOT_FRAME_BYTES_MAX):
            yield frame_of(chunk)
            chunk = []
            size = _FRAME_OVERHEAD_BYTES
        chunk.append(row)
        size += len(row)
    if chunk:
        yield frame_of(chunk)


def _change_row(change: RawChange) -> tuple[Any, ...]:
    revision, key, _, before, prior = change
    return revision, key, prior, None if before is None else record_of(before)


def _header(contents: Contents) -> dict[str, Any]:
    return {
        "format": _format(contents.settings, has_deadlines=contents.deadlines.running),
        "index": contents.index,
        "term": contents.term,
        "revision": contents.revision,
        "last_stamp": contents.last_stamp,
        "stamp_floor": contents.stamp_floor,
        "settings": dict(sorted(contents.settings.items())),
        "digest": contents.total_digest(),
        "records": len(contents.records),
        "tombstones": len(contents.tombstones),
        "sessions": len(contents.sessions),
        "sessions_next": contents.sessions.next_number,
        "idempotency_keys": len(contents.idempotency_keys),
        "origins": len(contents.origins),
        "runs": contents.origins.runs_total,
        "leases": len(contents.leases),
        "leases_next": contents.leases.next_id,
        "history": len(contents.history),
        "compaction_revision": contents.history.compacted,
        **_optional_header_fields(contents),
    }


def _optional_header_fields(contents: Contents) -> dict[str, Any]:
    """Those of _OPTIONAL_FIELDS that the state needs."""
    fields: dict[str, Any] = {}
    auth = contents.auth
    streams = contents.streams
    if auth.revision:
        fields["auth"] = {
            "enabled": auth.enabled,
            "revision": auth.revision,
            "users": len(auth.users),
            "roles": len(auth.roles),
        }
    if len(streams):
        fields["streams"] = [len(streams), streams.events, streams.bytes]
    if contents.clock_steps.ages_from_ms:
        fields["clock_steps"] = contents.clock_steps.row()
    if contents.collections.version:
        fields["collections"] = contents.collections.header()
    if contents.deadlines.running:
        fields["deadlines"] = contents.deadlines.header()
    if contents.caches:
        fields["caches"] = [(database, cache.header()) for database, cache in contents.caches.items()]
    if contents.databases.uncounted:
        fields["uncounted"] = list(contents.databases.uncounted.items())
    return fields


def _format(settings: Mapping[str, int], *, has_deadlines: bool) -> int:
    """The format of a state's snapshot: one that every version which can be a member of its cluster reads."""
    level = settings.get(FEATURE_LEVEL, 1)
    if level >= HINT_STAMPS:
        return FORMAT
    if level >= DELETE_MARKS:
        return _FORMAT_WITH_DELETE_MARKS
    if level >= VALUE_STAMPS:
        return _FORMAT_WITH_VALUE_STAMPS
    if level >= EXPIRY_KEEPS_STAMP:
        return _FORMAT_WITH_STORED_RECORDS
    return _FORMAT_WITH_DEADLINES if has_deadlines else _FORMAT_WITHOUT_DEADLINES


def _record_rows(entries: Iterable[tuple[bytes, PackedRecord]]) -> Sequence[Any]:
    return [(key, *record_of(record)) for key, record in entries]


def _stored_records(entries: Iterable[tuple[bytes, PackedRecord]]) -> Sequence[Any]:
    keys, records = tuple(zip(*entries, strict=True)) or ((), ())
    return keys, records, node_names(records)


def _tombstone_row(key: bytes, tombstone: RawTombstone) -> tuple[Any, ...]:
    stamp, revision, _, expired_ms = tombstone
    return (key, stamp, revision, expired_ms) if expired_ms else (key, stamp, revision)


def _record_size(key: bytes, record: PackedRecord) -> int:
    return len(key) + value_bytes(record) + _ROW_OVERHEAD_BYTES


def _tombstone_size(key: bytes, tombstone: RawTombstone) -> int:
    return len(key) + _ROW_OVERHEAD_BYTES


def _pack(frame_type: int, payload: Any) -> bytes:
    packed: bytes = msgpack.packb((frame_type, payload))
    return packed


def is_from_newer_version(first_frame: bytes) -> bool:
    """Whether the header names a format that this build does not know."""
    try:
        _, header = msgpack.unpackb(first_frame)
        return bool(header["format"] > FORMAT)
    except (ValueError, TypeError, KeyError, AttributeError, msgpack.UnpackException):
        return False


class SnapshotLoader:
    """Builds a new `Contents` from the frames of a snapshot, and validates them.

    Without `rehash`, records in their stored form are taken as they are (see `records.matches_hash`).

    `snapshot_verifier` makes the same checks with other tables as `contents`, and overrides the `_keep_*` methods. So a
    check may rely on the existence and the revision of an earlier key, but not on its value.
    """

    def __init__(self, *, rehash: bool = True, contents: Contents | None = None) -> None:
        self._rehash = rehash
        self._contents = contents or Contents()
        self._expected = _header(self._contents).keys()
        self._header: dict[str, Any] | None = None
        self._last_type = _HEADER
        self._digest = 0
        self._last_key: bytes | None = None
        self._tombstones: list[tuple[int, bytes, RawTombstone]] = []
        self._last_stamp: RawStamp = self._contents.last_stamp
        contents = self._contents
        add_collection_row, self._finish_collections = contents.collections.loader()
        self._add_row: dict[int, Callable[[Any], None]] = {
            _SESSIONS: contents.sessions.add_row,
            _IDEMPOTENCY_KEYS: contents.idempotency_keys.add_row,
            _ORIGINS: contents.origins.add_row,
            _HINT_RESULTS: contents.origins.add_run,
            _LEASES: self._add_lease,
            _HISTORY: self._add_change,
            _AUTH: contents.auth.add_row,
            _STREAMS: contents.streams.loader(),
            _COLLECTIONS: add_collection_row,
            _DEADLINES: self._add_deadline,
            _CACHES: self._add_cached_key,
            _VALUE_STAMPS: self._add_value_stamp,
            _DELETE_MARKS: self._add_delete_mark,
        }
        # Deadlines share their key objects with the records. For many of them, a map is faster than `interned`.
        self._keys: dict[bytes, bytes] = {}
        self._missing_leases: set[int] = set()
        self._last_change: tuple[int, bytes] | None = None
        # The revision of the last change so far, for each key that must change again to reach its present state.
        self._outdated: dict[bytes, int] = {}
        self._changes: list[tuple[int, bytes, int, PackedRecord | None]] = []

    def add(self, frame: bytes) -> None:
        """Load the snapshot's next frame. Raises CorruptSnapshot if it is invalid, and UnknownFeatureLevel."""
        with _reraise_as_corrupt():
            self._add_frame(*_unpack(frame))

    def add_in_slices(self, frame: bytes) -> Iterator[None]:
        """Like `add`, but yields after each few milliseconds of work."""
        with _reraise_as_corrupt():
            frame_type, payload = _unpack(frame)
            parts = [payload]
            if frame_type > _RECORDS and len(frame) > _SLICE_BYTES:
                step = len(payload) // min(len(frame) // _SLICE_BYTES, _FRAME_SLICES_MAX) + 1
                parts = [payload[first : first + step] for first in range(0, len(payload), step)]
            for part in parts:
                self._add_frame(frame_type, part)
                yield

    def _add_frame(self, frame_type: int, payload: Any) -> None:
        is_first = self._header is None
        is_header = frame_type == _HEADER
        if is_header != is_first or frame_type < self._last_type:
            raise CorruptSnapshot(f"a frame of type {frame_type!r} is out of order")

        self._advance_to(frame_type)
        if is_header:
            self._add_header(payload)
        elif frame_type == _RECORDS and self.header["format"] >= _FORMAT_WITH_STORED_RECORDS:
            self._add_stored_records(*payload)
        elif frame_type == _RECORDS:
            self._add_records(payload)
        elif frame_type == _TOMBSTONES:
            self._add_tombstones(payload)
        else:
            add_row = self._add_row[frame_type]
            for row in payload:
                add_row(row)

    def _advance_to(self, frame_type: int) -> None:
        """Complete the sections before `frame_type` that later ones refer to."""
        if self._last_type != frame_type:
            self._last_key = None  # keys rise within each section
        if self._last_type <= _TOMBSTONES < frame_type:
            # Age is the order of insertion.
            for _, key, tombstone in sorted(self._tombstones):
                self._contents.tombstones.put(key, tombstone)
        if self._last_type < _DEADLINES <= frame_type:
            self._finish_loading_keys()
        self._last_type = frame_type

    @property
    def header(self) -> Mapping[str, Any]:
        """The snapshot's header (see `_header`); empty until the first frame is added."""
        return MappingProxyType(self._header or {})

    def finish(self) -> Contents:
        """Return the loaded contents. Call it after the last frame.

        Raises CorruptSnapshot if their counts or their digest differ from those in the snapshot's header.
        """
        header = self._header
        contents = self._contents
        if header is None:
            raise CorruptSnapshot("no header")

        self._advance_to(max(self._add_row))

        auth_header = header.get("auth")
        if auth_header is not None:
            try:
                contents.auth.finish_loading(enabled=auth_header["enabled"], revision=auth_header["revision"])
            except ValueError as error:
                raise CorruptSnapshot(f"auth: {error}") from error

        contents.digest = (contents.digest + self._digest) & DIGEST_MASK
        if self._missing_leases:
            raise CorruptSnapshot(f"a key is attached to lease {min(self._missing_leases)}, which does not exist")
        for database, cache in contents.caches.items():
            contents.databases.add_index_bytes(database, cache.index_bytes)

        self._restore_history()
        _compare_with_header(contents, header)

        contents.configure_caches()  # last, so that loading a key does not count as using it
        self._add_row.clear()  # a reference cycle, which would keep the loader's memory
        return contents

    def _finish_loading_keys(self) -> None:
        """Build the sorted index of the keys and store the last collection. Called once all keys have been read."""
        self._contents.records.finish_loading()
        try:
            self._finish_collections()
        except ValueError as error:
            raise CorruptSnapshot(f"collections: {error}") from error

    def _attach(self, lease: int, key: bytes) -> None:
        self._contents.leases.attach(lease, key)
        self._missing_leases.add(lease)  # leases follow the records

    def _add_lease(self, row: Any) -> None:
        self._contents.leases.add_row(row)
        self._missing_leases.discard(row[0])

    def _add_deadline(self, row: Any) -> None:
        kind, deadline, name = row
        contents = self._contents
        deadlines = self._contents.deadlines
        if kind == _STRING_DEADLINE:
            deadlines.load(deadlines.strings, self._keys.get(name) or contents.records.interned(name), deadline)
        elif kind == _OTHER_KEY_DEADLINE:
            _check(contents.collections.get(name) is not None or contents.streams.get(name) is not None, "deadline")
            deadlines.load(deadlines.others, contents.interned(name), deadline)
        elif kind == _EMPTIED_DEADLINE:
            _check(name in contents.collections.handed_out, "deadline")
            deadlines.load(deadlines.emptied, name, deadline)
        else:
            _check(kind == _LEASE_DEADLINE and type(name) is int and name in contents.leases, "checkpoint")
            deadlines.load(deadlines.leases, name, deadline)

    def _add_cached_key(self, row: Any) -> None:
        kind, value, name = row
        _check(self._contents.has(name), "key of a cache")
        cache = self._contents.caches[database_of(name)]
        cache.load(kind, value, self._keys.get(name) or self._contents.interned(name))

    def _add_value_stamp(self, row: Any) -> None:
        key, stamp, revision = row
        contents = self._contents
        record = contents.records.get(key)
        _check(record is not None and contents.value_stamps.get(key) is None, "key of a value stamp")
        _check(type(revision) is int and 0 < revision <= metadata(record)[1], "revision of a value stamp")
        value_stamps.add(contents, key, self._parse_stamp(stamp), revision)

    def _add_delete_mark(self, row: Any) -> None:
        position, target, stamp = row
        # The digest does not cover their order, which decides which of them is dropped next.
        _check(position == len(self._contents.delete_marks), "order of delete marks")
        if type(target) is not bytes:
            start, end = target
            _check(type(start) is bytes and (end is None or type(end) is bytes), "range of a delete mark")
        self._contents.delete_marks.add(target, self._parse_stamp(stamp))

    def _check_header(self, header: dict[str, Any]) -> None:
        check_known(header["settings"].get(FEATURE_LEVEL))
        expected_format = _format(header["settings"], has_deadlines="deadlines" in header)
        if header["format"] != expected_format or header.keys() - _OPTIONAL_FIELDS != self._expected:
            raise CorruptSnapshot(f"format {header['format']!r} with {sorted(header)} is not known to this build")

        for name in ("index", "term", "revision", "digest", "sessions_next", "leases_next", "compaction_revision"):
            _check(type(header[name]) is int and header[name] >= 0, name)
        if (auth_header := header.get("auth")) is not None:
            _check(type(auth_header) is dict and type(auth_header.get("enabled")) is bool, "auth")
            _check(type(auth_header.get("revision")) is int and auth_header["revision"] > 0, "auth")

        settings = header["settings"]
        for name, value in settings.items():
            _check(type(name) is str and type(value) is int, "settings")
        # Every setting that this build reads is a bound or a duration, and applying needs it to be positive.
        for name in self._contents.settings:
            _check(name in settings and settings[name] > 0, "settings")

        _check(header["sessions_next"] > 0, "settings")
        _check(header["leases_next"] > 0, "counters")
        _check(header["compaction_revision"] <= header["revision"], "counters")

    def _add_header(self, header: dict[str, Any]) -> None:
        self._check_header(header)

        contents = self._contents
        contents.index = header["index"]
        contents.term = header["term"]
        contents.revision = header["revision"]
        contents.last_stamp = self._parse_stamp(header["last_stamp"])
        contents.stamp_floor = self._parse_stamp(header["stamp_floor"])
        contents.settings = dict(header["settings"])

        if "clock_steps" in header:
            contents.clock_steps = ClockSteps.from_row(header["clock_steps"])
        if "deadlines" in header:
            contents.deadlines.load_header(header["deadlines"])
        contents.databases.load_uncounted(header.get("uncounted", ()))
        contents.caches = {each[0]: Cache.from_header(*each) for each in header.get("caches", ())}

        contents.sessions.next_number = header["sessions_next"]
        contents.leases.next_id = header["leases_next"]
        contents.history.compacted = header["compaction_revision"]

        version, floor = header.get("collections", (0, 0))[:2]
        _check(type(version) is type(floor) is int and 0 <= floor <= version, "collections")
        contents.collections.version = version
        contents.collections.floor = floor
        self._header = header

    def _add_stored_records(self, keys: Sequence[bytes], records: Sequence[PackedRecord], nodes: Any) -> None:
        records = with_local_nodes(records, nodes)
        self._keep_keys(keys)
        if self._rehash and not (self._are_next_keys(keys) and are_intact(keys, records, self._contents.revision)):
            self._add_suspect_records(keys, records)
        elif keys and _share_database(keys[0], keys[-1]):
            self._add_records_of_one_database(keys, records)
        else:
            for _, entries in groupby(zip(keys, records, strict=True), lambda entry: database_of(entry[0])):
                self._add_records_of_one_database(*zip(*entries, strict=True))

    def _are_next_keys(self, keys: Sequence[bytes]) -> bool:
        rising = keys if self._last_key is None else (self._last_key, *keys)
        return all(map(lt, rising, rising[1:]))

    def _add_suspect_records(self, keys: Sequence[bytes], records: Sequence[PackedRecord]) -> None:
        """Rebuild the records from their fields. That finds the fault, or repairs it if only a stored hash is wrong."""
        self._add_records(_record_rows(zip(keys, records, strict=True)))

    def _add_records_of_one_database(self, keys: Sequence[bytes], records: Sequence[PackedRecord]) -> None:
        contents = self._contents
        total = totals(records)
        self._last_key = keys[-1]
        contents.records.load(zip(keys, records, strict=True))

        size = KEY_OVERHEAD_BYTES * len(keys) + sum(map(len, keys)) + total.value_bytes
        contents.records_bytes += contents.databases.add(keys[0], size)
        self._digest = (self._digest + total.digest) & DIGEST_MASK

        if total.has_lease:
            for key, record in zip(keys, records, strict=True):
                if lease := metadata(record)[3]:
                    self._attach(lease, key)

    def _add_records(self, rows: Sequence[Any]) -> None:
        """Validate, hash and load rows of records. For speed, `_check_order` and `_parse_record` are inlined."""
        contents = self._contents
        revision = contents.revision
        last_key = self._last_key
        records: dict[bytes, PackedRecord] = {}
        size = digests = 0
        add_to_database = contents.databases.add
        pack = record_packer(self._last_stamp)

        for key, value, create, mod, version, lease, stamp in rows:
            if type(key) is not bytes or (last_key is not None and key <= last_key):
                raise CorruptSnapshot("bad order of keys")
            if not (type(value) is bytes and type(create) is type(mod) is type(version) is type(lease) is int):
                raise CorruptSnapshot("bad record")
            if not (0 < create <= mod <= revision and version > 0 and lease >= 0):
                raise CorruptSnapshot("bad revisions")

            if stamp != self._last_stamp:  # neighbours that were written together share it
                pack = record_packer(self._parse_stamp(stamp))
            records[key], digest = pack(key, value, create, mod, version, lease)
            if lease:
                self._attach(lease, key)
            size += add_to_database(key, KEY_OVERHEAD_BYTES + len(key) + len(value))
            digests += digest
            last_key = key

        self._last_key = last_key
        contents.records.load(records.items())
        contents.records_bytes += size
        self._digest = (self._digest + digests) & DIGEST_MASK

    def _add_tombstones(self, rows: tuple[Any, ...]) -> None:
        for key, raw_stamp, revision, *optional in rows:
            self._check_order(key)
            (expired_ms,) = optional or (0,)
            _check(type(expired_ms) is int and expired_ms >= 0, "time of expiry")
            _check(type(revision) is int and 0 < revision <= self._contents.revision, "revision")
            _check(self._contents.records.get(key) is None, "a key and its tombstone at once")

            stamp = self._parse_stamp(raw_stamp)
            digest = tombstone_hasher(stamp)(key, revision)
            self._keep_tombstone(key, (stamp, revision, digest, expired_ms))
            self._digest = (self._digest + digest) & DIGEST_MASK

    def _parse_record(self, raw: Any) -> tuple[bytes, int, int, int, int, RawStamp]:
        value, create, mod, version, lease, raw_stamp = raw
        _check(type(value) is bytes, "record")
        _check(type(create) is type(mod) is type(version) is type(lease) is int, "record")
        _check(0 < create <= mod <= self._contents.revision and version > 0 and lease >= 0, "revisions")
        return value, create, mod, version, lease, self._parse_stamp(raw_stamp)

    def _add_change(self, row: Any) -> None:
        revision, key, prior, before = row
        _check(type(revision) is type(prior) is int and type(key) is bytes, "change")
        _check(self._is_next_change(revision, key) and 0 <= prior < revision, "order of changes")

        record = None
        if before is not None:
            # As a tuple, and without its hash: it is superseded, and soon forgotten.
            record = (*self._parse_record(before), 0)
            _check(record[2] == prior, "the record before a change")

        # The changes of a key form a chain: each names the revision of the one before it.
        _check(self._outdated.pop(key, prior) == prior, "change between two of a key")
        if revision != _last_revision(self._contents, key):
            self._outdated[key] = revision
        self._last_change = revision, key
        self._keep_change(revision, key, prior, record)

    def _keep_keys(self, keys: Sequence[bytes]) -> None:
        deadline_count = self.header.get("deadlines", (0,))[-1]
        if deadline_count > self.header["records"] * _MANY_DEADLINES_SHARE:
            self._keys.update(zip(keys, keys, strict=True))

    def _keep_tombstone(self, key: bytes, tombstone: RawTombstone) -> None:
        self._tombstones.append((tombstone[1], key, tombstone))

    def _keep_change(self, revision: int, key: bytes, prior: int, before: PackedRecord | None) -> None:
        self._changes.append((revision, key, prior, before))

    def _is_next_change(self, revision: int, key: bytes) -> bool:
        """Revisions have no gaps, and the changes of one revision are in the order of their keys."""
        if self._last_change is None:
            return revision == self._contents.history.compacted + 1
        last_revision, last_key = self._last_change
        if revision == last_revision:
            return key > last_key
        return revision == last_revision + 1

    def _restore_history(self) -> None:
        """Rebuild the history. Each change's new record is found by walking back from the current state."""
        contents = self._contents
        last_revision = self._last_change[0] if self._last_change else contents.history.compacted
        _check(last_revision == contents.revision, "history: its end is not the present")
        _check(not self._outdated, "last change of a key")

        # For each key, the record that its next change has replaced.
        replaced_next: dict[bytes, PackedRecord | None] = {}
        restored: list[RawChange] = []
        for revision, key, prior, before in reversed(self._changes):
            after = replaced_next[key] if key in replaced_next else contents.records.get(key)
            replaced_next[key] = before
            restored.append((revision, key, after, before, prior))
        for change in reversed(restored):
            contents.history.append(*change)

    def _check_order(self, key: Any) -> None:
        _check(type(key) is bytes and (self._last_key is None or key > self._last_key), "order of keys")
        self._last_key = key

    def _parse_stamp(self, raw: Any) -> RawStamp:
        """Convert `raw` to a stamp. Consecutive records with equal stamps share one object, to save memory."""
        if raw != self._last_stamp:
            self._last_stamp = parse_stamp(raw)
        return self._last_stamp


def _unpack(frame: bytes) -> Any:
    return msgpack.unpackb(frame, use_list=False, strict_map_key=True)


@contextmanager
def _reraise_as_corrupt() -> Iterator[None]:
    try:
        yield
    except (CorruptSnapshot, UnknownFeatureLevel):
        raise
    # Any malformed input is a CorruptSnapshot; struct.error, for example, comes from numbers out of range.
    except Exception as error:
        raise CorruptSnapshot(f"not a snapshot frame: {error!r}") from error


def _compare_with_header(contents: Contents, header: Mapping[str, Any]) -> None:
    """Raises CorruptSnapshot unless the loaded contents have the counts and the digest that `header` states."""
    actual = _header(contents)
    if header.get("auth") != actual.get("auth"):
        raise CorruptSnapshot("auth: the header does not match the frames")
    for name in ("streams", "collections", "deadlines"):
        if list(header.get(name, ())) != actual.get(name, []):
            raise CorruptSnapshot(f"{name}: the header does not match the frames")
    for name in _VERIFIED_FIELDS:
        if header[name] != actual[name]:
            raise CorruptSnapshot(f"{name}: the header says {header[name]}, the frames hold {actual[name]}")


def _last_revision(contents: Contents, key: bytes) -> int:
    """The revision of the key's record or tombstone; 0 if it has neither."""
    record = contents.records.get(key)
    if record:
        return metadata(record)[1]
    tombstone = contents.tombstones.get(key)
    return tombstone[1] if tombstone else 0


def _share_database(first: bytes, last: bytes) -> bool:
    """Whether all keys from `first` to `last` certainly belong to one Redis database."""
    database = database_of(first)
    return database == database_of(last) and not any(first < prefix <= last for prefix in DATABASE_PREFIXES)


def _check(holds: bool, what: str) -> None:
    if not holds:
        raise CorruptSnapshot(f"bad {what}")
