"""The bytes of a journal segment: their layout, and the rules of crash recovery.

A journal is a sequence of segments, files of a fixed size that are allocated before they are used and only ever
appended to. A segment is a header region followed by records, followed by zeros. A record is

    crc32c u32 | length u32 | kind u8 | body          length counts kind and body; the checksum covers the rest

Everything that one `sync` makes durable is one group: a GROUP record, then records in the order of the calls that made
them, in one write. So replaying any prefix of a group gives a state that the journal once had. No record of a group is
acknowledged before its sync has returned. A GROUP record carries its own offset, a random salt of its segment, and the
*mark*: the offset up to which the segment was known to be durable when the group was written.

**Recovery.** Records are read in order. The first place that does not hold a whole record with a good checksum ends the
segment, and there are three cases:

1. Nothing but zeros follows: this is where writing stopped.
2. A later GROUP record has a mark beyond that place. Those bytes were durable once and have changed since:
   `CorruptData`. Later GROUP records are found by their segment's salt, so that no stored value looks like one.
3. There is no such GROUP record. Then this is the last group, the machine stopped while it was written, and its missing
   part was never acknowledged. It is truncated here: the whole records before this place count, the rest is overwritten
   with zeros, durably, before anything new is written. Whole records of that group after this place are dropped too: a
   disk may write the sectors of one group in any order.

Case 3 never applies to bytes that were synced before a segment was renamed into place: the header region, all of a
segment that has a successor (the successor says where it ended), and the zeros after that end. Damage there is always
`CorruptData`. So is a last segment that is missing, or truncated within its records: no crash leaves one (`segments`).
A bit that changed in the very last group cannot be distinguished from a torn write; therefore opening and closing a
journal add an empty group, whose mark covers the one before it.

The header is padded with zeros, so that it shares no disk sector with any record.

Two kinds of segments are skipped, whatever they hold: those before one that restarts the log (the first one of a
node, and one made when a snapshot replaced the log), and those before a gap in the numbers, which a crash brought back
from a compaction. A segment that is missing for another reason shows as a log that begins after its snapshot ends; the
caller must compare the two and refuse to start.

**Encryption.** A segment may be encrypted (version 2, a key id that is not 0). Its GROUP records and its header, except
for the data key, stay in plaintext, so all of the above holds unchanged.

In an encrypted segment, a group is a plaintext GROUP record as in any segment. If the group has any records, one SEALED
record with all of them follows:

    crc32c u32 | length u32 | kind 7 | nonce 12 | AES-256-GCM of the records, and its tag 16

Checksums and marks are not encrypted. So torn and damaged records are detected as in a plain segment, before any key
is used. The only difference is that a torn group is kept or dropped as a whole, which a torn write may cause anyway.
A record that passes those checks but fails to decrypt was tampered with: `CorruptData`.

The GROUP record (salt, offset and mark) is authenticated as associated data of the SEALED record that follows it.
Likewise, the segment's header is associated data of the wrapped data key (`kvstore.encryption`). An encrypted segment
may contain no plaintext records other than GROUP records.
"""

import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import google_crc32c
import msgpack

from kvstore import limits
from kvstore.encryption.cipher import NONCE_BYTES, TAG_BYTES, BrokenSeal, Cipher
from kvstore.encryption.envelope import WRAPPED_BYTES, Vault
from kvstore.errors import CorruptData, NewerFormat
from kvstore.model.membership import Configuration
from kvstore.storage.entry import NOOP, EntryId, LogEntry

# The line ending in the magic reveals a file that went through a text conversion.
MAGIC: Final = b"kvjrnl\r\n"
FORMAT_VERSION: Final = 1
ENCRYPTED_VERSION: Final = 2
FLAG_STARTS_LOG: Final = 1
SALT_BYTES: Final = 8

KIND_GROUP: Final = 1
KIND_ENTRY: Final = 2
KIND_TERM: Final = 3
KIND_TRUNCATE: Final = 4
KIND_COMMIT: Final = 5
KIND_CONFIGURATION: Final = 6
KIND_SEALED: Final = 7

