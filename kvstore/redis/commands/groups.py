"""Groups of consumers that share the events of a stream."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from kvstore import limits
from kvstore.errors import GroupExists, StreamNotFound
from kvstore.model import commands, steps, stream_actions
from kvstore.model.commands import ChangeStream, Consume, Op
from kvstore.model.results import GROUP_EXISTS, STREAM_NOT_FOUND, OpResult
from kvstore.model.streams import (
    FIRST_ID,
    LAST_ID,
    Delivered,
    EventId,
    show_id,
    unpack_delivered,
)
from kvstore.node import queries
from kvstore.node.datatypes.streams import deliver_next_events
from kvstore.redis.command import Client, Command, integer, upper
from kvstore.redis.commands.streams import (
    NO_KEYS,
    SECOND,
    SHORT_READ,
    GroupReader,
    ReadOptions,
    as_step,
    bound,
    by_stream,
    change,
    count_of,
    counting_row,
    event_reply,
    group_read_row,
    id_of,
    ids_of,
    no_such_group,
    read_keys,
    read_options,
    read_stream,
    row,
    rows_reply,
    shown,
    store_of,
)
from kvstore.redis.transactions.view import Deferred, View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, wrong_number
from kvstore.redis.wire.replies import NIL_ARRAY, OK, Error, Reply
from kvstore.service.groups import create_group
from kvstore.state.stream_types import UNKNOWN, Group, PendingEntry, Stream

_COUNT_DEFAULT: Final = 100
_IN_XREADGROUP: Final = " in XREADGROUP with GROUP option"

_Claim = tuple[Consume, Callable[[Delivered], Reply]]
"""An operation that claims events, and the function that makes its reply."""


async def xreadgroup(client: Client, arguments: list[bytes]) -> Reply:
    """XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key... id..."""
    options = read_options(arguments, "xreadgroup")
    wanted = dict(zip(options.names, options.ids, strict=True))
    after = {name: id_of(written) for name, written in wanted.items() if written != b">"}
    new = [name for name in wanted if name not in after]
    given: dict[bytes, Delivered] = {}
    try:
        for name, event in after.items():
            given[name] = await _read_pending(client, options, name, event)
        if new:
            given |= await _read_new(client, options, new, wait=not after)
    except StreamNotFound:
        await _no_group(client, options)
    return by_stream(
        client, client.session.prefix, [(name, _events_reply(given[name].events)) for name in wanted if name in given]
    )


def _queued_xreadgroup(client: Client, view: View, arguments: list[bytes]) -> Reply:
    options, prefix = read_options(arguments, "xreadgroup"), view.context.prefix
    group, consumer = options.group, options.consumer
    size = limits.EVENTS_BYTES_AT_ONCE_MAX // len(options.names)
    requests: dict[bytes, stream_actions.Request] = {}
    for name, written in zip(options.names, options.ids, strict=True):
        # Checked first if there are several, because the error would hide the events of the other streams.
        if len(options.names) > 1:
            _group(view.stream_with_groups(name), name.removeprefix(prefix), group, _IN_XREADGROUP)
        if written == b">":
            requests[name] = stream_actions.ReadNew(group, consumer, options.most, size, int(options.no_ack))
        else:
            requests[name] = stream_actions.ReadOwn(group, consumer, options.most, size, id_of(written))

    def events_of(name: bytes, result: OpResult) -> Reply:
        if result.status == STREAM_NOT_FOUND:
            raise _no_group_error(name.removeprefix(prefix), group, _IN_XREADGROUP)
        return _events_reply(unpack_delivered(result.detail).events)

    reads = [as_step(view, commands.consume(name, each), partial(events_of, name)) for name, each in requests.items()]

    def reply(*values: Any) -> Reply:
        found, refusal = [], None
        for name, read, value in zip(requests, reads, values, strict=True):
            events = read.shape(value)
            if type(events) is Error:
                refusal = events
            elif events or type(requests[name]) is stream_actions.ReadOwn:
                found.append((name, events))
        return refusal if refusal and not found else by_stream(client, prefix, found)

    return Deferred(range(reads[0].positions.start, reads[-1].positions.stop), reply)


def _events_reply(events: Sequence[Any]) -> Reply:
    return rows_reply(list(events), event_reply)


async def _read_pending(client: Client, options: ReadOptions, name: bytes, after: EventId) -> Delivered:
    """The consumer's pending events after `after`. If there are none, nothing is written to the log."""

    def pending(stream: Stream | None) -> bool | None:
        group = None if stream is None else stream.groups.get(options.group)
        if group is None:
            return None
        consumer = group.consumers.get(options.consumer)
        return consumer is None or bool(consumer.after(after, 1))

    has_pending = await store_of(client).view(queries.stream(name, pending), timeout_s=limits.REDIS_COMMAND_S_MAX)
    if has_pending is None:
        raise StreamNotFound("no such group")
    if not has_pending:
        return Delivered(())
    op = commands.consume(
        name,
        stream_actions.ReadOwn(options.group, options.consumer, options.most, limits.EVENTS_BYTES_AT_ONCE_MAX, after),
    )
    return unpack_delivered((await _consumed(client, op)).detail)


