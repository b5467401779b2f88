"""Lists and counts the keys of every data type, and sums their memory by prefix."""

import re
from collections.abc import Iterator
from heapq import merge
from itertools import islice, repeat
from typing import Final, NamedTuple

from kvstore.model import steps
from kvstore.model.dumps import KeyInfo, KeyType, database_of
from kvstore.model.primitives import database_prefix
from kvstore.state.base.records import KEY_OVERHEAD_BYTES
from kvstore.state.effects import value_stamps
from kvstore.state.lifetimes.expiry_deadlines import DEADLINE_BYTES, NEVER
from kvstore.state.machine import Machine
from kvstore.state.past import PastOverrides
from kvstore.util.tuples import new_tuple

# A string can share its name with a stream. The stream comes first, because restoring it replaces a string.
STREAM: Final = 0
STRING: Final = 1
COLLECTION: Final = 2

_COLLECTION_TYPE_NAMES: Final[dict[int, KeyType]] = {
    steps.LIST: "list",
    steps.HASH: "hash",
    steps.SET: "set",
    steps.SORTED_SET: "zset",
}
# A segment of a key ends with a separator. Leading separators belong to it, as in Django's `:1:`.
_KEY_SEGMENT: Final = re.compile(rb"[/:]*[^/:]+[/:]")


class Position(NamedTuple):
    """A key's position in the sorted listing of all keys: its name, then `table` (STREAM, STRING or COLLECTION)."""

    name: bytes
    table: int = STREAM


class Counts(NamedTuple):
    """The numbers of strings, collections and streams."""

    strings: int
    collections: int
    streams: int


def positions(machine: Machine, first: Position, end: bytes | None) -> Iterator[Position]:
    """Yield the positions of all keys from `first` up to the name `end` (exclusive; None: no upper bound).

    The iterator is invalid after any change.
    """
    tables = {STREAM: machine.streams.names, STRING: machine.string_names, COLLECTION: machine.collections.names}
    listings = [zip(names(first.name, end), repeat(table)) for table, names in tables.items()]
    for pair in merge(*listings):
        if pair >= first:
            yield new_tuple(Position, pair)


def key_info_at(machine: Machine, position: Position, now_ms: int | None) -> KeyInfo:
    """The metadata of the key at `position`, which must exist. `now_ms` is a reading of the expiry clock."""
    name, table = position
    kind: KeyType
    if table == STRING:
        record = machine.get(name)
        assert record is not None
        kind = "string"
        length = len(record.value)
        lease = record.lease
        size = KEY_OVERHEAD_BYTES + len(name) + length + value_stamps.size_bytes(machine.contents, name)
    elif table == COLLECTION:
        collection = machine.collections.get(name)
        assert collection is not None
        kind = _COLLECTION_TYPE_NAMES[collection.kind]
        length = len(collection)
        size = collection.memory_bytes
        lease = collection.lease
    else:
        stream = machine.streams.get(name)
        assert stream is not None
        kind = "stream"
        length = len(stream)
        size = stream.memory_bytes
        lease = machine.collections.lease_of(name)

    ttl_ms = ttl_ms_at(machine, position, lease, now_ms)
    if lease:
        size += machine.leases.memory_bytes_of(lease) // max(machine.leases.count(lease), 1)
    elif ttl_ms is not None:
        size += DEADLINE_BYTES
    own_lease = bool(lease) and is_only_a_ttl(machine, lease)
    return KeyInfo(name, kind, length, size, ttl_ms, lease, own_lease)


def ttl_ms_at(machine: Machine, position: Position, lease: int, now_ms: int | None) -> int | None:
    """The remaining time of the key at `position`, which has `lease`: at least 1, or None if it does not expire.

    With a lease, it is an upper bound, because only the leader knows when the lease was renewed.
    """
    name, table = position
    if lease:
        ttl_ms = machine.leases.remaining_ms(lease, now_ms)
    else:
        ttl_ms = machine.remaining_ms(name, now_ms, stream=table == STREAM)
    return None if ttl_ms is None else max(ttl_ms, 1)


def is_only_a_ttl(machine: Machine, lease: int) -> bool:
    """Whether nobody is known to use `lease`: it came from a put with a time to live, and is not shared or renewed."""
    is_unrenewed = machine.deadlines.lease_remaining_ms_max(lease) != NEVER
    return is_unrenewed and machine.leases.ends_with_next_detach(lease)


def past_string_info(machine: Machine, past: PastOverrides, name: bytes, now_ms: int) -> KeyInfo:
    """The metadata of a string that existed at the revision of `past`.

    `ttl_ms` is what remains of the deadline that it had then. A lease has no history, so its keys get none.
    """
    record = past.get(name) or machine.get(name)
    assert record is not None

    ttl_ms = None if record.lease else past_remaining_ms(machine, past, name, now_ms)
    length = len(record.value)
    size = KEY_OVERHEAD_BYTES + len(name) + length
    return KeyInfo(name, "string", length, size, None if ttl_ms is None else max(ttl_ms, 1), record.lease)


def past_remaining_ms(machine: Machine, past: PastOverrides, name: bytes, now_ms: int) -> int | None:
    """What remains of the time that a string had at the revision of `past`; None if the history has none."""
    if name not in past:
        return machine.remaining_ms(name, now_ms)
    if name not in past.expiries:
        return None
    since_last_entry_ms = max(now_ms - machine.deadlines.clock_ms, 0)
    return past.expiries[name] - machine.last_stamp.ms - since_last_entry_ms


def page(
    machine: Machine, first: Position, end: bytes | None, limit: int, now_ms: int | None = None
) -> tuple[list[KeyInfo], Position | None]:
    """List at most `limit` keys, starting at `first`. Returns their metadata and the next position, None at the end."""
    listed = list(islice(positions(machine, first, end), limit + 1))
    next_position = listed[limit] if len(listed) > limit else None
    return [key_info_at(machine, position, now_ms) for position in listed[:limit]], next_position


def counts(machine: Machine, start: bytes, end: bytes | None) -> Counts:
    """The numbers of strings, collections and streams from `start` up to `end`. Takes logarithmic time."""
    _, strings, _ = machine.range(start, end, limit=0, bytes_max=0)
    return Counts(strings, machine.collections.count(start, end), machine.streams.count(start, end))


def usage_by_prefix(keys: list[KeyInfo], prefix: bytes, depth: int) -> dict[bytes, list[int]]:
    """Group `keys` by prefix, and return {prefix: [number of keys, memory in bytes]}.

    All `keys` start with `prefix`. Each group's prefix is longer by up to `depth` segments, which end with `/` or `:`.
    """
    last_segment_start = max(prefix.rfind(b"/"), prefix.rfind(b":")) + 1
    usage: dict[bytes, list[int]] = {}
    for info in keys:
        group = max(prefix, _grouping_prefix(info.key, last_segment_start, depth))  # never shorter than `prefix`
        key_count, memory_bytes = usage.get(group, (0, 0))
        usage[group] = [key_count + 1, memory_bytes + info.memory_bytes]
    return usage


def _grouping_prefix(key: bytes, start: int, depth: int) -> bytes:
    """The prefix of `key` that ends `depth` segments after the offset `start`.

    The prefix that selects a Redis database does not count as a segment.
    """
    start = max(start, len(database_prefix(database_of(key))))
    for _ in range(depth):
        segment = _KEY_SEGMENT.match(key, start)
        if segment is None:
            break
        start = segment.end()
    return key[:start]