CORRUPTION_ADVICE: Final = (
    "Do not delete it. If the other nodes form a majority, remove this node from the cluster, move its data directory "
    "away and add it again as a new member; else put back a good copy of the file."
)
_NEWER_VERSION_ADVICE: Final = "Start the version of kvstore that wrote it, or a later one."

BLOCK_BYTES: Final = 4096

# The header: _PREAMBLE | _HEADER | wrapped data key, if encrypted | msgpack of [vote, configuration] | zeros
_PREAMBLE = struct.Struct("<8sII")  # magic, checksum of the rest, length without the zeros
_HEADER = struct.Struct("<HHIIQ8sQQQQQ")  # see `_FixedFields`
_FIXED_FIELDS_END: Final = _PREAMBLE.size + _HEADER.size

# The beginning of every record.
_RECORD = struct.Struct("<IIB")  # checksum, length, kind
_CRC = struct.Struct("<I")
_LENGTH = struct.Struct("<I")
_LENGTH_AND_KIND = struct.Struct("<IB")
_LENGTH_OFFSET: Final = _CRC.size  # the checksum covers the record from here on
_KIND_OFFSET: Final = _LENGTH_OFFSET + _LENGTH.size  # the length counts from here on
_BODY_OFFSET: Final = _RECORD.size

# The bodies of records. That of CONFIGURATION is msgpack.
_GROUP = struct.Struct("<8sQQ")  # salt, its own offset, mark
_ENTRY_ID = struct.Struct("<QQ")  # index, term: all of TRUNCATE, and in ENTRY the command follows
_TERM = struct.Struct("<QB")  # term, whether the node has voted; the candidate's name follows
_COMMIT = struct.Struct("<Q")  # commit index

GROUP_RECORD_BYTES: Final = _RECORD.size + _GROUP.size
COMMIT_RECORD_BYTES: Final = _RECORD.size + _COMMIT.size
ENTRY_OVERHEAD_BYTES: Final = _RECORD.size + _ENTRY_ID.size
ENCRYPTION_OVERHEAD_BYTES: Final = _RECORD.size + NONCE_BYTES + TAG_BYTES

# The records that every write needs are packed in one call: length, kind and body.
_pack_entry = struct.Struct("<IBQQ").pack
_pack_group = struct.Struct("<IB8sQQ").pack
_pack_commit = struct.Struct("<IBQ").pack
_EMPTY_ENTRY_LENGTH: Final = ENTRY_OVERHEAD_BYTES - _KIND_OFFSET
_GROUP_LENGTH: Final = GROUP_RECORD_BYTES - _KIND_OFFSET
_COMMIT_LENGTH: Final = COMMIT_RECORD_BYTES - _KIND_OFFSET

_crc32c = google_crc32c.value
_extend_crc32c = google_crc32c.extend
_pack_crc = _CRC.pack

_NO_SALT: Final = b""  # matches no GROUP record, so `replay` rejects one within an encrypted group


# -- the header


class WrappedKey(NamedTuple):
    """The encrypted data key of a segment, with the header bytes that authenticate it (`context`)."""

    key_id: int
    wrapped: bytes
    context: bytes


class SegmentHeader(NamedTuple):
    """A segment's header: the Raft state that is needed to replay the segment without the earlier ones.

    (`base_index`, `base_term`) was the last log entry when the segment was created. `previous_end` is the offset at
    which the records of the previous segment end. `key` is set only in a header read from an encrypted segment.
    """

    flags: int
    sequence: int
    salt: bytes
    previous_end: int
    base_index: int
    base_term: int
    term: int
    voted_for: str | None
    commit_index: int
    configuration: Configuration
    key: WrappedKey | None = None


class _FixedFields(NamedTuple):
    """The header's fields of a fixed size, in the order in which they are stored."""

    version: int
    flags: int
    key_id: int
    records_start: int
    sequence: int
    salt: bytes
    previous_end: int
    base_index: int
    base_term: int
    term: int
    commit_index: int


def encode_header(header: SegmentHeader) -> bytes:
    """Encode the header of an unencrypted segment, padded with zeros up to the offset of the first record."""
    fixed, variable, records_start = _header_parts(header, FORMAT_VERSION, key_id=0, key_bytes=0)
    return _header_region(fixed + variable, records_start)