async def _consumed(client: Client, op: Op) -> OpResult:
    return (await store_of(client).write(op, timeout_s=limits.REDIS_COMMAND_S_MAX)).result


async def _read_new(client: Client, options: ReadOptions, names: list[bytes], *, wait: bool) -> dict[bytes, Delivered]:
    return await deliver_next_events(
        store_of(client),
        names,
        options.group,
        options.consumer,
        count=options.most,
        no_ack=options.no_ack,
        wait_s=options.wait_s if wait else None,
        timeout_s=limits.REDIS_COMMAND_S_MAX,
        interruptible=client.block,
    )


async def _no_group(client: Client, options: ReadOptions) -> NoReturn:
    """Name the first stream without the group, as Redis does."""
    for name in options.names:
        exists = await read_stream(client, name, lambda stream: stream is not None and options.group in stream.groups)
        if not exists:
            break
    raise _no_group_error(name.removeprefix(client.session.prefix), options.group, _IN_XREADGROUP)


# Groups.


def _xack(arguments: list[bytes]) -> ChangeStream:
    """XACK key group id..."""
    return commands.stream(arguments[1], stream_actions.Ack(arguments[2], ids_of(arguments[3:])))


def _queued_xack(view: View, arguments: list[bytes]) -> Reply:
    if view.upgraded:
        return as_step(view, _xack(arguments), lambda result: result.version)
    return view.acknowledge(arguments[1], arguments[2], ids_of(arguments[3:]))


class ScriptAcks:
    """XACK in one run of a script, which needs the reply before the step is applied.

    A draft has no groups. So the reply follows from the applied state and from the view's earlier steps.
    """

    def __init__(self) -> None:
        self._steps_seen = 0
        self._acknowledged: set[tuple[bytes, bytes, EventId]] = set()
        self._unpredictable: set[bytes] = set()  # streams whose pending events other steps may have changed

    def xack(self, view: View, arguments: list[bytes]) -> Reply:
        """XACK key group id..."""
        name, group, events = arguments[1], arguments[2], dict.fromkeys(ids_of(arguments[3:]))
        self._note_steps(view)
        if name in self._unpredictable:
            if view.stream(name) is None:
                return 0
            raise CommandError(
                "a script cannot call XACK after its transaction has replaced the stream or changed a group"
            )
        view.charge(len(events))
        remaining = (event for event in events if (name, group, event) not in self._acknowledged)
        pending = tuple(event for event in remaining if view.was_pending(name, group, event))
        if pending:
            view.step(steps.change_stream(name, stream_actions.Ack(group, pending)))
        else:
            view.stream(name)  # raises if the name holds another type
        return len(pending)

    def _note_steps(self, view: View) -> None:
        for step in view.steps[self._steps_seen :]:
            if isinstance(step, steps.ChangeStream) and isinstance(step.action, stream_actions.Ack):
                self._acknowledged.update((step.name, step.action.group, event) for event in step.action.ids)
            elif isinstance(step, steps.Delete | steps.Rename | steps.Replace | steps.Consume) or _drops_pending(step):
                self._unpredictable.update(step.names)
        self._steps_seen = len(view.steps)


