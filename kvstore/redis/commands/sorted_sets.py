"""Sorted sets."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final

from kvstore.model import steps
from kvstore.model.steps import SORTED_SET
from kvstore.redis.command import integer, options, upper, value_of
from kvstore.redis.commands.rows import (
    NO_KEYS,
    POPS,
    blocking,
    count_of,
    counted_keys,
    keys_after_count,
    listing,
    multi_pop_arguments,
    number,
    pop,
    rows_of,
    sample,
    sample_reply,
    scan,
    timeout_of,
)
from kvstore.redis.transactions.view import Function, View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large
from kvstore.redis.wire.replies import NIL_ARRAY, Pairs, Reply, double
from kvstore.state.collection_types import Set, SortedSet, index_range

_FLAGS: Final = {
    "NX": steps.ONLY_NEW,
    "XX": steps.ONLY_EXISTING,
    "GT": steps.ONLY_GREATER,
    "LT": steps.ONLY_LESS,
    "INCR": steps.INCREMENT,
    "CH": 0,
}


def zadd(view: View, arguments: list[bytes]) -> Reply:
    """ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member..."""
    first = 2
    while first < len(arguments) and upper(arguments[first]) in _FLAGS:
        first += 1
    given, pairs = {upper(each) for each in arguments[2:first]}, arguments[first:]
    if not pairs or len(pairs) % 2:
        raise syntax_error()
    if {"NX", "XX"} <= given:
        raise CommandError("XX and NX options at the same time are not compatible")
    if len(given & {"NX", "GT", "LT"}) > 1:
        raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
    if "INCR" in given and len(pairs) > 2:
        raise CommandError("INCR option supports a single increment-element pair")
    flat = tuple(part for at in range(0, len(pairs), 2) for part in (pairs[at + 1], number(pairs[at])))

    def reply(result: tuple[int, int, float | None]) -> Reply:
        added, updated, score = result
        return score if "INCR" in given else added + (updated if "CH" in given else 0)

    return view.step(steps.Score((arguments[1],), flat, sum(_FLAGS[name] for name in given)), shape=reply)


def _zadd_needs(arguments: Sequence[bytes]) -> str:
    return (
        "read write" if "INCR" in map(upper, takewhile(lambda each: upper(each) in _FLAGS, arguments[2:])) else "write"
    )


def zincrby(view: View, arguments: list[bytes]) -> Reply:
    """ZINCRBY key increment member"""
    flat = (arguments[3], number(arguments[2]))
    return view.step(steps.Score((arguments[1],), flat, steps.INCREMENT), shape=lambda result: result[2])


def zrem(view: View, arguments: list[bytes]) -> Reply:
    """ZREM key member..."""
    return view.step(steps.Remove((arguments[1],), SORTED_SET, tuple(arguments[2:])))


# Ranges. Each parser checks its two bounds, and returns a function from a sorted set to ranks.

_Ranks = Callable[[SortedSet], range]


def _score_bounds(low: bytes, high: bytes) -> tuple[float, int, float, int]:
    scores = [number(bound.removeprefix(b"("), "min or max is not a float") for bound in (low, high)]
    return scores[0], int(low.startswith(b"(")), scores[1], int(high.startswith(b"("))


def _by_score(low: bytes, high: bytes) -> _Ranks:
    bounds = _score_bounds(low, high)
    return lambda source: source.ranks(*bounds)


def _by_member(low: bytes, high: bytes) -> _Ranks:
    if any(bound not in (b"-", b"+") and bound[:1] not in (b"(", b"[") for bound in (low, high)):
        raise CommandError("min or max not valid string range item")

    def rank(source: SortedSet, bound: bytes, *, after: bool) -> int:
        if bound in (b"-", b"+") or not len(source):
            return 0 if bound == b"-" else len(source)
        bisect = source.order.bisect_right if after else source.order.bisect_left
        return bisect((source.order[0][0], bound[1:]))  # as in Redis, all scores are assumed to be equal

    return lambda source: range(rank(source, low, after=low[:1] == b"("), rank(source, high, after=high[:1] == b"["))


_PARSERS: Final = {"BYSCORE": _by_score, "BYLEX": _by_member}


def zrange(view: View, arguments: list[bytes], *, by: str | None = None, reverse: bool | None = None) -> Reply:
    """ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]. The older commands fix `by` and
    `reverse`.
    """
    with_scores, offset, count = False, 0, -1
    for name, rest in options(arguments, 4):
        if name == "WITHSCORES":
            with_scores = True
        elif name == "LIMIT":
            offset, count = map(integer, (value_of(rest), value_of(rest)))
        elif name == "REV" and reverse is None:
            reverse = True
        elif name in _PARSERS and by is None:
            by = name
        else:
            raise syntax_error()
    if count != -1 and not by:
        raise CommandError("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == "BYLEX":
        raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
    direction = -1 if reverse else 1
    if by:
        select = _PARSERS[by](*arguments[2:4][::direction])
        source = view.collection(arguments[1], SortedSet)
        ranks = select(source)[::direction][offset:][: count if count >= 0 else None] if offset >= 0 else range(0)
    else:
        start, stop = integer(arguments[2]), integer(arguments[3])
        source = view.collection(arguments[1], SortedSet)
        chosen = index_range(start, stop, len(source))
        ranks = range(len(source))[::direction][chosen.start : chosen.stop]
    entries = source.slice(ranks[::direction]) if ranks else []
    if reverse:
        entries.reverse()
    if with_scores:
        return listing(view, len(entries), lambda part: Pairs((member, score) for score, member in entries[part]))
    return listing(view, len(entries), lambda part: [member for _, member in entries[part]])


def _count(parse: Callable[[bytes, bytes], _Ranks]) -> Function:
    return lambda view, arguments: len(parse(*arguments[2:])(view.collection(arguments[1], SortedSet)))


def zremrangebyrank(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYRANK key start stop"""
    return view.step(steps.RemoveRanks((arguments[1],), integer(arguments[2]), integer(arguments[3])))