def encode_sealed_header(header: SegmentHeader, vault: Vault, key_id: int) -> tuple[bytes, Cipher]:
    """Encode the padded header of an encrypted segment, and return it with the cipher for the segment's records.

    The header contains a new data key, wrapped with the key `key_id`. The wrapping also authenticates the header.
    """
    fixed, variable, records_start = _header_parts(header, ENCRYPTED_VERSION, key_id, WRAPPED_BYTES)
    wrapped, cipher = vault.wrap(key_id, MAGIC + fixed + variable)
    return _header_region(fixed + wrapped + variable, records_start), cipher


def _header_parts(header: SegmentHeader, version: int, key_id: int, key_bytes: int) -> tuple[bytes, bytes, int]:
    """The encoded fields of a fixed size, those of a variable size, and the offset of the first record."""
    variable: bytes = msgpack.packb([header.voted_for, header.configuration.as_wire()])

    # At least one whole block of zeros separates the header from the records.
    length = _FIXED_FIELDS_END + key_bytes + len(variable)
    used_blocks = (length + BLOCK_BYTES - 1) // BLOCK_BYTES
    records_start = max(limits.SEGMENT_HEADER_BYTES, (used_blocks + 1) * BLOCK_BYTES)

    fields = _FixedFields(
        version,
        header.flags,
        key_id,
        records_start,
        header.sequence,
        header.salt,
        header.previous_end,
        header.base_index,
        header.base_term,
        header.term,
        header.commit_index,
    )
    return _HEADER.pack(*fields), variable, records_start


def _header_region(body: bytes, records_start: int) -> bytes:
    """The preamble, `body`, and zeros up to the first record."""
    checksummed = _LENGTH.pack(_PREAMBLE.size + len(body)) + body
    header = MAGIC + _pack_crc(_crc32c(checksummed)) + checksummed
    return header.ljust(records_start, b"\0")


def decode_header(data: bytes, path: str, *, checks_padding: bool = True) -> tuple[SegmentHeader, int]:
    """The header in a segment's bytes, and the offset of its first record. Raises CorruptData."""
    header_end = _verify_header(data, path)
    fields = _decode_fixed_fields(data, path)
    if checks_padding:
        check_zeros(data, header_end, fields.records_start, path, "the padding after the segment header")

    key_end = _FIXED_FIELDS_END + (WRAPPED_BYTES if fields.key_id else 0)
    variable = data[key_end:header_end]
    try:
        voted_for, wire_configuration = msgpack.unpackb(variable)
        configuration = Configuration.from_wire(wire_configuration)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        problem = f"the segment header is malformed: {error}"
        raise CorruptData(path, _PREAMBLE.size, problem, CORRUPTION_ADVICE) from error

    key = None
    if fields.key_id:
        fixed = data[_PREAMBLE.size : _FIXED_FIELDS_END]
        key = WrappedKey(fields.key_id, wrapped=data[_FIXED_FIELDS_END:key_end], context=MAGIC + fixed + variable)

    header = SegmentHeader(
        fields.flags,
        fields.sequence,
        fields.salt,
        fields.previous_end,
        fields.base_index,
        fields.base_term,
        fields.term,
        voted_for,
        fields.commit_index,
        configuration,
        key,
    )
    return header, fields.records_start


def _verify_header(data: bytes, path: str) -> int:
    """Check the header's magic and checksum, and return its length without the padding. Raises CorruptData."""
    if data[: len(MAGIC)] != MAGIC:
        raise CorruptData(path, 0, "this does not begin like a journal segment", CORRUPTION_ADVICE)
    if len(data) < _FIXED_FIELDS_END:
        raise CorruptData(path, len(data), "the file ends within its header", CORRUPTION_ADVICE)

    _, crc, length = _PREAMBLE.unpack_from(data)
    crc_end = len(MAGIC) + _CRC.size
    is_length_possible = _FIXED_FIELDS_END <= length <= len(data)
    if not is_length_possible or _crc32c(data[crc_end:length]) != crc:
        raise CorruptData(path, len(MAGIC), "the segment header has a wrong checksum", CORRUPTION_ADVICE)
    return int(length)


