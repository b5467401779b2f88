"""Commands on sets."""

import random
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final, cast
from zlib import crc32

from kvstore import limits
from kvstore.model import steps
from kvstore.redis.command import INTEGER_MAX, integer, options, value_of
from kvstore.redis.commands.rows import (
    ALL_KEYS,
    NO_KEYS,
    OTHER_REPLY,
    POPS,
    TWO_KEYS,
    at_least,
    count_of,
    counted_keys,
    keys_after_count,
    listing,
    rows_of,
    sample,
    sample_reply,
    scan,
)
from kvstore.redis.transactions.view import Function, View
from kvstore.redis.wire.error_replies import syntax_error
from kvstore.redis.wire.replies import Members, Paged, Reply, Stepwise
from kvstore.state.datatypes.collection_types import Set
from kvstore.state.datatypes.scan_index import CRC_END, UNINDEXED_MEMBERS_MAX
from kvstore.state.effects import work
from kvstore.util import slices

# A union, intersection or difference of larger operands is computed in shards of about so many members (`_in_shards`).
REDIS_SET_SHARD_MEMBERS_MAX: Final = 150_000

type _Sliced[T] = Generator[None, None, T]
"""A computation that yields after each slice."""
_Combine = Callable[[Sequence[Collection[bytes]]], _Sliced[dict[bytes, None]]]

_MEMBERS_PER_ITEM: Final = 8  # combining so many members is one item of work (`kvstore.util.slices`)


def _members(view: View, key: bytes) -> Collection[bytes]:
    return view.collection(key, Set).fields


def _operands(view: View, keys: Iterable[bytes]) -> list[Collection[bytes]]:
    """The sets of a union, intersection or difference.

    A repeated key is skipped, unless it is the first one: `SDIFF a a` is empty.
    """
    first, *others = keys
    sets = [_members(view, key) for key in (first, *dict.fromkeys(others))]
    view.charge(sum(map(len, sets)))
    return sets


def sadd(view: View, arguments: list[bytes]) -> Reply:
    """SADD key member..."""
    return view.step(steps.SetAdd((arguments[1],), tuple(arguments[2:])))


def srem(view: View, arguments: list[bytes]) -> Reply:
    """SREM key member..."""
    return view.step(steps.Remove((arguments[1],), steps.SET, tuple(arguments[2:])))


def spop(view: View, arguments: list[bytes]) -> Reply:
    """SPOP key [count]"""
    if len(arguments) > 3:
        raise syntax_error()
    has_count = len(arguments) == 3
    count = count_of(arguments[2]) if has_count else 1
    chosen = view.counted(_some_members(view, view.collection(arguments[1], Set), count))
    if chosen:
        view.step(steps.Remove((arguments[1],), steps.SET, tuple(chosen)))
    if has_count:
        return Members(chosen)
    return chosen[0] if chosen else None


def _some_members(view: View, source: Set, count: int) -> list[bytes]:
    """`count` random members. Of a large set, those after a random cursor, which costs in proportion to `count`."""
    if len(source) <= UNINDEXED_MEMBERS_MAX or count >= len(source):
        return sample(view, source.fields, count)

    view.charge(count + UNINDEXED_MEMBERS_MAX, work.VISIT_COST)
    cursor, page = source.scan(random.randrange(CRC_END), count)
    if len(page) >= count:
        return page[:count]

    # The cursor was near the end, so wrap around.
    chosen = dict.fromkeys(page)
    while len(chosen) < count:
        cursor, page = source.scan(cursor, count - len(chosen))
        chosen.update(dict.fromkeys(page))
    return list(islice(chosen, count))


def smove(view: View, arguments: list[bytes]) -> Reply:
    """SMOVE source destination member"""
    _, source, target, member = arguments
    if not view.has(source):
        return 0
    present = member in _members(view, source)
    _members(view, target)  # raises if it holds another type
    if present and source != target:
        view.defer([steps.SetAdd((target,), (member,)), steps.Remove((source,), steps.SET, (member,))])
    return int(present)


def smismember(view: View, arguments: list[bytes]) -> Reply:
    """SMISMEMBER key member..."""
    members = _members(view, arguments[1])
    return [int(member in members) for member in arguments[2:]]