def zremrangebyscore(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYSCORE key min max"""
    return view.step(steps.RemoveScores((arguments[1],), *_score_bounds(*arguments[2:])))


def zremrangebylex(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYLEX key min max"""
    ranks = _by_member(*arguments[2:])(view.collection(arguments[1], SortedSet))
    return view.step(steps.RemoveRanks((arguments[1],), ranks[0], ranks[-1])) if ranks else 0


# Pops.


def _pairs(flat: tuple[Any, ...]) -> list[tuple[bytes, float]]:
    return list(zip(flat[::2], flat[1::2], strict=True))


def _pop(*, lowest: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        if len(arguments) > 3:
            raise syntax_error()
        if len(arguments) == 2:
            return pop(view, arguments[1:2], SORTED_SET, lowest, 1, lambda _, flat: flat, [])
        count = count_of(arguments[2])
        return pop(view, arguments[1:2], SORTED_SET, lowest, count, lambda _, flat: Pairs(_pairs(flat)), [])

    return run


def _blocking_pop(*, lowest: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        timeout_of(arguments[-1])
        return pop(view, arguments[1:-1], SORTED_SET, lowest, 1, lambda name, flat: [name, *flat], NIL_ARRAY)

    return run


def zmpop(view: View, arguments: list[bytes], position: int = 1) -> Reply:
    """ZMPOP numkeys key... MIN | MAX [COUNT count]"""
    keys, lowest, count = multi_pop_arguments(arguments, position, ("MIN", "MAX"))
    return pop(view, keys, SORTED_SET, lowest, count, lambda name, flat: [name, _pairs(flat)], NIL_ARRAY)


def bzmpop(view: View, arguments: list[bytes]) -> Reply:
    """BZMPOP timeout numkeys key... MIN | MAX [COUNT count]"""
    timeout_of(arguments[1])
    return zmpop(view, arguments, 2)


# Members.


def _scores(view: View, arguments: list[bytes]) -> dict[bytes, float]:
    return view.collection(arguments[1], SortedSet).scores


def zmscore(view: View, arguments: list[bytes]) -> Reply:
    """ZMSCORE key member..."""
    return list(map(_scores(view, arguments).get, arguments[2:]))


def zrank(view: View, arguments: list[bytes], *, reverse: bool = False) -> Reply:
    """ZRANK key member, and ZREVRANK"""
    source, member = view.collection(arguments[1], SortedSet), arguments[2]
    if member not in source.scores:
        return None
    rank = source.order.bisect_left((source.scores[member], member))
    return len(source) - 1 - rank if reverse else rank


def zrandmember(view: View, arguments: list[bytes]) -> Reply:
    """ZRANDMEMBER key [count [WITHSCORES]]"""
    if len(arguments) == 2:
        return next(iter(sample(view, _scores(view, arguments), 1)), None)
    count, with_scores = integer(arguments[2]), [upper(each) for each in arguments[3:]]
    if with_scores not in ([], ["WITHSCORES"]):
        raise syntax_error()
    return sample_reply(view, _scores(view, arguments), count, with_values=bool(with_scores))


def zscan(view: View, arguments: list[bytes]) -> Reply:
    """ZSCAN key cursor [MATCH pattern] [COUNT count]"""
    source = view.collection(arguments[1], SortedSet)
    cursor, page = scan(view, source, arguments)
    return [cursor, view.counted(part for member in page for part in (member, double(source.scores[member])))]


# Intersections.

# An intersection is computed in one turn: each member of the smallest source is looked up in every source.
_INTERSECTION_LOOKUPS_MAX: Final = 200_000
_Aggregate = Callable[[float, float], float]


def _zero_if_nan(score: float) -> float:
    """As in Redis, infinity times zero and the sum of opposite infinities are zero."""
    return 0.0 if math.isnan(score) else score


_AGGREGATES: Final[dict[str, _Aggregate]] = {
    "SUM": lambda total, score: _zero_if_nan(total + score),
    "MIN": min,
    "MAX": max,
}


def _intersection_options(arguments: list[bytes], count: int) -> tuple[list[float], _Aggregate]:
    weights, aggregate = [1.0] * count, _AGGREGATES["SUM"]
    for name, rest in options(arguments, 3 + count):
        if name == "WEIGHTS" and len(written := list(islice(rest, count))) == count:
            weights = [number(each, "weight value is not a float") for each in written]
        elif name == "AGGREGATE" and (chosen := upper(value_of(rest))) in _AGGREGATES:
            aggregate = _AGGREGATES[chosen]
        else:
            raise syntax_error()
    return weights, aggregate


def _source_scores(view: View, key: bytes) -> Mapping[bytes, float | bytes | None]:
    """A source may also be a set, whose members have no scores."""
    return view.collection(key, Set).fields if view.kind(key) == steps.SET else view.collection(key, SortedSet).scores


def _weighted(score: object, weight: float) -> float:
    return score * weight if isinstance(score, float) else weight


def zinterstore(view: View, arguments: list[bytes]) -> Reply:
    """ZINTERSTORE destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX]"""
    if integer(arguments[2]) < 1:
        raise CommandError("at least 1 input key is needed for 'zinterstore' command")
    sources = [_source_scores(view, arguments[position]) for position in keys_after_count(arguments, 2)]
    weights, aggregate = _intersection_options(arguments, len(sources))
    (smallest, weight), *others = sorted(zip(sources, weights, strict=True), key=lambda pair: len(pair[0]))
    if len(smallest) * len(sources) > _INTERSECTION_LOOKUPS_MAX:
        raise too_large(f"the smallest of these sets may have {_INTERSECTION_LOOKUPS_MAX // len(sources):,} members")
    view.charge(len(smallest) * len(sources))
    totals = {member: _zero_if_nan(_weighted(score, weight)) for member, score in smallest.items()}
    for scores, weight in others:
        totals = {
            member: aggregate(total, _weighted(scores[member], weight))
            for member, total in totals.items()
            if member in scores
        }
    changes: list[steps.Step] = [steps.Delete((arguments[1],))]
    if totals:
        changes.append(steps.Score((arguments[1],), tuple(part for pair in totals.items() for part in pair), 0))
    return view.defer(changes, lambda *_: len(totals))


_row: Final = rows_of("sorted-set")
_BLOCKS: Final[dict[str, Any]] = {"keys": (1, -2, 1), "served": blocking(SORTED_SET)}


def _range(by: str, *, reverse: bool) -> Function:
    return partial(zrange, by=by, reverse=reverse)


COMMANDS: Final = (
    _row("ZADD", -4, zadd, "write", "Adds members or updates their scores.", needs_for=_zadd_needs),
    _row("ZINCRBY", 4, zincrby, "read write", "Adds to a member's score."),
    _row("ZREM", -3, zrem, "write", "Removes members."),
    _row("ZREMRANGEBYRANK", 4, zremrangebyrank, "write", "Removes a range of ranks."),
    _row("ZREMRANGEBYSCORE", 4, zremrangebyscore, "write", "Removes a range of scores."),
    _row("ZREMRANGEBYLEX", 4, zremrangebylex, "write", "Removes a range of members.", blind=False),
    _row(
        "ZINTERSTORE",
        -4,
        zinterstore,
        "read write delete",
        "Stores the intersection.",
        differs=f"The number of sources times the size of the smallest is {_INTERSECTION_LOOKUPS_MAX:,} at most.",
        keys_in=lambda arguments: [1, *counted_keys(2)(arguments)],
        blind=False,
    ),
    _row("ZPOPMIN", -2, _pop(lowest=1), POPS, "Pops the members with the lowest scores."),
    _row("ZPOPMAX", -2, _pop(lowest=0), POPS, "Pops the members with the highest scores."),
    _row("ZMPOP", -4, zmpop, POPS, "Pops from the first of several sets.", keys=NO_KEYS, keys_in=counted_keys(1)),
    _row("BZPOPMIN", -3, _blocking_pop(lowest=1), POPS, "Blocking ZPOPMIN.", **_BLOCKS),
    _row("BZPOPMAX", -3, _blocking_pop(lowest=0), POPS, "Blocking ZPOPMAX.", **_BLOCKS),
    _row(
        "BZMPOP",
        -5,
        bzmpop,
        POPS,
        "Blocking ZMPOP.",
        keys=NO_KEYS,
        keys_in=counted_keys(2),
        served=blocking(SORTED_SET, timeout_at=1),
    ),
    _row("ZRANGE", -4, zrange, "read", "A range of ranks, scores or members."),
    _row("ZREVRANGE", -4, _range("", reverse=True), "read", "A range of ranks, descending."),
    _row("ZRANGEBYSCORE", -4, _range("BYSCORE", reverse=False), "read", "A range of scores."),
    _row("ZREVRANGEBYSCORE", -4, _range("BYSCORE", reverse=True), "read", "A range of scores, descending."),
    _row("ZRANGEBYLEX", -4, _range("BYLEX", reverse=False), "read", "A range of members."),
    _row("ZREVRANGEBYLEX", -4, _range("BYLEX", reverse=True), "read", "A range of members, descending."),
    _row("ZCOUNT", 4, _count(_by_score), "read", "The number of members in a range of scores."),
    _row("ZLEXCOUNT", 4, _count(_by_member), "read", "The number of members in a range."),
    _row("ZCARD", 2, lambda view, arguments: len(_scores(view, arguments)), "read", "The number of members."),
    _row("ZSCORE", 3, lambda view, arguments: zmscore(view, arguments)[0], "read", "The score of a member."),
    _row("ZMSCORE", -3, zmscore, "read", "The scores of several members."),
    _row("ZRANK", 3, zrank, "read", "The rank of a member."),
    _row("ZREVRANK", 3, partial(zrank, reverse=True), "read", "The rank of a member, descending."),
    _row("ZRANDMEMBER", -2, zrandmember, "read", "Random members."),
    _row("ZSCAN", -3, zscan, "read", "Iterates over members and scores."),
)