def _decode_fixed_fields(data: bytes, path: str) -> _FixedFields:
    """The fixed fields of a verified header. Raises NewerFormat for an unknown version or flag."""
    fields = _FixedFields(*_HEADER.unpack_from(data, _PREAMBLE.size))
    known_version = ENCRYPTED_VERSION if fields.key_id else FORMAT_VERSION
    unknown_flags = fields.flags & ~FLAG_STARTS_LOG
    if fields.version != known_version or unknown_flags:
        problem = f"format version {fields.version}, flags {fields.flags}, key {fields.key_id} are not known here"
        raise NewerFormat(path, _PREAMBLE.size, problem, _NEWER_VERSION_ADVICE)
    return fields


def check_zeros(data: bytes, start: int, end: int, path: str, description: str) -> None:
    """Raise CorruptData at the first byte from `start` to `end` that is not zero."""
    padding = data[start:end]
    if padding.count(0) != len(padding):
        leading_zeros = len(padding) - len(padding.lstrip(b"\0"))
        raise CorruptData(path, start + leading_zeros, f"{description} is not all zeros", CORRUPTION_ADVICE)


# -- encoding records


def entry_record_prefix(command: bytes, index: int, term: int) -> bytes:
    """Encode the part of a log entry's record that precedes `command`: checksum, length, kind, index and term."""
    head = _pack_entry(_EMPTY_ENTRY_LENGTH + len(command), KIND_ENTRY, index, term)
    return _pack_crc(_extend_crc32c(_crc32c(head), command)) + head


def group_record(salt: bytes, offset: int, mark: int) -> bytes:
    """Encode the GROUP record, which precedes the records that are written together in one sync.

    `offset` is its position in the segment. `mark` is the offset up to which the segment is known to be durable.
    """
    checksummed = _pack_group(_GROUP_LENGTH, KIND_GROUP, salt, offset, mark)
    return _pack_crc(_crc32c(checksummed)) + checksummed


def term_record(term: int, voted_for: str | None) -> bytes:
    """Encode a record of the term and the vote."""
    name = b"" if voted_for is None else voted_for.encode()
    return _record(KIND_TERM, _TERM.pack(term, voted_for is not None) + name)


def truncate_record(last_index: int, last_term: int) -> bytes:
    """Encode a record that truncates the log after the entry (`last_index`, `last_term`)."""
    return _record(KIND_TRUNCATE, _ENTRY_ID.pack(last_index, last_term))


def commit_record(index: int) -> bytes:
    """Encode a record of the commit index."""
    checksummed = _pack_commit(_COMMIT_LENGTH, KIND_COMMIT, index)
    return _pack_crc(_crc32c(checksummed)) + checksummed


def configuration_record(configuration: Configuration) -> bytes:
    """Encode a record of the configuration in effect."""
    return _record(KIND_CONFIGURATION, msgpack.packb(configuration.as_wire()))


def _record(kind: int, body: bytes) -> bytes:
    checksummed = _LENGTH_AND_KIND.pack(1 + len(body), kind) + body  # the length includes 1 byte for the kind
    return _pack_crc(_crc32c(checksummed)) + checksummed


def sealed_group(cipher: Cipher, nonce: bytes, group: bytes, records: bytes) -> bytes:
    """Encrypt `records` into one SEALED record, and return it preceded by the plaintext GROUP record `group`.

    `nonce` must never be used again.
    """
    if not records:
        return group

    sealed = cipher.seal(nonce, records, group)
    head = _LENGTH_AND_KIND.pack(1 + NONCE_BYTES + len(sealed), KIND_SEALED) + nonce
    crc = _pack_crc(_extend_crc32c(_crc32c(head), sealed))
    return b"".join((group, crc, head, sealed))  # joined once: a group may be large


# -- recovery: replaying a segment


