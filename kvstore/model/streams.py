"""Streams of events: their ids, and the operations on them.

An event's id is (milliseconds, sequence), shown as `1718000000000-0`. Internally it is 16 bytes in network order, so
that bytes compare as ids do. An event's field-value pairs are packed once, by the sender.

`(OP_STREAM, action, stream, arguments)` changes a stream or its consumer groups. The actions and their arguments are
listed below. Flags are 0 or 1. Where an action returns a number, it is in the `version` field of the result.

- STREAM_ADD (id, event, trim, must_exist) appends an event. The `detail` of the result is the event's id.
- STREAM_TRIM (trim,) removes the oldest events, and returns how many it removed.
- STREAM_DELETE (ids,) removes the given events, and returns how many it removed.
- STREAM_REMOVE () removes the whole stream with its groups.
- STREAM_BOUND (events, bytes, ms, discard) limits the number, total size and age of events; 0 means no limit. With
  `discard`, even unacknowledged events are dropped to keep within the limits. See rule E4 of `state.stream_store`.
- GROUP_CREATE (group, id, read, create_stream) creates a group that reads the events after `id`. If `id` is b"", the
  group starts at the end of the stream.
- GROUP_SET_ID (group, id, read) moves the group's position to `id`.
- GROUP_DESTROY (group,) removes the group.
- GROUP_ACK (group, ids) acknowledges events, and returns how many of them were pending.
- CONSUMER_CREATE (group, consumer) adds a consumer, and returns 1 if it is new.
- CONSUMER_DELETE (group, consumer) removes a consumer, and returns how many pending events it had.

The `id` of a new event is b"" to generate it, 8 bytes to give only its milliseconds, or all 16 bytes. `trim` is None,
(TRIM_EVENTS, number to keep, limit) or (TRIM_BELOW, id, limit). Trimming removes the oldest events, at most `limit` of
them (0: no limit). `read` is the number of events that the group has read, -1 if unknown.

`(OP_CONSUME, action, stream, arguments)` is a request of a group's consumer. Its result holds the events, so it takes
no idempotency key: the events of a lost response are pending, and can be requested again.

- CONSUME_NEW (group, consumer, count, bytes, no_ack) delivers new events. With `no_ack`, they need no acknowledgement.
- CONSUME_OWN (group, consumer, count, bytes, after_id) returns the consumer's own pending events.
- CONSUME_CLAIM (group, consumer, idle_ms, ids, options, bytes) claims the given events. See `ClaimOptions`.
- CONSUME_IDLE (group, consumer, idle_ms, from_id, count, ids_only, bytes) claims events that were idle for `idle_ms`.

`pack_delivered` builds the `detail` of these results.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from kvstore.limits import (
    EVENT_BYTES_MAX,
    EVENTS_AT_ONCE_MAX,
    EVENTS_BYTES_AT_ONCE_MAX,
    GROUP_NAME_BYTES_MAX,
    KEY_BYTES_MAX,
)
from kvstore.model import permissions
from kvstore.model.auth import DELETE, WRITE
from kvstore.model.permissions import Need, all_of, on_key

STREAM_ADD: Final = 0
STREAM_TRIM: Final = 1
STREAM_DELETE: Final = 2
STREAM_REMOVE: Final = 3
STREAM_BOUND: Final = 4
GROUP_CREATE: Final = 5
GROUP_SET_ID: Final = 6
GROUP_DESTROY: Final = 7
GROUP_ACK: Final = 8
CONSUMER_CREATE: Final = 9
CONSUMER_DELETE: Final = 10

CONSUME_NEW: Final = 0
CONSUME_OWN: Final = 1
CONSUME_CLAIM: Final = 2
CONSUME_IDLE: Final = 3

TRIM_EVENTS: Final = 0
TRIM_BELOW: Final = 1

EventId = bytes
"""An event's id: milliseconds and sequence number, in 16 bytes."""

Trim = tuple[int, Any, int]

FIRST_ID: Final = bytes(16)
LAST_ID: Final = b"\xff" * 16
_ID_PART_MAX: Final = (1 << 64) - 1


