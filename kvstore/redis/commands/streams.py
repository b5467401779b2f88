"""Streams: events, and groups of consumers that share them (`kvstore.state.stream_store`, whose one model this is)."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from kvstore import limits
from kvstore.errors import EventIdLow
from kvstore.model import commands, steps, stream_actions
from kvstore.model.commands import ChangeStream, Consume, Op
from kvstore.model.features import STREAM_STEPS_CHECK_TYPE
from kvstore.model.primitives import Level
from kvstore.model.results import EVENT_ID_LOW, GROUP_EXISTS, NOT_FOUND, STREAM_NOT_FOUND, WRONG_TYPE, OpResult
from kvstore.model.streams import (
    FIRST_ID,
    LAST_ID,
    BadEventId,
    Event,
    EventId,
    id_after,
    id_before,
    pack_fields,
    parse_id,
    show_id,
)
from kvstore.node import queries
from kvstore.node.refusals import refusal
from kvstore.redis.command import Client, Command, Queued, integer, upper
from kvstore.redis.transactions.view import Deferred, Function, View
from kvstore.redis.wire.error_replies import (
    CommandError,
    above_budget,
    error_reply,
    syntax_error,
    too_large,
    wrong_number,
    wrong_type,
)
from kvstore.redis.wire.replies import NIL_ARRAY, RESP3, Paged, Reply
from kvstore.service import Store
from kvstore.state import work
from kvstore.state.stream_types import UNKNOWN, Group, Stream, event_of
from kvstore.util import slices

T = TypeVar("T")
_Reader = Callable[[Stream | None, int], Reply]
"""Takes a stream, and the most bytes that a reply may have."""
GroupReader = Callable[[Stream | None], Reply]
"""Takes a stream with its consumer groups."""

_SEQUENCE_MAX: Final = (1 << 64) - 1
_ID_LOW: Final = "The ID specified in XADD is equal or smaller than the target stream top item"
_IDS_EXHAUSTED: Final = "The stream has exhausted the last possible ID, unable to add more items"
_TYPED_ACTIONS: Final = (stream_actions.Add, stream_actions.CreateGroup, stream_actions.Trim, stream_actions.Delete)
# The failures for which each command has Redis' own error.
_SHAPED_FAILURES: Final = (EVENT_ID_LOW, GROUP_EXISTS, STREAM_NOT_FOUND)
_UNBOUNDED: Final = 1 << 62
# The cost of decoding an event, which may consist of many short fields.
_EVENT_ITEMS: Final = 2
_EVENT_BYTES_PER_ITEM: Final = 64
# What an event takes in a reply beyond the size of its record, and at least.
_EVENT_REPLY_OVERHEAD_BYTES: Final = 16
_EVENT_REPLY_BYTES_MIN: Final = 48


def store_of(client: Client) -> Store:
    """The store as the client may use it."""
    return client.session.login.store


async def change(client: Client, op: ChangeStream) -> OpResult:
    """Apply an operation on a stream, at the client's level. Raises KvError.

    The operation itself ignores a string of the same name, which this node may not have applied yet. A step does not.
    So streams are created by steps, and steps decide whether a count of 0 is right. The operation is cheaper.
    """
    machine, name, action = client.services.store.machine, op.stream, op.action
    if machine.feature_level < STREAM_STEPS_CHECK_TYPE or type(action) not in _TYPED_ACTIONS:
        return await _write(client, op)
    if type(action) is stream_actions.Add and machine.streams.get(name) is not None:
        result = await _write(client, commands.stream(name, replace(action, must_exist=1)))
        if result.status != NOT_FOUND:
            return result
    batch = await _write(client, commands.atomic_batch((), [steps.change_stream(name, action)]))
    ((_, value),) = steps.unpack_results(batch.detail)
    result = OpResult(*value)
    if result.status == WRONG_TYPE:
        raise wrong_type()
    if (error := refusal(result, client.session.write_level, None)) is not None:
        raise error
    return result


async def _write(client: Client, op: Op) -> OpResult:
    level = client.session.write_level
    return (await store_of(client).write(op, level=level, timeout_s=limits.REDIS_COMMAND_S_MAX)).result


async def read_stream(client: Client, name: bytes, read: Callable[[Stream | None], T]) -> T:
    """The result of `read` for a stream, as fresh as the client's level requires. Raises KvError, CommandError."""

    def checked(stream: Stream | None) -> T:
        if stream is None and client.services.store.machine.kind_of(name) is not None:
            raise wrong_type()
        return read(stream)

    level = client.session.read_level
    return await store_of(client).view(queries.stream(name, checked), level=level, timeout_s=limits.REDIS_COMMAND_S_MAX)