class LogState:
    """The state of the journal, rebuilt record by record during recovery.

    `entries[0]` is a placeholder for the log entry that precedes the first replayed entry.

    Two callbacks let `Log` note where its entries are on disk. `on_group` gets the offset of each group and the last
    log index before it. `on_truncation` gets the last index that each truncation keeps.
    """

    def __init__(self, header: SegmentHeader) -> None:
        self.entries: list[LogEntry] = [LogEntry(NOOP, header.base_index, header.base_term)]
        self.term = header.term
        self.voted_for = header.voted_for
        self.commit_index = header.commit_index
        self.configuration = header.configuration
        self.truncations: list[EntryId] = []  # the last entry that each replayed truncation has kept
        self.on_group: Callable[[int, int], object] = lambda _offset, _index: None
        self.on_truncation: Callable[[int], None] = lambda _index: None

    def truncate(self, last_index: int, last_term: int) -> bool:
        """Drop the entries after (`last_index`, `last_term`). False if the log does not hold that entry."""
        entries = self.entries
        base = entries[0].index
        if last_index < base:
            # The segment before this one, which held these entries, was compacted away.
            entries[:] = [LogEntry(NOOP, last_index, last_term)]
        else:
            del entries[last_index - base + 1 :]
            if entries[-1].id != (last_index, last_term):
                return False

        self.truncations.append(EntryId(last_index, last_term))
        self.on_truncation(last_index)
        return True


class ReplayResult(NamedTuple):
    """The offsets found by replaying a segment.

    `end` is the end of its valid records. `mark` is the offset up to which it is known to be durable. `last_group` is
    the offset of its last GROUP record, where its last write began.
    """

    end: int
    mark: int
    last_group: int


def replay(data: bytes, start: int, salt: bytes, state: LogState, path: str) -> ReplayResult:
    """Apply the records in `data` to `state`, from offset `start` until a record is incomplete or damaged.

    Raises CorruptData for a record that has a valid checksum but contradicts the records before it.
    """
    position = start
    mark = start
    last_group = start
    size = len(data)
    entries = state.entries
    last_index = entries[-1].index

    while position + _BODY_OFFSET <= size:
        # As in `record_at`, but without a call and an object for each entry of the log.
        crc, length, kind = _RECORD.unpack_from(data, position)
        end = position + _KIND_OFFSET + length
        if not length or end > size or _crc32c(data[position + _LENGTH_OFFSET : end]) != crc:
            break

        if kind == KIND_ENTRY and length >= _EMPTY_ENTRY_LENGTH:
            index, term = _ENTRY_ID.unpack_from(data, position + _BODY_OFFSET)
            if index != last_index + 1:
                problem = f"found entry {index} where entry {last_index + 1} was expected"
                raise CorruptData(path, position, problem, CORRUPTION_ADVICE)
            entries.append(LogEntry(data[position + ENTRY_OVERHEAD_BYTES : end], index, term))
            last_index = index
        elif kind == KIND_GROUP:
            last_group = position
            mark = read_durable_offset(data[position:end], salt, position, path)
            state.on_group(position, last_index)
        else:
            if error_message := _apply_record(state, kind, data[position + _BODY_OFFSET : end]):
                raise CorruptData(path, position, error_message, CORRUPTION_ADVICE)
            last_index = entries[-1].index  # the record may have been a truncation
        position = end

    return ReplayResult(position, mark, last_group)


def read_durable_offset(record: bytes, salt: bytes, position: int, path: str) -> int:
    """Decode a GROUP record, and return the offset up to which it declares the segment durable.

    Raises CorruptData if the record was not written for this segment (`salt`) and this `position`.
    """
    if len(record) == GROUP_RECORD_BYTES:
        stored_salt, stored_position, mark = _GROUP.unpack_from(record, _BODY_OFFSET)
        if stored_salt == salt and stored_position == position and mark <= position:
            return int(mark)
    raise CorruptData(path, position, "this group was written for another segment or offset", CORRUPTION_ADVICE)


def _apply_record(state: LogState, kind: int, body: bytes) -> str | None:
    """Apply a term, truncation, commit or configuration record to `state`. Returns an error message, or None."""
    try:
        if kind == KIND_COMMIT:
            (state.commit_index,) = _COMMIT.unpack(body)
        elif kind == KIND_TERM:
            term, has_voted = _TERM.unpack_from(body)
            state.voted_for = body[_TERM.size :].decode() if has_voted else None
            state.term = term
        elif kind == KIND_TRUNCATE:
            last_index, last_term = _ENTRY_ID.unpack(body)
            if not state.truncate(last_index, last_term):
                return f"the log is truncated after entry {last_index} of term {last_term}, which it does not hold"
        elif kind == KIND_CONFIGURATION:
            state.configuration = Configuration.from_wire(msgpack.unpackb(body))
        else:
            return f"a record of kind {kind} is not known here"
    except (struct.error, ValueError, TypeError, msgpack.UnpackException) as error:
        return f"a record of kind {kind} is malformed: {error}"
    return None