def srandmember(view: View, arguments: list[bytes]) -> Reply:
    """SRANDMEMBER key [count]"""
    if len(arguments) > 3:
        raise syntax_error()
    has_count = len(arguments) == 3
    count = integer(arguments[2]) if has_count else 1
    chosen = sample_reply(view, view.collection(arguments[1], Set).fields, count, with_values=False)
    if has_count:
        return chosen
    return chosen[0] if chosen else None


def sscan(view: View, arguments: list[bytes]) -> Reply:
    """SSCAN key cursor [MATCH pattern] [COUNT count]"""
    cursor, page = scan(view, view.collection(arguments[1], Set), arguments)
    return [cursor, view.counted(page)]


def smembers(view: View, arguments: list[bytes]) -> Reply:
    """SMEMBERS key"""
    members = list(_members(view, arguments[1]))
    return listing(view, len(members), lambda part: Members(members[part]))


# Unions, intersections and differences. They only iterate over their operands, which can therefore be lists.


def _slice_length() -> int:
    return limits.SLICE_ITEMS_MAX * _MEMBERS_PER_ITEM


def _parts(members: Iterable[bytes]) -> Iterator[list[bytes]]:
    rest = iter(members)
    while part := list(islice(rest, _slice_length())):
        yield part


def _union(sets: Sequence[Collection[bytes]]) -> _Sliced[dict[bytes, None]]:
    members: dict[bytes, None] = {}
    for part in _parts(chain.from_iterable(sets)):
        members.update(dict.fromkeys(part))
        yield
    return members


def _intersection(sets: Sequence[Collection[bytes]]) -> _Sliced[dict[bytes, None]]:
    smallest, *others = sorted(sets, key=len)
    members = yield from _union([smallest])  # copies it in slices
    for other in others:
        common: dict[bytes, None] = {}
        for part in _parts(other):
            common.update(dict.fromkeys(filter(members.__contains__, part)))
            yield
        members = common
    return members


def _difference(sets: Sequence[Collection[bytes]]) -> _Sliced[dict[bytes, None]]:
    members = yield from _union(sets[:1])  # copies the first set in slices
    for part in _parts(chain.from_iterable(sets[1:])):
        for member in part:
            members.pop(member, None)
        yield
    return members


def _in_shards(combine: _Combine, sets: list[list[bytes]]) -> _Sliced[list[bytes]]:
    """`combine`, for one share of the members at a time: growing or freeing a large dict cannot be interrupted."""
    shard_count = sum(map(len, sets)) // REDIS_SET_SHARD_MEMBERS_MAX + 1
    if shard_count == 1:
        return list((yield from combine(sets)))

    # A member goes into the same shard of every set, so the shards can be combined independently.
    # Both loops pop their input, so that its memory is freed piece by piece.
    sharded = []
    while sets:
        shards: list[list[bytes]] = [[] for _ in range(shard_count)]
        for part in _parts(sets.pop(0)):
            for member in part:
                shards[crc32(member) % shard_count].append(member)
            yield
        sharded.append(shards)

    members: list[bytes] = []
    for _ in range(shard_count):
        members += yield from combine([shards.pop() for shards in sharded])
    return members


def _narrowed(combine: _Combine, sets: list[Collection[bytes]]) -> list[Collection[bytes]]:
    """Shrink the operands of an intersection or difference, if its result must lie within one small set."""
    if combine is _union:
        return sets
    candidates = min(sets, key=len) if combine is _intersection else sets[0]
    if len(candidates) > _slice_length():
        return sets

    narrowed: list[Collection[bytes]] = []
    for operand in sets:
        if len(operand) > len(candidates):
            narrowed.append([member for member in candidates if member in operand])
        else:
            narrowed.append(operand)
    return narrowed


def _finish[T](computation: _Sliced[T]) -> T:
    """Run all slices at once, and return the result."""
    while True:
        try:
            next(computation)
        except StopIteration as end:
            return cast(T, end.value)