FREEING_ACTIONS: Final = frozenset({STREAM_TRIM, STREAM_DELETE, STREAM_REMOVE, STREAM_BOUND, GROUP_DESTROY, GROUP_ACK})
"""The actions of OP_STREAM that are accepted while the disk is full."""

_BYTES_MAX_POSITIONS: Final = {CONSUME_NEW: 3, CONSUME_OWN: 3, CONSUME_CLAIM: 5, CONSUME_IDLE: 6}
"""For each action of OP_CONSUME, the position of the argument that limits the response's bytes."""


def response_bytes_max(action: int, arguments: Sequence[Any]) -> int:
    """The limit in bytes on the response to a consumer's read or claim, taken from the operation's `arguments`."""
    size: int = arguments[_BYTES_MAX_POSITIONS[action]]
    return size


class BadEventId(ValueError):
    """The text is not an event id."""


class Event(NamedTuple):
    """One event of a stream. `revision` is the store's revision when it was appended."""

    id: EventId
    revision: int
    fields: tuple[bytes, ...]
    """Field, value, field, value, ..."""


class ClaimOptions(NamedTuple):
    """The options of a claim, by which a consumer takes over pending events (XCLAIM in Redis).

    `delivered_ms` is the delivery time to record; if it is -1, the time `idle_ms` ago is recorded. `times` is the new
    delivery count; -1 increments the count. `force`: also claim events that are not pending. `ids_only`: return only
    ids, and do not count a delivery. `last_id`: advance the group's cursor to at least this id.
    """

    idle_ms: int = 0
    delivered_ms: int = -1
    times: int = -1
    force: int = 0
    ids_only: int = 0
    last_id: EventId = FIRST_ID


def event_id(ms: int, sequence: int) -> EventId:
    """The id with these milliseconds and this sequence number."""
    return (ms << 64 | sequence).to_bytes(16, "big")


def id_parts(event: EventId) -> tuple[int, int]:
    """The (milliseconds, sequence) of an id."""
    return int.from_bytes(event[:8], "big"), int.from_bytes(event[8:], "big")


def show_id(event: EventId) -> str:
    """The id as text: MILLISECONDS-SEQUENCE."""
    ms, sequence = id_parts(event)
    return f"{ms}-{sequence}"


def parse_id(text: str | bytes, sequence: int = 0) -> EventId:
    """The inverse of `show_id`; `sequence` is the default for an id without one. Raises BadEventId."""
    if isinstance(text, bytes):
        text = text.decode("ascii", "replace")
    ms, dash, rest = text.partition("-")
    # int() also takes signs, spaces, underscores and other alphabets.
    if not (_is_decimal(ms) and (_is_decimal(rest) or not dash)):
        raise BadEventId(f"{text[:64]!r} is not an event id: expected MILLISECONDS-SEQUENCE or MILLISECONDS")
    parts = int(ms), int(rest) if dash else sequence
    if max(parts) > _ID_PART_MAX:
        raise BadEventId(f"{text[:64]!r} is not an event id: each part must fit into 64 bits")
    return event_id(*parts)


def _is_decimal(text: str) -> bool:
    return 0 < len(text) <= 20 and text.isascii() and text.isdigit()


def id_after(event: EventId) -> EventId | None:
    """The next id; None after the last."""
    return None if event == LAST_ID else (int.from_bytes(event, "big") + 1).to_bytes(16, "big")


def id_before(event: EventId) -> EventId | None:
    """The previous id; None before the first."""
    return None if event == FIRST_ID else (int.from_bytes(event, "big") - 1).to_bytes(16, "big")


def pack_fields(fields: Iterable[bytes]) -> bytes:
    """Encode an event's fields, as they are sent and stored."""
    packed: bytes = msgpack.packb([*fields])
    return packed


def unpack_fields(packed: bytes) -> tuple[bytes, ...]:
    """The inverse of `pack_fields`."""
    fields: tuple[bytes, ...] = msgpack.unpackb(packed, use_list=False)
    return fields