def replay_sealed(data: bytes, start: int, salt: bytes, state: LogState, path: str, cipher: Cipher) -> ReplayResult:
    """Like `replay`, for an encrypted segment."""
    position = start
    mark = start
    last_group = start
    size = len(data)
    group = b""  # the GROUP record that authenticates the next SEALED record

    while position + _BODY_OFFSET <= size:
        crc, length, kind = _RECORD.unpack_from(data, position)
        end = position + _KIND_OFFSET + length
        if not length or end > size or _crc32c(data[position + _LENGTH_OFFSET : end]) != crc:
            break

        if kind == KIND_GROUP:
            group = data[position:end]
            last_group = position
            mark = read_durable_offset(group, salt, position, path)
            state.on_group(position, state.entries[-1].index)
        elif kind == KIND_SEALED and group:
            _decrypt_and_replay_group(cipher, data[position + _BODY_OFFSET : end], group, state, path, position)
            group = b""
        else:
            problem = f"an unencrypted record of kind {kind} in an encrypted segment"
            raise CorruptData(path, position, problem, CORRUPTION_ADVICE)
        position = end

    return ReplayResult(position, mark, last_group)


def _decrypt_and_replay_group(
    cipher: Cipher, body: bytes, group: bytes, state: LogState, path: str, position: int
) -> None:
    """Apply the records in `body`, which is that of the SEALED record at `position`. Raises CorruptData."""
    try:
        records = cipher.open(body[:NONCE_BYTES], body[NONCE_BYTES:], group)
    except BrokenSeal:
        problem = "an encrypted group was changed, or belongs to another place, although its checksum is right"
        raise CorruptData(path, position, problem, CORRUPTION_ADVICE) from None

    try:
        replayed = replay(records, 0, _NO_SALT, state, path)
    except CorruptData as error:
        raise CorruptData(path, position, f"within an encrypted group: {error.problem}", CORRUPTION_ADVICE) from error
    if replayed.end != len(records):
        raise CorruptData(path, position, "an encrypted group does not end with a record", CORRUPTION_ADVICE)


# -- recovery: telling corruption from a torn write


def find_proof_of_durability(data: bytes, bad: int, salt: bytes) -> int | None:
    """Search after the damage at offset `bad` for a GROUP record which declares that offset durable.

    Returns the record's offset, or None. Such a record proves that the damage is corruption and not a torn write.
    """
    position = find_group(data, bad, salt)
    while position is not None:
        _, _, mark = _GROUP.unpack_from(data, position + _BODY_OFFSET)
        if mark > bad:
            return position
        position = find_group(data, position, salt)
    return None


def find_group(data: bytes, after: int, salt: bytes) -> int | None:
    """The offset of the first intact GROUP record that begins after the offset `after`, or None."""
    earliest_start = after + 1
    salt_offset = data.find(salt, earliest_start + _BODY_OFFSET)
    while salt_offset >= 0:
        position = salt_offset - _BODY_OFFSET  # the body begins with the salt
        if _is_group_at(data, position, salt):
            return position
        salt_offset = data.find(salt, salt_offset + 1)
    return None


def _is_group_at(data: bytes, position: int, salt: bytes) -> bool:
    """Whether an intact GROUP record with this salt, and any mark, was written at `position`."""
    record = data[position : position + GROUP_RECORD_BYTES]
    if len(record) < GROUP_RECORD_BYTES:
        return False
    _, _, mark = _GROUP.unpack_from(record, _BODY_OFFSET)
    return record == group_record(salt, position, mark)


# -- reading entries that have left memory (`log`)