def _read(view: View, combine: _Combine, keys: Iterable[bytes], *, count_up_to: int | None = None) -> Reply:
    """The members of the result, or their number. Large operands are copied, and combined while the reply is sent."""
    sets = _narrowed(combine, _operands(view, keys))
    total = sum(map(len, sets))
    if total <= _slice_length() or view.suspended:
        members = _finish(combine(sets))
        return Members(view.counted(members)) if count_up_to is None else min(len(members), count_up_to)

    def compute(copies: list[list[bytes]]) -> _Sliced[Reply]:
        members = yield from _in_shards(combine, copies)
        if count_up_to is not None:
            return min(len(members), count_up_to)
        return Paged(len(members), lambda part: Members(members[part]))

    return Stepwise(compute([list(operand) for operand in sets]), total)


def _combined(combine: _Combine) -> Function:
    return lambda view, arguments: _read(view, combine, arguments[1:])


def _stored(combine: _Combine) -> Function:
    """The command that stores the result of `combine`, such as SUNIONSTORE destination key..."""

    def store(view: View, target: bytes, members: Iterable[bytes]) -> Reply:
        added = steps.SetAdd((target,), tuple(members))
        return view.defer([steps.Delete((target,)), added], lambda _deleted, added_count: added_count)

    async def store_in_slices(view: View, target: bytes, combining: _Sliced[list[bytes]]) -> Reply:
        while True:
            await slices.take(limits.SLICE_ITEMS_MAX)
            try:
                next(combining)
            except StopIteration as end:
                return store(view, target, end.value)

    def run(view: View, arguments: list[bytes]) -> Reply:
        sets = _narrowed(combine, _operands(view, arguments[2:]))
        if view.suspended or sum(map(len, sets)) <= _slice_length():
            return store(view, arguments[1], _finish(combine(sets)))
        view.suspend()
        copies = [list(operand) for operand in sets]
        return store_in_slices(view, arguments[1], _in_shards(combine, copies))

    return run


def sintercard(view: View, arguments: list[bytes]) -> Reply:
    """SINTERCARD numkeys key... [LIMIT limit]"""
    positions = keys_after_count(arguments, 1)
    limit = 0
    for name, rest in options(arguments, positions[-1] + 1):
        if name != "LIMIT":
            raise syntax_error()
        limit = at_least(value_of(rest), 0, "LIMIT can't be negative")
    keys = [arguments[position] for position in positions]
    return _read(view, _intersection, keys, count_up_to=limit or INTEGER_MAX)  # LIMIT 0 sets no limit


_row: Final = rows_of("set")
_STORES: Final = "read write delete"

COMMANDS: Final = (
    _row("SADD", -3, sadd, "write", "Adds members.", repetition=OTHER_REPLY),
    _row("SREM", -3, srem, "write", "Removes members.", repetition=OTHER_REPLY),
    _row("SPOP", -2, spop, POPS, "Pops random members.", blind=False),
    _row("SMOVE", 4, smove, POPS, "Moves a member to another set.", keys=TWO_KEYS, blind=False),
    _row("SMEMBERS", 2, smembers, "read", "All members."),
    _row("SCARD", 2, lambda view, arguments: len(_members(view, arguments[1])), "read", "The number of members."),
    _row("SISMEMBER", 3, lambda view, arguments: smismember(view, arguments)[0], "read", "Whether it is a member."),
    _row("SMISMEMBER", -3, smismember, "read", "Whether each is a member."),
    _row("SRANDMEMBER", -2, srandmember, "read", "Random members."),
    _row("SSCAN", -3, sscan, "read", "Iterates over the members."),
    _row("SINTER", -2, _combined(_intersection), "read", "The intersection of sets.", keys=ALL_KEYS),
    _row("SUNION", -2, _combined(_union), "read", "The union of sets.", keys=ALL_KEYS),
    _row("SDIFF", -2, _combined(_difference), "read", "The difference of sets.", keys=ALL_KEYS),
    _row("SINTERCARD", -3, sintercard, "read", "The size of the intersection.", keys=NO_KEYS, keys_in=counted_keys(1)),
    _row("SINTERSTORE", -3, _stored(_intersection), _STORES, "Stores the intersection.", keys=ALL_KEYS, blind=False),
    _row("SUNIONSTORE", -3, _stored(_union), _STORES, "Stores the union.", keys=ALL_KEYS, blind=False),
    _row("SDIFFSTORE", -3, _stored(_difference), _STORES, "Stores the difference.", keys=ALL_KEYS, blind=False),
)
