"""Commands on lists."""

from itertools import islice, takewhile
from typing import Final

from kvstore.model import steps
from kvstore.model.steps import LIST
from kvstore.redis.command import integer, options, value_of
from kvstore.redis.commands.rows import (
    ADDS,
    NO_KEYS,
    POPS,
    SAME,
    TWO_KEYS,
    array,
    at_least,
    blocking,
    count_of,
    counted_keys,
    multi_pop_arguments,
    one_of,
    pop,
    rows_of,
    timeout_of,
)
from kvstore.redis.transactions.view import Function, View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, wrong_number
from kvstore.redis.wire.replies import NIL_ARRAY, OK, Reply
from kvstore.state.datatypes.collection_types import List, index_range
from kvstore.state.effects import work

_ENDS: Final = ("LEFT", "RIGHT")
_BLOCK_ELEMENTS: Final = 64  # a deque is indexed block by block


def _push(*, left: int, only_if_present: int = 0) -> Function:
    return lambda view, arguments: view.step(steps.Push((arguments[1],), left, tuple(arguments[2:]), only_if_present))


def _pop(*, left: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        """LPOP key [count], and RPOP"""
        if len(arguments) > 3:
            raise wrong_number("lpop" if left else "rpop")
        keys = [arguments[1]]
        if len(arguments) == 2:
            return pop(view, keys, LIST, left, count=1, shape=lambda _, elements: elements[0], nothing=None)
        count = count_of(arguments[2])
        return pop(view, keys, LIST, left, count, shape=lambda _, elements: elements, nothing=NIL_ARRAY)

    return run


def _blocking_pop(*, left: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        """One attempt of BLPOP key... timeout, or of BRPOP."""
        _, *keys, timeout = arguments
        timeout_of(timeout)  # raises for an invalid one
        return pop(view, keys, LIST, left, count=1, shape=lambda name, elements: [name, *elements], nothing=NIL_ARRAY)

    return run


def lmpop(view: View, arguments: list[bytes], position: int = 1) -> Reply:
    """LMPOP numkeys key... LEFT | RIGHT [COUNT count], with numkeys at `position`."""
    keys, left, count = multi_pop_arguments(arguments, position, _ENDS)
    return pop(view, keys, LIST, left, count, shape=lambda name, elements: [name, elements], nothing=NIL_ARRAY)


def blmpop(view: View, arguments: list[bytes]) -> Reply:
    """BLMPOP timeout numkeys key... LEFT | RIGHT [COUNT count]"""
    timeout_of(arguments[1])  # raises for an invalid one
    return lmpop(view, arguments, position=2)


def _move(view: View, source: bytes, target: bytes, from_left: int, to_left: int, timeout: bytes | None) -> Reply:
    if timeout is not None:
        timeout_of(timeout)  # raises for an invalid one
    if view.seems_absent(source):
        view.rely(source)
        return None  # polling an empty queue costs no log entry
    return view.defer([steps.Move((source, target), from_left, to_left)])


def lmove(view: View, arguments: list[bytes]) -> Reply:
    """LMOVE source destination LEFT | RIGHT LEFT | RIGHT, and BLMOVE with a timeout"""
    _, source, target, from_end, to_end, *rest = arguments
    timeout = rest[0] if rest else None
    return _move(view, source, target, one_of(from_end, *_ENDS), one_of(to_end, *_ENDS), timeout)


def rpoplpush(view: View, arguments: list[bytes]) -> Reply:
    """RPOPLPUSH source destination, and BRPOPLPUSH with a timeout"""
    _, source, target, *rest = arguments
    timeout = rest[0] if rest else None
    return _move(view, source, target, from_left=0, to_left=1, timeout=timeout)


def lrem(view: View, arguments: list[bytes]) -> Reply:
    """LREM key count element"""
    return view.step(steps.ListRemove((arguments[1],), integer(arguments[2]), arguments[3]))


def lset(view: View, arguments: list[bytes]) -> Reply:
    """LSET key index element"""
    return view.step(steps.ListSet((arguments[1],), integer(arguments[2]), arguments[3]), shape=lambda _: OK)


def linsert(view: View, arguments: list[bytes]) -> Reply:
    """LINSERT key BEFORE | AFTER pivot element"""
    _, key, side, pivot, element = arguments
    return view.step(steps.ListInsert((key,), one_of(side, "BEFORE", "AFTER"), pivot, element))


def ltrim(view: View, arguments: list[bytes]) -> Reply:
    """LTRIM key start stop"""
    return view.step(steps.ListTrim((arguments[1],), integer(arguments[2]), integer(arguments[3])), shape=lambda _: OK)


def llen(view: View, arguments: list[bytes]) -> Reply:
    """LLEN key"""
    return len(view.collection(arguments[1], List))


def lindex(view: View, arguments: list[bytes]) -> Reply:
    """LINDEX key index"""
    elements = view.collection(arguments[1], List).elements
    if not elements:
        return None
    index = integer(arguments[2])
    if not -len(elements) <= index < len(elements):
        return None

    view.charge(len(elements) // _BLOCK_ELEMENTS, work.COMPARE_COST)
    return view.counted([elements[index]])[0]


def lrange(view: View, arguments: list[bytes]) -> Reply:
    """LRANGE key start stop"""
    start = integer(arguments[2])
    stop = integer(arguments[3])
    source = view.collection(arguments[1], List)
    positions = index_range(start, stop, len(source))
    skipped_count = min(positions.start, len(source) - positions.stop)  # the list is walked from its nearer end
    view.charge(skipped_count, work.COMPARE_COST)
    return array(view, source.slice(positions))


def lpos(view: View, arguments: list[bytes]) -> Reply:
    """LPOS key element [RANK rank] [COUNT count] [MAXLEN length]"""
    rank = 1
    count = None
    max_length = 0
    for name, rest in options(arguments, 3):
        if name == "RANK":
            rank = integer(value_of(rest))
            if not rank:
                raise CommandError(
                    "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to "
                    "start from the end of the list"
                )
        elif name == "COUNT":
            count = at_least(value_of(rest), 0, "COUNT can't be negative")
        elif name == "MAXLEN":
            max_length = at_least(value_of(rest), 0, "MAXLEN can't be negative")
        else:
            raise syntax_error()

    source = view.collection(arguments[1], List)
    view.charge(len(source), work.COMPARE_COST + len(arguments[2]) // work.COMPARED_BYTES_PER_UNIT)
    matches_max = 1 if count is None else (count or len(source))  # COUNT 0 means all
    view.charge(min(abs(rank) + matches_max, len(source)))

    reverse = rank < 0
    positions = source.positions(arguments[2], reverse=reverse)
    if max_length:  # MAXLEN 0 sets no limit
        search_start = len(source) - 1 if reverse else 0
        positions = takewhile(lambda position: abs(position - search_start) < max_length, positions)
    skipped_matches = min(abs(rank) - 1, len(source))
    matches = islice(positions, skipped_matches, None)
    if count is None:
        return next(matches, None)

    indices = list(islice(matches, count or None))
    view.counted(b"%d" % index for index in indices)
    return indices


_row: Final = rows_of("list")
_BLOCKING_KEYS: Final = (1, -2, 1)  # all arguments before the timeout
_MOVES: Final = blocking(LIST, sources=slice(1))  # a move waits only for its first key

COMMANDS: Final = (
    _row("LPUSH", -3, _push(left=1), "write", "Prepends elements.", repetition=ADDS),
    _row("RPUSH", -3, _push(left=0), "write", "Appends elements.", repetition=ADDS),
    _row(
        "LPUSHX",
        -3,
        _push(left=1, only_if_present=1),
        "write",
        "Prepends elements if the list exists.",
        repetition=ADDS,
    ),
    _row(
        "RPUSHX", -3, _push(left=0, only_if_present=1), "write", "Appends elements if the list exists.", repetition=ADDS
    ),
    _row("LPOP", -2, _pop(left=1), POPS, "Pops the first elements.", repetition=SAME),
    _row("RPOP", -2, _pop(left=0), POPS, "Pops the last elements.", repetition=SAME),
    _row(
        "LMPOP",
        -4,
        lmpop,
        POPS,
        "Pops from the first of several lists.",
        keys=NO_KEYS,
        keys_in=counted_keys(1),
        repetition=SAME,
    ),
    _row("LMOVE", 5, lmove, POPS, "Moves an element to another list.", keys=TWO_KEYS, repetition=ADDS),
    _row(
        "RPOPLPUSH", 3, rpoplpush, POPS, "Moves the last element to the head of a list.", keys=TWO_KEYS, repetition=ADDS
    ),
    _row(
        "BLPOP",
        -3,
        _blocking_pop(left=1),
        POPS,
        "Blocking LPOP.",
        keys=_BLOCKING_KEYS,
        served=blocking(LIST),
        repetition=SAME,
    ),
    _row(
        "BRPOP",
        -3,
        _blocking_pop(left=0),
        POPS,
        "Blocking RPOP.",
        keys=_BLOCKING_KEYS,
        served=blocking(LIST),
        repetition=SAME,
    ),
    _row(
        "BLMPOP",
        -5,
        blmpop,
        POPS,
        "Blocking LMPOP.",
        keys=NO_KEYS,
        keys_in=counted_keys(2),
        served=blocking(LIST, timeout_at=1),
        repetition=SAME,
    ),
    _row("BLMOVE", 6, lmove, POPS, "Blocking LMOVE.", keys=TWO_KEYS, served=_MOVES, repetition=ADDS),
    _row("BRPOPLPUSH", 4, rpoplpush, POPS, "Blocking RPOPLPUSH.", keys=TWO_KEYS, served=_MOVES, repetition=ADDS),
    _row("LREM", 4, lrem, "write", "Removes elements by value."),
    _row("LSET", 4, lset, "write", "Replaces the element at an index.", repetition=SAME),
    _row("LINSERT", 5, linsert, "write", "Inserts an element before or after another.", repetition=ADDS),
    _row("LTRIM", 4, ltrim, "write", "Keeps a range of elements."),
    _row("LLEN", 2, llen, "read", "The length of a list."),
    _row("LINDEX", 3, lindex, "read", "The element at an index."),
    _row("LRANGE", 4, lrange, "read", "A range of elements."),
    _row("LPOS", -3, lpos, "read", "The indices of an element."),
)