def decode_entries(data: bytes, cipher: Cipher | None) -> dict[int, LogEntry]:
    """The log entries in `data`, which are whole groups, by index. Of entries with one index, the last counts.

    Raises ValueError if a record is damaged.
    """
    entries: dict[int, LogEntry] = {}
    position = 0
    size = len(data)
    try:
        while position < size:
            crc, length, kind = _RECORD.unpack_from(data, position)
            end = position + _KIND_OFFSET + length
            if not length or _crc32c(data[position + _LENGTH_OFFSET : end]) != crc:
                raise ValueError("a wrong checksum")

            if kind == KIND_ENTRY and cipher is None:
                index, term = _ENTRY_ID.unpack_from(data, position + _BODY_OFFSET)
                entries[index] = LogEntry(data[position + ENTRY_OVERHEAD_BYTES : end], index, term)
            elif kind == KIND_SEALED and cipher is not None:
                group = data[position - GROUP_RECORD_BYTES : position]
                nonce_start = position + _BODY_OFFSET
                nonce_end = nonce_start + NONCE_BYTES
                records = cipher.open(data[nonce_start:nonce_end], data[nonce_end:end], group)
                entries |= decode_entries(records, cipher=None)
            position = end
    except (struct.error, BrokenSeal) as error:
        raise ValueError("a malformed record") from error
    return entries


# -- single records, for a reader that continues after damage (`salvage`)


class Record(NamedTuple):
    """The record from the offset `start` to `end`. Unless it `is_intact`, any other field may be wrong."""

    start: int
    end: int
    kind: int
    body: bytes
    is_intact: bool


class Truncation(NamedTuple):
    """The entries after `last` were dropped."""

    last: EntryId


class NewTerm(NamedTuple):
    """The node has entered a term, or has voted in it."""

    term: int


class Commit(NamedTuple):
    """The entries up to an index are committed."""

    up_to: int


Change = LogEntry | Truncation | NewTerm | Commit


def record_at(data: bytes, start: int) -> Record:
    """The record that begins at the offset `start`, which may be beyond the end of `data`."""
    head = data[start : start + _RECORD.size].ljust(_RECORD.size, b"\0")  # missing bytes count as zeros
    crc, length, kind = _RECORD.unpack(head)
    end = start + _KIND_OFFSET + length
    is_intact = length > 0 and end <= len(data) and _crc32c(data[start + _LENGTH_OFFSET : end]) == crc
    body = data[start + _BODY_OFFSET : end] if is_intact else b""
    return Record(start, end, kind, body, is_intact)


def decode_changes(data: bytes, record: Record, cipher: Cipher | None, path: str) -> list[Change] | None:
    """The changes in a record of the segment `data`, or None if it is unreadable. Raises NewerFormat."""
    if not record.is_intact:
        return None
    if record.kind == KIND_GROUP:
        return []

    # All other records are SEALED in an encrypted segment, and none is in a plain one.
    is_sealed = record.kind == KIND_SEALED
    if cipher is None:
        return None if is_sealed else _decode_plain_record(record, path)
    return _decode_sealed_record(data, record, cipher, path) if is_sealed else None


def _decode_sealed_record(data: bytes, record: Record, cipher: Cipher, path: str) -> list[Change] | None:
    group = data[record.start - GROUP_RECORD_BYTES : record.start]
    try:
        plaintext = cipher.open(record.body[:NONCE_BYTES], record.body[NONCE_BYTES:], group)
    except BrokenSeal:
        return None

    changes: list[Change] = []
    position = 0
    while (inner := record_at(plaintext, position)).is_intact:
        changes += _decode_plain_record(inner, path)
        position = inner.end
    return changes if position == len(plaintext) else None


def _decode_plain_record(record: Record, path: str) -> list[Change]:
    body = record.body
    with suppress(struct.error):  # an intact record with a body of another size is from a newer format, too
        if record.kind == KIND_ENTRY:
            index, term = _ENTRY_ID.unpack_from(body)
            return [LogEntry(body[_ENTRY_ID.size :], index, term)]
        if record.kind == KIND_TRUNCATE:
            return [Truncation(EntryId(*_ENTRY_ID.unpack(body)))]
        if record.kind == KIND_TERM:
            term, _has_voted = _TERM.unpack_from(body)
            return [NewTerm(term)]
        if record.kind == KIND_COMMIT:
            return [Commit(*_COMMIT.unpack(body))]
        if record.kind == KIND_CONFIGURATION:
            return []  # a copy of what the log or the snapshot holds
    raise NewerFormat(path, record.start, f"this record of kind {record.kind} is not known here", _NEWER_VERSION_ADVICE)
