"""Sets."""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain
from typing import Final

from kvstore.model import steps
from kvstore.redis.command import integer, options, value_of
from kvstore.redis.commands.rows import (
    ALL_KEYS,
    NO_KEYS,
    POPS,
    TWO_KEYS,
    at_least,
    count_of,
    counted_keys,
    keys_after_count,
    rows_of,
    sample,
    scan,
)
from kvstore.redis.replies import Members, Reply, syntax_error
from kvstore.redis.view import Function, View
from kvstore.state.collection import Set

_Combine = Callable[[Sequence[Collection[bytes]]], Iterable[bytes]]


def _members(view: View, key: bytes) -> Collection[bytes]:
    return view.collection(key, Set).fields


def _operands(view: View, keys: Iterable[bytes]) -> list[Collection[bytes]]:
    """The sets of a union, intersection or difference. The first may come again, the others only once."""
    first, *others = keys
    sets = [_members(view, key) for key in (first, *dict.fromkeys(others))]
    view.charge(sum(map(len, sets)))
    return sets


def sadd(view: View, arguments: list[bytes]) -> Reply:
    """SADD key member..."""
    return view.step(steps.SET_ADD, arguments[1], tuple(arguments[2:]))


def srem(view: View, arguments: list[bytes]) -> Reply:
    """SREM key member..."""
    return view.step(steps.REMOVE, arguments[1], steps.SET, tuple(arguments[2:]))


def spop(view: View, arguments: list[bytes]) -> Reply:
    """SPOP key [count]"""
    if len(arguments) > 3:
        raise syntax_error()
    count = count_of(arguments[2]) if len(arguments) == 3 else 1
    chosen = view.counted(sample(view, _members(view, arguments[1]), count))
    if chosen:
        view.step(steps.REMOVE, arguments[1], steps.SET, tuple(chosen))
    return Members(chosen) if len(arguments) == 3 else next(iter(chosen), None)


def smove(view: View, arguments: list[bytes]) -> Reply:
    """SMOVE source destination member"""
    _, source, target, member = arguments
    if not view.has(source):
        return 0
    present = member in _members(view, source)
    _members(view, target)
    if present and source != target:
        view.defer([(steps.SET_ADD, (target,), (member,)), (steps.REMOVE, (source,), steps.SET, (member,))])
    return int(present)


def smismember(view: View, arguments: list[bytes]) -> Reply:
    """SMISMEMBER key member..."""
    members = _members(view, arguments[1])
    return [int(member in members) for member in arguments[2:]]


def srandmember(view: View, arguments: list[bytes]) -> Reply:
    """SRANDMEMBER key [count]"""
    if len(arguments) > 3:
        raise syntax_error()
    count = integer(arguments[2]) if len(arguments) == 3 else 1
    chosen = view.counted(sample(view, _members(view, arguments[1]), count))
    return chosen if len(arguments) == 3 else next(iter(chosen), None)


def sscan(view: View, arguments: list[bytes]) -> Reply:
    """SSCAN key cursor [MATCH pattern] [COUNT count]"""
    cursor, page = scan(view, view.collection(arguments[1], Set), arguments)
    return [cursor, view.counted(page)]


def _intersection(sets: Sequence[Collection[bytes]]) -> Iterable[bytes]:
    members = min(sets, key=len)
    for each in sets:
        members = list(filter(each.__contains__, members))
    return members


def _union(sets: Sequence[Collection[bytes]]) -> Iterable[bytes]:
    return dict.fromkeys(chain.from_iterable(sets))


def _difference(sets: Sequence[Collection[bytes]]) -> Iterable[bytes]:
    first, *others = sets
    members = dict.fromkeys(first)
    for other in others:
        for member in other if len(other) < len(members) else [*filter(other.__contains__, members)]:
            members.pop(member, None)
    return members


def _combined(combine: _Combine) -> Function:
    return lambda view, arguments: Members(view.counted(combine(_operands(view, arguments[1:]))))


def _stored(combine: _Combine) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        target, members = arguments[1], tuple(combine(_operands(view, arguments[2:])))
        return view.defer([(steps.DELETE, (target,)), (steps.SET_ADD, (target,), members)], lambda _, added: added)

    return run


def sintercard(view: View, arguments: list[bytes]) -> Reply:
    """SINTERCARD numkeys key... [LIMIT limit]"""
    positions, limit = keys_after_count(arguments, 1), 0
    for name, rest in options(arguments, positions[-1] + 1):
        if name != "LIMIT":
            raise syntax_error()
        limit = at_least(value_of(rest), 0, "LIMIT can't be negative")
    count = sum(1 for _ in _intersection(_operands(view, (arguments[each] for each in positions))))
    return min(count, limit or count)


_row: Final = rows_of("set")
_STORES: Final = "read write delete"

COMMANDS: Final = (
    _row("SADD", -3, sadd, "write", "Adds members."),
    _row("SREM", -3, srem, "write", "Removes members."),
    _row("SPOP", -2, spop, POPS, "Pops random members.", blind=False),
    _row("SMOVE", 4, smove, POPS, "Moves a member to another set.", keys=TWO_KEYS, blind=False),
    _row("SMEMBERS", 2, _combined(_union), "read", "All members."),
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