async def check_are_streams(client: Client, names: Sequence[bytes], level: Level) -> None:
    """Raises CommandError if one of `names` holds another type, and no stream of the same name.

    Unless this node knows all of them as streams, it first catches up as `level` requires. Raises KvError.
    """
    store = client.services.store
    if any(store.machine.streams.get(name) is None for name in names):
        await client.services.batcher.wait_until_fresh(Level.ONE if level is Level.ONE else Level.QUORUM, names)
        if any(store.machine.streams.get(name) is None and store.machine.kind_of(name) is not None for name in names):
            raise wrong_type()


def as_step(view: View, op: ChangeStream | Consume, shape: Callable[[OpResult], Reply]) -> Deferred:
    """An operation on a stream as part of a transaction. The reply is what `shape` makes of its result."""
    name = op.stream
    if view.holds_string_only(name):
        raise wrong_type()
    if isinstance(op, Consume) and view.holds_stored_collection(name):
        raise wrong_type()  # the step would report a missing group

    def reply(value: Sequence[Any]) -> Reply:
        result = OpResult(*value)
        if result.status == WRONG_TYPE:
            raise wrong_type()
        error = None if result.status in _SHAPED_FAILURES else refusal(result, Level.QUORUM, None)
        return shape(result) if error is None else error_reply(error)

    step = steps.consume(name, op.action) if isinstance(op, Consume) else steps.change_stream(name, op.action)
    return view.step(step, shape=reply)


def shown(name: bytes) -> str:
    """`name` as text for an error message."""
    return name[:128].decode("utf-8", "backslashreplace")


def no_such_group(key: bytes, group: bytes) -> CommandError:
    """The error of XGROUP and XINFO. `key` is without the prefix of its database."""
    return CommandError(f"No such consumer group '{shown(group)}' for key name '{shown(key)}'", "NOGROUP")


# Arguments.


def id_of(written: bytes, sequence: int = 0) -> EventId:
    """Parse an event id. Raises CommandError."""
    try:
        return parse_id(written, sequence)
    except BadEventId:
        raise CommandError("Invalid stream ID specified as stream command argument") from None


def ids_of(written: Sequence[bytes]) -> tuple[EventId, ...]:
    """Parse event ids. Raises CommandError."""
    if len(written) > limits.EVENTS_AT_ONCE_MAX:
        raise too_large(f"a command names {limits.EVENTS_AT_ONCE_MAX:,} events at most")
    return tuple(map(id_of, written))


def bound(written: bytes, *, end: bool) -> EventId:
    """Parse one end of a range: `-`, `+`, an id, or `(` and an id for an exclusive bound."""
    if written in (b"-", b"+"):
        return FIRST_ID if written == b"-" else LAST_ID
    if not written.startswith(b"("):
        return id_of(written, _SEQUENCE_MAX if end else 0)
    open_ = id_of(written[1:], _SEQUENCE_MAX if end else 0)
    result = id_before(open_) if end else id_after(open_)
    if result is None:
        raise CommandError(f"invalid {'end' if end else 'start'} ID for the interval")
    return result