def _drops_pending(step: steps.Step) -> bool:
    return isinstance(step, steps.ChangeStream) and isinstance(
        step.action, stream_actions.DestroyGroup | stream_actions.DeleteConsumer
    )


def _no_group_error(key: bytes, group: bytes, where: str = "") -> CommandError:
    """`key` is without the prefix of its database."""
    return CommandError(f"No such key '{shown(key)}' or consumer group '{shown(group)}'{where}", "NOGROUP")


def _xpending(client: Client, prefix: bytes, arguments: list[bytes]) -> GroupReader:
    """XPENDING key group [[IDLE min-idle-time] start end count [consumer]]"""
    key, name, rest = arguments[1].removeprefix(prefix), arguments[2], arguments[3:]
    if not rest:
        return lambda stream: _summary(_group(stream, key, name))
    idle_ms = 0
    if upper(rest[0]) == "IDLE" and len(rest) > 1:
        idle_ms = integer(rest[1])
        rest = rest[2:]
    if len(rest) not in (3, 4):
        raise syntax_error()
    start, end, count = bound(rest[0], end=False), bound(rest[1], end=True), count_of(rest[2])
    consumer, at_ms = rest[3] if len(rest) == 4 else None, client.services.store.host_clock.wall_ms()

    def row_of(entry: tuple[EventId, PendingEntry]) -> Reply:
        event, (owner, ms, times) = entry
        return [show_id(event), owner, max(at_ms - ms, 0), times]

    def listed(stream: Stream | None) -> Reply:
        group = _group(stream, key, name)
        owner = group if consumer is None else group.consumers.get(consumer)
        events = () if owner is None else owner.pending.irange(start, end)
        wanted = ((event, entry) for event in events if at_ms - (entry := group.pending[event])[1] >= idle_ms)
        return rows_reply([*islice(wanted, count)], row_of)

    return listed


def _group(stream: Stream | None, key: bytes, name: bytes, where: str = "") -> Group:
    result = None if stream is None else stream.groups.get(name)
    if result is None:
        raise _no_group_error(key, name, where)
    return result


def _summary(group: Group) -> Reply:
    if not group.pending:
        return [0, None, None, NIL_ARRAY]
    each = [[name, str(len(one.pending))] for name, one in sorted(group.consumers.items()) if one.pending]
    return [len(group.pending), show_id(group.pending.peekitem(0)[0]), show_id(group.pending.peekitem(-1)[0]), each]


def _xclaim(arguments: list[bytes]) -> _Claim:
    """XCLAIM key group consumer min-idle-time id... [IDLE ms] [TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID]
    [LASTID id]
    """
    _, key, group, consumer, least, *rest = arguments
    idle_ms = _parse_idle_ms(least, "XCLAIM")
    events = ids_of([*takewhile(lambda each: each[:1].isdigit(), rest)])
    del rest[: len(events)]
    given = stream_actions.DEFAULT_CLAIM
    while rest:
        name = upper(rest.pop(0))
        if name == "FORCE":
            given = given._replace(force=1)
        elif name == "JUSTID":
            given = given._replace(ids_only=1)
        elif name in ("IDLE", "TIME", "RETRYCOUNT", "LASTID") and rest:
            value = rest.pop(0)
            if name == "LASTID":
                given = given._replace(last_id=id_of(value))
            elif name == "IDLE":
                given = given._replace(idle_ms=_option(value, "IDLE"), delivered_ms=-1)
            elif name == "TIME":
                given = given._replace(delivered_ms=max(_option(value, "TIME"), 0))
            else:
                given = given._replace(times=_option(value, "RETRYCOUNT"))
                if given.times < 0:
                    raise CommandError("Invalid RETRYCOUNT option argument for XCLAIM")
        else:
            raise CommandError(f"Unrecognized XCLAIM option '{name}'")
    size = limits.EVENTS_BYTES_AT_ONCE_MAX
    op = commands.consume(key, stream_actions.Claim(group, consumer, idle_ms, events, given, size))
    return op, lambda delivered: _claimed(delivered.events, alone=bool(given.ids_only))