class Delivered(NamedTuple):
    """The result of a consumer's read or claim.

    `events` holds the delivered events. An item is only an id if ids were requested or the event was deleted. `gone`
    has the ids of deleted events that were removed from the pending list. `next_id` is the cursor to continue from,
    FIRST_ID at the end. `times` has the delivery count of each of `events`, and is empty if all are first deliveries.
    """

    events: tuple[Event | EventId, ...]
    next_id: EventId = FIRST_ID
    gone: tuple[EventId, ...] = ()
    times: tuple[int, ...] = ()


def pack_delivered(
    events: Sequence[Any], next_id: EventId = FIRST_ID, gone: Sequence[EventId] = (), times: Sequence[int] = ()
) -> bytes:
    """Encode a `Delivered`. Each of `events` is an id, or (id, revision, packed fields)."""
    packed: bytes = msgpack.packb((events, next_id, gone, times))
    return packed


def unpack_delivered(detail: bytes) -> Delivered:
    """The inverse of `pack_delivered`."""
    events, next_id, gone, times = msgpack.unpackb(detail, use_list=False)
    return Delivered(
        tuple(each if isinstance(each, bytes) else Event(each[0], each[1], unpack_fields(each[2])) for each in events),
        next_id,
        gone,
        times,
    )


def permission(action: int, name: bytes, arguments: tuple[Any, ...]) -> Need:
    """The permission for a stream operation. The stream's name counts as a key; trimming also needs `delete`."""
    if action >= GROUP_CREATE:
        return permissions.consumer(name)
    if action != STREAM_ADD:
        return on_key(DELETE, name)
    return on_key(WRITE, name) if arguments[2] is None else all_of(on_key(WRITE, name), on_key(DELETE, name))


# Validation: first the shapes, which are part of the log format, then the bounds on requests.


def is_well_formed_stream(action: Any, stream: Any, arguments: Any) -> bool:
    """Whether these are the fields of an OP_STREAM that this build can apply."""
    return _matches_signature(_STREAM_VALIDATORS, action, stream, arguments)


def is_well_formed_consume(action: Any, stream: Any, arguments: Any) -> bool:
    """Whether these are the fields of an OP_CONSUME that this build can apply."""
    return _matches_signature(_CONSUME_VALIDATORS, action, stream, arguments)


def is_allowed_in_transaction(action: Any, stream: Any, arguments: Any) -> bool:
    """Whether a stream operation is allowed in a transaction: an append with a generated id, or an acknowledgement."""
    if action not in (STREAM_ADD, GROUP_ACK) or not is_well_formed_stream(action, stream, arguments):
        return False
    return action == GROUP_ACK or (arguments[0] == b"" and not arguments[3])


def within_bounds(action: int, stream: bytes, arguments: tuple[Any, ...], *, consumes: bool) -> bool:
    """Whether a well-formed stream operation is within the size limits for requests."""
    if not 0 < len(stream) <= KEY_BYTES_MAX:
        return False
    if consumes:
        count = {CONSUME_NEW: 2, CONSUME_OWN: 2, CONSUME_IDLE: 4}.get(action)
        return (
            all(len(name) <= GROUP_NAME_BYTES_MAX for name in arguments[:2])
            and (len(arguments[3]) if count is None else arguments[count]) <= EVENTS_AT_ONCE_MAX
            and response_bytes_max(action, arguments) <= EVENTS_BYTES_AT_ONCE_MAX
        )
    if action == STREAM_ADD:
        return len(arguments[1]) <= EVENT_BYTES_MAX
    if action == STREAM_DELETE:
        return len(arguments[0]) <= EVENTS_AT_ONCE_MAX
    if action >= GROUP_CREATE:
        named = arguments[:2] if action >= CONSUMER_CREATE else arguments[:1]
        if action == GROUP_ACK and len(arguments[1]) > EVENTS_AT_ONCE_MAX:
            return False
        return all(len(name) <= GROUP_NAME_BYTES_MAX for name in named)
    return True