def _trim(arguments: Sequence[bytes], first: int, *, alone: bool) -> tuple[stream_actions.TrimRule | None, int, bool]:
    """Parse the options of XADD and XTRIM from position `first`: (trim, next position, whether NOMKSTREAM
    was given).
    """
    trim: stream_actions.TrimRule | None = None
    place, must_exist, limit, about = first, False, -1, False
    while place < len(arguments):
        name = upper(arguments[place])
        more = len(arguments) - place - 1
        if name == "NOMKSTREAM" and not alone:
            must_exist = True
        elif name in ("MAXLEN", "MINID") and more:
            if trim is not None:
                raise CommandError("syntax error, MAXLEN and MINID options at the same time are not compatible")
            about = arguments[place + 1] == b"~" and more > 1
            place += about or (arguments[place + 1] == b"=" and more > 1)
            place += 1
            if name == "MINID":
                trim = stream_actions.KeepFrom(id_of(arguments[place]), 0)
            else:
                kept = integer(arguments[place])
                if kept < 0:
                    raise CommandError("The MAXLEN argument must be >= 0.")
                trim = stream_actions.KeepNewest(kept, 0)
        elif name == "LIMIT" and more:
            place += 1
            limit = integer(arguments[place])
            if limit < 0:
                raise CommandError("The LIMIT argument must be >= 0.")
        elif alone:
            raise syntax_error()
        else:
            break
        place += 1
    if limit >= 0 and trim is None:
        raise CommandError("syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if limit >= 0 and not about:
        raise CommandError("syntax error, LIMIT cannot be used without the special ~ option")
    return trim if trim is None or limit <= 0 else replace(trim, limit=limit), place, must_exist


def _pairs(fields: Sequence[bytes]) -> list[bytes]:
    return list(fields)


def event_reply(event: Event | EventId) -> Reply:
    """The reply for an event; only the id for a deleted one."""
    return [show_id(event.id), _pairs(event.fields)] if isinstance(event, Event) else [show_id(event), NIL_ARRAY]


def _events_reply(records: list[bytes], *, budgeted: bool = False) -> Reply:
    """The reply for a copy of a stream's records. If `budgeted`, only the memory budget bounds it; see `Paged`."""

    def part(positions: slice) -> Reply:
        return [event_reply(event_of(record)) for record in records[positions]]

    size = sum(map(len, records))
    items = _EVENT_ITEMS * len(records) + size // _EVENT_BYTES_PER_ITEM
    if items <= limits.SLICE_ITEMS_MAX:
        return part(slice(None))
    reply_bytes = size + _EVENT_REPLY_OVERHEAD_BYTES * len(records)
    return Paged(len(records), part, items // len(records), reply_bytes if budgeted else None)


def _range_reply(
    stream: Stream, first: EventId, last: EventId, count: int, bytes_max: int, *, reverse: bool = False
) -> Reply:
    """The first `count` events of a range, and never fewer. Raises CommandError if they cannot fit into `bytes_max`."""
    count = min(count, stream.count(first, last))
    if count * _EVENT_REPLY_BYTES_MIN > bytes_max:  # not worth a copy
        raise above_budget()
    if count > limits.SLICE_ITEMS_MAX:  # for the copy, which a query does not charge if it fails or nests the events
        slices.spend(count)
    reply = _events_reply(stream.copy_records(first, last, count, reverse=reverse), budgeted=True)
    if type(reply) is Paged and (reply.size or 0) > bytes_max:
        raise above_budget()
    return reply


def rows_reply(entries: list[T], row_of: Callable[[T], Reply]) -> Reply:
    """An array with a row for each of `entries`, a list that nothing else changes."""

    def part(positions: slice) -> Reply:
        return [*map(row_of, entries[positions])]

    return part(slice(None)) if len(entries) <= limits.SLICE_ITEMS_MAX else Paged(len(entries), part, weight=2)


def count_of(written: bytes) -> int:
    """Parse a count. Raises CommandError."""
    return max(integer(written), 0)


# Events.


def _parse_xadd(arguments: Sequence[bytes]) -> stream_actions.Add:
    """The action for the arguments of XADD. Raises CommandError."""
    trim, place, must_exist = _trim(arguments, 2, alone=False)
    fields = arguments[place + 1 :]
    if place >= len(arguments) or not fields or len(fields) % 2:
        raise wrong_number("xadd")
    written = arguments[place]
    wanted = b""
    if written.endswith(b"-*"):
        wanted = id_of(written[:-2])[:8]
    elif written != b"*":
        wanted = id_of(written)
        if wanted == FIRST_ID:
            raise CommandError("The ID specified in XADD must be greater than 0-0")
    packed = pack_fields(fields)
    if len(packed) > limits.EVENT_BYTES_MAX:
        raise too_large(f"an event may have at most {limits.EVENT_BYTES_MAX:,} bytes")
    return stream_actions.Add(wanted, packed, trim, int(must_exist))


async def xadd(client: Client, arguments: list[bytes]) -> Reply:
    """XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value..."""
    try:
        result = await change(client, commands.stream(arguments[1], _parse_xadd(arguments)))
    except EventIdLow:
        if await read_stream(client, arguments[1], lambda stream: stream is not None and stream.last_id == LAST_ID):
            raise CommandError(_IDS_EXHAUSTED) from None
        raise CommandError(_ID_LOW) from None
    return _new_id(result)


def _xadd_step(view: View, arguments: list[bytes]) -> Reply:
    add = _parse_xadd(arguments)
    # The step reads nothing. But a request that the last possible id satisfies, such as `*`, fails only after that id.
    too_low = _IDS_EXHAUSTED if LAST_ID.startswith(add.id) else _ID_LOW
    return as_step(view, commands.stream(arguments[1], add), lambda result: _new_id(result, too_low))


def xadd_in_script(view: View, arguments: list[bytes]) -> Reply:
    """A script needs the new id at once, so its milliseconds are those of this node's clock."""
    add = _parse_xadd(arguments)
    if not add.id:
        stream = view.stream(arguments[1])
        now = view.host_clock.wall_ms().to_bytes(8, "big")
        add = replace(add, id=now if stream is None else max(now, stream.last_id[:8]))
    return as_step(view, commands.stream(arguments[1], add), _new_id)


def _new_id(result: OpResult, too_low: str = _ID_LOW) -> Reply:
    if result.status == EVENT_ID_LOW:
        raise CommandError(too_low)
    return None if result.status == NOT_FOUND else show_id(result.detail)


def _xadd_needs(arguments: Sequence[bytes]) -> str:
    """Trimming deletes events."""
    option = arguments[3] if upper(arguments[2]) == "NOMKSTREAM" else arguments[2]
    return "write delete" if upper(option) in ("MAXLEN", "MINID") else "write"


def _xtrim(arguments: list[bytes]) -> ChangeStream:
    """XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]"""
    trim, _, _ = _trim(arguments, 2, alone=True)
    if trim is None:
        raise syntax_error()
    return commands.stream(arguments[1], stream_actions.Trim(trim))


def _xdel(arguments: list[bytes]) -> ChangeStream:
    """XDEL key id..."""
    return commands.stream(arguments[1], stream_actions.Delete(ids_of(arguments[2:])))


def _range_reader(arguments: list[bytes]) -> _Reader:
    """XRANGE key start end [COUNT count], XREVRANGE key end start [COUNT count]"""
    reverse = upper(arguments[0]) == "XREVRANGE"
    start, end = arguments[2:4][:: -1 if reverse else 1]
    first, last = bound(start, end=False), bound(end, end=True)
    count = _UNBOUNDED
    rest = arguments[4:]
    while rest:
        if upper(rest[0]) != "COUNT" or len(rest) < 2:
            raise syntax_error()
        count = count_of(rest[1])
        rest = rest[2:]

    def read(stream: Stream | None, bytes_max: int) -> Reply:
        if not count:
            return NIL_ARRAY
        return [] if stream is None else _range_reply(stream, first, last, count, bytes_max, reverse=reverse)

    return read


# Reading on.


class ReadOptions(NamedTuple):
    """The options of XREAD and XREADGROUP. `wait_s`: None for not at all."""

    names: list[bytes]
    ids: list[bytes]
    most: int
    wait_s: float | None
    group: bytes
    consumer: bytes
    no_ack: bool


def _streams_at(arguments: Sequence[bytes]) -> int:
    """The position after STREAMS. Raises CommandError."""
    place = 1
    while place < len(arguments):
        name = upper(arguments[place])
        if name == "STREAMS":
            return place + 1
        place += {"COUNT": 2, "BLOCK": 2, "GROUP": 3}.get(name, 1)
    raise syntax_error()


def read_keys(arguments: Sequence[bytes]) -> range:
    """The positions of the streams that XREAD and XREADGROUP name. Raises CommandError."""
    place = _streams_at(arguments)
    return range(place, place + (len(arguments) - place) // 2)


def read_options(arguments: list[bytes], command: str) -> ReadOptions:
    """The options of `xread` or `xreadgroup`. Raises CommandError."""
    count, wait_s, no_ack = limits.EVENTS_AT_ONCE_MAX, None, False
    group: tuple[bytes, bytes] | None = None
    place = 1
    first = _streams_at(arguments)
    while place < first - 1:
        name, more = upper(arguments[place]), first - 2 - place
        if name == "COUNT" and more:
            count = min(count_of(arguments[place + 1]) or _UNBOUNDED, limits.EVENTS_AT_ONCE_MAX)
            place += 2
        elif name == "BLOCK" and more:
            wait_s = _block_s(arguments[place + 1])
            place += 2
        elif name == "GROUP" and more > 1:
            if command == "xread":
                raise CommandError("The GROUP option is only supported by XREADGROUP. You called XREAD instead.")
            group = arguments[place + 1], arguments[place + 2]
            place += 3
        elif name == "NOACK" and command == "xreadgroup":
            no_ack = True
            place += 1
        else:
            raise syntax_error()
    rest = arguments[first:]
    if not rest or len(rest) % 2:
        raise CommandError("Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    if command == "xreadgroup" and group is None:
        raise CommandError("Missing GROUP option for XREADGROUP")
    half = len(rest) // 2
    if command == "xread" and b">" in rest[half:]:
        raise CommandError(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    if command == "xreadgroup" and b"$" in rest[half:]:
        raise CommandError(
            "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by "
            "specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result "
            "set."
        )
    return ReadOptions(rest[:half], rest[half:], count, wait_s, *(group or (b"", b"")), no_ack)


def _block_s(written: bytes) -> float:
    try:
        ms = integer(written)
    except CommandError:
        raise CommandError("timeout is not an integer or out of range") from None
    if ms < 0:
        raise CommandError("timeout is negative")
    return ms / 1_000 if ms else float(_UNBOUNDED)


def by_stream(client: Client, prefix: bytes, result: list[tuple[bytes, list[Reply]]]) -> Reply:
    """The events of each stream, in the form of the client's protocol."""
    if not result:
        return NIL_ARRAY
    result = [(name.removeprefix(prefix), events) for name, events in result]
    return dict(result) if client.session.protocol == RESP3 else [list(each) for each in result]


async def xread(client: Client, arguments: list[bytes]) -> Reply:
    """XREAD [COUNT count] [BLOCK milliseconds] STREAMS key... id..."""
    options = read_options(arguments, "xread")
    store, loop = store_of(client), client.services.loop
    behind: dict[bytes, EventId] = {}
    for name, written in zip(options.names, options.ids, strict=True):
        behind[name] = (
            await read_stream(client, name, lambda stream: FIRST_ID if stream is None else stream.last_id)
            if written == b"$"
            else id_of(written)
        )
    until = loop.time() + (options.wait_s or 0.0)
    level = client.session.read_level
    while True:
        result = []
        for name, event in behind.items():
            events = await store.view(
                queries.stream(name, partial(_events_after, options, event)),
                level=level,
                timeout_s=limits.REDIS_COMMAND_S_MAX,
            )
            if events:
                result.append((name, events))
        left_s = until - loop.time()
        if result or options.wait_s is None or left_s <= 0:
            return by_stream(client, client.session.prefix, result)
        level = client.session.read_level
        if await client.block(store.wait_for_events(behind, level=level, timeout_s=left_s), level):
            level = Level.ONE


def _queued_xread(client: Client, view: View, arguments: list[bytes]) -> Reply:
    options, result = read_options(arguments, "xread"), []
    for name, written in dict(zip(options.names, options.ids, strict=True)).items():
        after = LAST_ID if written == b"$" else id_of(written)
        if events := _events_after(options, after, view.stream(name)):
            _charge_events(view, events)
            result.append((name, events))
    return by_stream(client, view.context.prefix, result)


def _events_after(options: ReadOptions, event: EventId, stream: Stream | None) -> Reply:
    start, size = id_after(event), limits.REDIS_REPLY_BYTES_MAX // len(options.names)
    if stream is None or start is None:
        return []
    return _events_reply([*stream.records(start, LAST_ID, options.most, size)])


def _charge_events(view: View, events: list[Reply] | Paged) -> None:
    view.charge(len(events), work.CHANGE_COST)
    if isinstance(events, list):
        view.counted(part for _, fields in events for part in fields)


# What there is.


def _xinfo(client: Client, prefix: bytes, arguments: list[bytes]) -> GroupReader:
    """XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group"""
    action = upper(arguments[1])
    if action not in ("STREAM", "GROUPS", "CONSUMERS"):
        raise CommandError(f"unknown subcommand '{shown(arguments[1])}'. Try XINFO HELP.")
    fits = {"GROUPS": len(arguments) == 3, "CONSUMERS": len(arguments) == 4}.get(action, len(arguments) >= 3)
    if not fits:
        raise wrong_number(f"xinfo|{action.lower()}")
    at_ms = client.services.store.host_clock.wall_ms()

    def read(stream: Stream | None) -> Reply:
        if stream is None:
            raise CommandError("no such key")
        if action == "GROUPS":
            return [_group_row(stream, name, group) for name, group in sorted(stream.groups.items())]
        if action == "CONSUMERS":
            group = stream.groups.get(arguments[3])
            if group is None:
                raise no_such_group(arguments[2].removeprefix(prefix), arguments[3])
            return [
                {"name": name, "pending": len(one.pending), "idle": max(at_ms - one.seen_ms, 0)}
                for name, one in sorted(group.consumers.items())
            ]
        return _stream_row(stream, arguments[3:], client.services.store.budget.admitted_bytes_max)

    return read


def _group_row(stream: Stream, name: bytes, group: Group) -> Reply:
    return {
        "name": name,
        "consumers": len(group.consumers),
        "pending": len(group.pending),
        "last-delivered-id": show_id(group.last_id),
        "entries-read": None if group.read == UNKNOWN else group.read,
        "lag": stream.lag(group),
    }


def _stream_row(stream: Stream, rest: list[bytes], bytes_max: int) -> Reply:
    whole = {
        "length": len(stream),
        "radix-tree-keys": int(len(stream) > 0),
        "radix-tree-nodes": 1 + int(len(stream) > 0),
        "last-generated-id": show_id(stream.last_id),
        "max-deleted-entry-id": show_id(stream.deleted_id),
        "entries-added": stream.added,
        "recorded-first-entry-id": show_id(stream.first_id),
    }
    if not rest:
        ends = [stream.range(limit=1, bytes_max=0, reverse=reverse) for reverse in (False, True)]
        first, last = (event_reply(result[0]) if result else None for result in ends)
        return whole | {"groups": len(stream.groups), "first-entry": first, "last-entry": last}
    if upper(rest[0]) != "FULL" or len(rest) not in (1, 3) or (len(rest) == 3 and upper(rest[1]) != "COUNT"):
        raise syntax_error()
    count = (count_of(rest[2]) or _UNBOUNDED) if len(rest) == 3 else 10
    return whole | {
        "entries": _range_reply(stream, FIRST_ID, LAST_ID, count, bytes_max),
        "groups": [_full_group_row(stream, name, group, count) for name, group in sorted(stream.groups.items())],
    }


def _full_group_row(stream: Stream, name: bytes, group: Group, count: int) -> Reply:
    def pending(events: Iterable[EventId], *, with_consumer: bool) -> Reply:
        entries = [(event, group.pending[event]) for event in islice(events, count)]
        return rows_reply(entries, lambda entry: [show_id(entry[0]), *entry[1][0 if with_consumer else 1 :]])

    return {
        "name": name,
        "last-delivered-id": show_id(group.last_id),
        "entries-read": None if group.read == UNKNOWN else group.read,
        "lag": stream.lag(group),
        "pel-count": len(group.pending),
        "pending": pending(group.pending, with_consumer=True),
        "consumers": [
            {
                "name": consumer,
                "seen-time": one.seen_ms,
                "pel-count": len(one.pending),
                "pending": pending(one.after(FIRST_ID, count), with_consumer=False),
            }
            for consumer, one in sorted(group.consumers.items())
        ],
    }


_KEY: Final = (1, 1, 1)
SECOND: Final = (2, 2, 1)
NO_KEYS: Final = (0, 0, 0)
_WRITE: Final = ("write", "fast")
READ: Final = ("readonly",)
_EXACT: Final = "`~` trims exactly."
_WHOLE_RANGE: Final = "The whole range, or `TOOLARGE`. See Streams."
SHORT_READ: Final = "May return fewer than COUNT. See Streams."


def row(
    name: str,
    arity: int,
    served: Callable[[Client, list[bytes]], Any],
    summary: str,
    needs: str,
    *,
    keys: tuple[int, int, int] = _KEY,
    flags: tuple[str, ...] = _WRITE,
    since: str = "5.0.0",
    differs: str = "",
    needs_for: Callable[[Sequence[bytes]], str] | None = None,
    keys_in: Callable[[Sequence[bytes]], Sequence[int]] | None = None,
    pure: Function | None = None,
    queued: Queued | None = None,
) -> Command:
    """A row of the table of commands."""
    return Command(
        name,
        arity,
        keys,
        flags,
        "stream",
        since,
        summary,
        differs,
        pure,
        served=served,
        needs=needs,
        needs_for=needs_for,
        blind="write" in flags,
        keys_in=keys_in,
        queued=queued,
    )


def counting_row(
    name: str, arity: int, make: Callable[[list[bytes]], ChangeStream], summary: str, needs: str, **more: Any
) -> Command:
    """The row of a command that is one operation, and replies with the number of events that it affects."""

    async def served(client: Client, arguments: list[bytes]) -> Reply:
        return (await change(client, make(arguments))).version

    def pure(view: View, arguments: list[bytes]) -> Reply:
        return as_step(view, make(arguments), lambda result: result.version)

    return row(name, arity, served, summary, needs, pure=pure, **more)


def _read_row(
    name: str, arity: int, reader: Callable[[list[bytes]], _Reader], summary: str, differs: str = ""
) -> Command:
    async def served(client: Client, arguments: list[bytes]) -> Reply:
        read, bytes_max = reader(arguments), client.services.store.budget.admitted_bytes_max
        return await read_stream(client, arguments[1], lambda stream: read(stream, bytes_max))

    def pure(view: View, arguments: list[bytes]) -> Reply:
        read, stream = reader(arguments), view.stream(arguments[1])
        try:
            reply = read(stream, view.context.reply_bytes_max)
        except CommandError:  # the range may have been copied to measure it
            view.charge(0 if stream is None else len(stream))
            raise
        if isinstance(reply, list | Paged):
            _charge_events(view, reply)
        return reply

    return row(name, arity, served, summary, "read", flags=READ, differs=differs, pure=pure)


def group_read_row(
    name: str, arity: int, reader: Callable[[Client, bytes, list[bytes]], GroupReader], summary: str, *, key_at: int
) -> Command:
    """The row of a command that reads consumer groups. `reader` takes the prefix of the database, and the arguments."""

    async def served(client: Client, arguments: list[bytes]) -> Reply:
        read = reader(client, client.session.prefix, arguments)
        return await read_stream(client, arguments[key_at], read)

    def queued(client: Client, view: View, arguments: list[bytes]) -> Reply:
        read = reader(client, view.context.prefix, arguments)
        stream = view.stream_with_groups(arguments[key_at])
        if stream is not None:  # an upper bound on what the command visits
            view.charge(sum(1 + len(group.pending) + len(group.consumers) for group in stream.groups.values()))
        reply = read(stream)
        if isinstance(reply, dict):  # of XINFO STREAM
            ends = [reply[end] for end in ("first-entry", "last-entry") if reply.get(end)]
            _charge_events(view, reply.get("entries", ends))
        return reply

    return row(name, arity, served, summary, "read", keys=(key_at, key_at, 1), flags=READ, queued=queued)


COMMANDS: Final = (
    row(
        "XADD",
        -5,
        xadd,
        "Appends an event.",
        "write",
        differs=_EXACT,
        needs_for=_xadd_needs,
        pure=_xadd_step,
    ),
    _read_row("XRANGE", -4, _range_reader, "The events of a range.", _WHOLE_RANGE),
    _read_row("XREVRANGE", -4, _range_reader, "The events of a range, newest first.", _WHOLE_RANGE),
    row(
        "XREAD",
        -4,
        xread,
        "The events after the given ids. Can block.",
        "read",
        keys=NO_KEYS,
        flags=("readonly", "blocking"),
        differs=SHORT_READ,
        keys_in=read_keys,
        queued=_queued_xread,
    ),
    _read_row("XLEN", 2, lambda _: lambda stream, _: 0 if stream is None else len(stream), "The number of events."),
    counting_row("XDEL", -3, _xdel, "Deletes events.", "delete"),
    counting_row("XTRIM", -4, _xtrim, "Deletes the oldest events.", "delete", differs=_EXACT),
    group_read_row("XINFO", -2, _xinfo, "Describes a stream, its groups or its consumers.", key_at=2),
)