def _option(value: bytes, name: str) -> int:
    try:
        return max(integer(value), 0) if name == "IDLE" else integer(value)
    except CommandError:
        raise CommandError(f"Invalid {name} option argument for XCLAIM") from None


def _parse_idle_ms(written: bytes, command: str) -> int:
    try:
        return max(integer(written), 0)
    except CommandError:
        raise CommandError(f"Invalid min-idle-time argument for {command}") from None


def _claimed(events: Sequence[Any], *, alone: bool) -> Reply:
    return [show_id(each) for each in events] if alone else _events_reply(events)


def _xautoclaim(arguments: list[bytes]) -> _Claim:
    """XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]"""
    _, key, group, consumer, least, start, *rest = arguments
    idle_ms, first = _parse_idle_ms(least, "XAUTOCLAIM"), bound(start, end=False)
    count, alone = _COUNT_DEFAULT, 0
    while rest:
        name = upper(rest.pop(0))
        if name == "JUSTID":
            alone = 1
        elif name == "COUNT" and rest:
            count = integer(rest.pop(0))
            if count <= 0:
                raise CommandError("COUNT must be > 0")
        else:
            raise syntax_error()
    count, size = min(count, limits.EVENTS_AT_ONCE_MAX), limits.EVENTS_BYTES_AT_ONCE_MAX
    op = commands.consume(key, stream_actions.ClaimIdle(group, consumer, idle_ms, first, count, alone, size))
    return op, lambda delivered: [
        show_id(delivered.next_id),
        _claimed(delivered.events, alone=bool(alone)),
        [*map(show_id, delivered.gone)],
    ]


_XGROUP: Final = {
    "CREATE": (5, 8),
    "SETID": (5, 7),
    "DESTROY": (4, 4),
    "CREATECONSUMER": (5, 5),
    "DELCONSUMER": (5, 5),
}


def _parse_xgroup(arguments: list[bytes]) -> stream_actions.Change:
    """XGROUP CREATE key group id | $ [MKSTREAM] [ENTRIESREAD count] | SETID key group id | $ [ENTRIESREAD count]
    | DESTROY key group | CREATECONSUMER key group consumer | DELCONSUMER key group consumer
    """
    action = upper(arguments[1])
    if action not in _XGROUP:
        raise CommandError(f"unknown subcommand '{shown(arguments[1])}'. Try XGROUP HELP.")
    least, most = _XGROUP[action]
    if not least <= len(arguments) <= most:
        raise wrong_number(f"xgroup|{action.lower()}")
    if action in ("CREATE", "SETID"):
        return _parse_position(action, arguments)
    if action == "DESTROY":
        return stream_actions.DestroyGroup(arguments[3])
    kind = stream_actions.CreateConsumer if action == "CREATECONSUMER" else stream_actions.DeleteConsumer
    return kind(arguments[3], arguments[4])


async def xgroup(client: Client, arguments: list[bytes]) -> Reply:
    """XGROUP outside a transaction."""
    action, key = _parse_xgroup(arguments), arguments[2]
    try:
        if isinstance(action, stream_actions.CreateGroup):
            await create_group(store_of(client), key, action, lambda each: change(client, commands.stream(key, each)))
            return OK
        result = await change(client, commands.stream(key, action))
    except GroupExists:
        raise _busy_group() from None
    except StreamNotFound:
        if await read_stream(client, key, lambda stream: stream is None):
            raise _no_key() from None
        raise no_such_group(key.removeprefix(client.session.prefix), arguments[3]) from None
    return OK if isinstance(action, stream_actions.SetGroupId) else result.version


def _queued_xgroup(client: Client, view: View, arguments: list[bytes]) -> Reply:
    action, key, prefix = _parse_xgroup(arguments), arguments[2], view.context.prefix
    if isinstance(action, stream_actions.CreateGroup) and action.create_stream and view.has(key):
        action = replace(action, create_stream=0)  # which needs fewer permissions
    client.permit(stream_actions.permission(key, action))

    def reply(result: OpResult) -> Reply:
        if result.status == GROUP_EXISTS:
            raise _busy_group()
        if result.status == STREAM_NOT_FOUND:
            raise no_such_group(key.removeprefix(prefix), arguments[3]) if result.version else _no_key()
        return OK if isinstance(action, stream_actions.CreateGroup | stream_actions.SetGroupId) else result.version

    return as_step(view, commands.stream(key, action), reply)