def _matches_signature(table: dict[int, Callable[..., bool]], action: Any, stream: Any, arguments: Any) -> bool:
    fits = table.get(action) if type(action) is int else None
    if fits is None or type(stream) is not bytes or type(arguments) is not tuple:
        return False
    try:
        return fits(*arguments)
    except TypeError:
        return False


def _is_id(event: Any) -> bool:
    return type(event) is bytes and len(event) == 16


def _are_ids(events: Any) -> bool:
    return type(events) is tuple and all(map(_is_id, events))


def _are_bytes(*names: Any) -> bool:
    return all(type(name) is bytes for name in names)


def _are_counts(*numbers: Any) -> bool:
    return all(type(number) is int and 0 <= number < 1 << 63 for number in numbers)


def _is_trim(trim: Any) -> bool:
    if type(trim) is not tuple or len(trim) != 3 or not _are_counts(trim[2]):
        return False
    return (trim[0] == TRIM_EVENTS and _are_counts(trim[1])) or (trim[0] == TRIM_BELOW and _is_id(trim[1]))


def _is_group_start(event: Any, read: Any) -> bool:
    return (event == b"" or _is_id(event)) and type(event) is bytes and type(read) is int and -1 <= read < 1 << 63


def _is_flag(flag: Any) -> bool:
    return type(flag) is int and flag in (0, 1)


def _is_claim_options(options: Any) -> bool:
    if type(options) is not tuple or len(options) != 6:
        return False
    idle_ms, delivered_ms, times, force, ids_only, last_id = options
    return (
        _are_counts(idle_ms)
        and type(delivered_ms) is type(times) is int
        and min(delivered_ms, times) >= -1
        and max(delivered_ms, times) < 1 << 63
        and _is_flag(force)
        and _is_flag(ids_only)
        and _is_id(last_id)
    )


_STREAM_VALIDATORS: Final[dict[int, Callable[..., bool]]] = {
    STREAM_ADD: lambda event, packed, trim, must_exist: (
        _are_bytes(event, packed)
        and len(event) in (0, 8, 16)
        and (trim is None or _is_trim(trim))
        and _is_flag(must_exist)
    ),
    STREAM_TRIM: lambda trim: _is_trim(trim),
    STREAM_DELETE: lambda events: _are_ids(events),
    STREAM_REMOVE: lambda: True,
    STREAM_BOUND: lambda events, size, ms, discard: _are_counts(events, size, ms) and _is_flag(discard),
    GROUP_CREATE: lambda group, event, read, make: (
        _are_bytes(group) and _is_group_start(event, read) and _is_flag(make)
    ),
    GROUP_SET_ID: lambda group, event, read: _are_bytes(group) and _is_group_start(event, read),
    GROUP_DESTROY: lambda group: _are_bytes(group),
    GROUP_ACK: lambda group, events: _are_bytes(group) and _are_ids(events),
    CONSUMER_CREATE: lambda group, consumer: _are_bytes(group, consumer),
    CONSUMER_DELETE: lambda group, consumer: _are_bytes(group, consumer),
}
_CONSUME_VALIDATORS: Final[dict[int, Callable[..., bool]]] = {
    CONSUME_NEW: lambda group, consumer, count, size, no_ack: (
        _are_bytes(group, consumer) and _are_counts(count, size) and _is_flag(no_ack)
    ),
    CONSUME_OWN: lambda group, consumer, count, size, after: (
        _are_bytes(group, consumer) and _are_counts(count, size) and _is_id(after)
    ),
    CONSUME_CLAIM: lambda group, consumer, idle_ms, events, options, size: (
        _are_bytes(group, consumer) and _are_counts(idle_ms, size) and _are_ids(events) and _is_claim_options(options)
    ),
    CONSUME_IDLE: lambda group, consumer, idle_ms, start, count, ids_only, size: (
        _are_bytes(group, consumer) and _are_counts(idle_ms, count, size) and _is_id(start) and _is_flag(ids_only)
    ),
}