def _busy_group() -> CommandError:
    return CommandError("Consumer Group name already exists", "BUSYGROUP")


def _no_key() -> CommandError:
    return CommandError(
        "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option "
        "to create an empty stream automatically."
    )


def _parse_position(action: str, arguments: list[bytes]) -> stream_actions.Change:
    group, start, *rest = arguments[3:]
    make, read = 0, UNKNOWN
    while rest:
        name = upper(rest.pop(0))
        if name == "MKSTREAM" and action == "CREATE":
            make = 1
        elif name == "ENTRIESREAD" and rest:
            read = integer(rest.pop(0))
            if read < UNKNOWN:
                raise CommandError("value for ENTRIESREAD must be positive or -1")
        else:
            raise syntax_error()
    ends = {b"$": b"", b"-": FIRST_ID, b"+": LAST_ID} if action == "SETID" else {b"$": b""}
    begin = ends[start] if start in ends else id_of(start)
    if action == "CREATE":
        return stream_actions.CreateGroup(group, begin, read, make)
    return stream_actions.SetGroupId(group, begin, read)


_NEEDS: Final = "read consume"
_CLAIM_DIFFERS: Final = f"Claims {limits.EVENTS_BYTES_AT_ONCE_MAX >> 20} MiB of events at most, or one event."


def _claim_needs(arguments: Sequence[bytes]) -> str:
    """FORCE and LASTID reset the group. In a transaction or script, this is their only check."""
    return "read watch" if any(each.upper() in (b"FORCE", b"LASTID") for each in arguments[5:]) else _NEEDS


def _claim_row(name: str, parse: Callable[[list[bytes]], _Claim], summary: str, since: str) -> Command:
    async def served(client: Client, arguments: list[bytes]) -> Reply:
        op, shape = parse(arguments)
        try:
            return shape(unpack_delivered((await _consumed(client, op)).detail))
        except StreamNotFound:
            raise _no_group_error(arguments[1].removeprefix(client.session.prefix), arguments[2]) from None

    def pure(view: View, arguments: list[bytes]) -> Reply:
        op, shape = parse(arguments)
        if isinstance(op.action, stream_actions.Claim) and op.action.options.force:
            raise CommandError("XCLAIM with FORCE is not supported in a transaction")
        key = arguments[1].removeprefix(view.context.prefix)

        def reply(result: OpResult) -> Reply:
            if result.status == STREAM_NOT_FOUND:
                raise _no_group_error(key, arguments[2])
            return shape(unpack_delivered(result.detail))

        return as_step(view, op, reply)

    return row(
        name, -6, served, summary, _NEEDS, since=since, differs=_CLAIM_DIFFERS, needs_for=_claim_needs, pure=pure
    )


COMMANDS: Final = (
    row(
        "XGROUP",
        -2,
        xgroup,
        "Makes, moves and removes groups and consumers.",
        _NEEDS,
        keys=SECOND,
        flags=("write",),
        queued=_queued_xgroup,
    ),
    row(
        "XREADGROUP",
        -7,
        xreadgroup,
        "Events for one consumer of a group. Can block.",
        _NEEDS,
        keys=NO_KEYS,
        flags=("write", "blocking"),
        differs=SHORT_READ,
        keys_in=read_keys,
        queued=_queued_xreadgroup,
    ),
    counting_row("XACK", -4, _xack, "Acknowledges events.", _NEEDS)._replace(pure=_queued_xack),
    group_read_row("XPENDING", -3, _xpending, "The events that are not acknowledged yet.", key_at=1),
    _claim_row("XCLAIM", _xclaim, "Takes events over from other consumers.", "5.0.0"),
    _claim_row("XAUTOCLAIM", _xautoclaim, "Takes over events that have been pending for long.", "6.2.0"),
)
