"""Commands on sorted sets. A member's rank is its position in ascending order of score, from 0."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.model import steps
from kvstore.model.steps import SORTED_SET
from kvstore.redis.command import Repetition, integer, options, upper, value_of
from kvstore.redis.commands.rows import (
    ADDS,
    NO_KEYS,
    OTHER_REPLY,
    POPS,
    SAME,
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
from kvstore.state.datatypes.collection_types import Set, SortedSet, index_range

_FLAGS: Final = {
    "NX": steps.ONLY_NEW,
    "XX": steps.ONLY_EXISTING,
    "GT": steps.ONLY_GREATER,
    "LT": steps.ONLY_LESS,
    "INCR": steps.INCREMENT,
    "CH": 0,  # changes only the reply
}


def _zadd_flags(arguments: Sequence[bytes]) -> tuple[set[str], int]:
    """The flags of ZADD, and the position of the first score."""
    flags = set()
    position = 2
    while position < len(arguments) and upper(arguments[position]) in _FLAGS:
        flags.add(upper(arguments[position]))
        position += 1
    return flags, position


def zadd(view: View, arguments: list[bytes]) -> Reply:
    """ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member..."""
    flags, first_score = _zadd_flags(arguments)
    scores = arguments[first_score::2]
    members = arguments[first_score + 1 :: 2]
    if not scores or len(scores) != len(members):
        raise syntax_error()
    if {"NX", "XX"} <= flags:
        raise CommandError("XX and NX options at the same time are not compatible")
    if len(flags & {"NX", "GT", "LT"}) > 1:
        raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
    if "INCR" in flags and len(members) > 1:
        raise CommandError("INCR option supports a single increment-element pair")

    def reply(result: tuple[int, int, float | None]) -> Reply:
        added, updated, score = result
        if "INCR" in flags:
            return score
        return added + updated if "CH" in flags else added

    flat = _flatten(zip(members, map(number, scores), strict=True))
    flag_bits = sum(_FLAGS[name] for name in flags)
    return view.step(steps.Score((arguments[1],), flat, flag_bits), shape=reply)


def _flatten(pairs: Iterable[tuple[bytes, float]]) -> tuple[Any, ...]:
    """Members and scores in turn, as steps have them."""
    return tuple(chain.from_iterable(pairs))


def _zadd_needs(arguments: Sequence[bytes]) -> str:
    """With INCR, the reply reveals the score."""
    flags, _ = _zadd_flags(arguments)
    return "read write" if "INCR" in flags else "write"


def _zadd_repetition(arguments: Sequence[bytes]) -> Repetition:
    flags, _ = _zadd_flags(arguments)
    return ADDS if "INCR" in flags else OTHER_REPLY


def zincrby(view: View, arguments: list[bytes]) -> Reply:
    """ZINCRBY key increment member"""
    _, key, increment, member = arguments

    def reply(result: tuple[int, int, float | None]) -> Reply:
        _added, _updated, score = result
        return score

    return view.step(steps.Score((key,), (member, number(increment)), steps.INCREMENT), shape=reply)


def zrem(view: View, arguments: list[bytes]) -> Reply:
    """ZREM key member..."""
    return view.step(steps.Remove((arguments[1],), SORTED_SET, tuple(arguments[2:])))


# Ranges. Each parser checks its two bounds, and returns a function from a sorted set to ranks.

_Ranks = Callable[[SortedSet], range]


def _score_bound(bound: bytes) -> tuple[float, int]:
    """The score, and 1 if the bound excludes it."""
    score = number(bound.removeprefix(b"("), "min or max is not a float")
    return score, int(bound.startswith(b"("))


def _score_bounds(low: bytes, high: bytes) -> tuple[float, int, float, int]:
    low_score, excludes_low = _score_bound(low)
    high_score, excludes_high = _score_bound(high)
    return low_score, excludes_low, high_score, excludes_high


def _by_score(low: bytes, high: bytes) -> _Ranks:
    bounds = _score_bounds(low, high)
    return lambda source: source.ranks(*bounds)


def _by_member(low: bytes, high: bytes) -> _Ranks:
    """A bound is `[member` (inclusive), `(member` (exclusive), or `-` or `+` for an end of the set."""
    for bound in (low, high):
        if bound not in (b"-", b"+") and not bound.startswith((b"(", b"[")):
            raise CommandError("min or max not valid string range item")

    def ranks(source: SortedSet) -> range:
        start = _rank_of_bound(source, low, after=low.startswith(b"("))
        stop = _rank_of_bound(source, high, after=high.startswith(b"["))
        return range(start, stop)

    return ranks


def _rank_of_bound(source: SortedSet, bound: bytes, *, after: bool) -> int:
    """The rank at or `after` the member that `bound` names."""
    if bound == b"-" or not len(source):
        return 0
    if bound == b"+":
        return len(source)
    score, _ = source.order[0]  # as in Redis, all scores are assumed to be equal
    entry = score, bound[1:]
    return source.order.bisect_right(entry) if after else source.order.bisect_left(entry)


_PARSERS: Final = {"BYSCORE": _by_score, "BYLEX": _by_member}
_BY_RANK: Final = ""  # unlike None, this `by` cannot be changed by an option
_NO_LIMIT: Final = -1


class _RangeOptions(NamedTuple):
    by: str | None
    """BYSCORE or BYLEX. Otherwise the bounds are ranks."""
    reverse: bool
    offset: int
    limit: int
    """Negative for no limit."""
    with_scores: bool


def _range_options(arguments: list[bytes], by: str | None, reverse: bool | None) -> _RangeOptions:
    """Parse the options of ZRANGE. They can set `by` and `reverse` only if those are None."""
    with_scores = False
    offset = 0
    count = _NO_LIMIT
    for name, rest in options(arguments, 4):
        if name == "WITHSCORES":
            with_scores = True
        elif name == "LIMIT":
            written_offset = value_of(rest)
            written_count = value_of(rest)
            offset = integer(written_offset)
            count = integer(written_count)
        elif name == "REV" and reverse is None:
            reverse = True
        elif name in _PARSERS and by is None:
            by = name
        else:
            raise syntax_error()

    if count != _NO_LIMIT and not by:
        raise CommandError("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == "BYLEX":
        raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
    return _RangeOptions(by, bool(reverse), offset, count, with_scores)


def _by_rank(first: bytes, last: bytes, *, reverse: bool) -> _Ranks:
    start = integer(first)
    stop = integer(last)

    def ranks(source: SortedSet) -> range:
        positions = index_range(start, stop, len(source))
        if reverse:  # the positions count from the highest score
            return range(len(source) - positions.stop, len(source) - positions.start)
        return positions

    return ranks


def _apply_limit(ranks: range, request: _RangeOptions) -> range:
    """The part of `ranks` that LIMIT selects, ascending. It counts in the order of the reply."""
    if request.offset < 0:
        return range(0)
    direction = -1 if request.reverse else 1
    in_reply_order = ranks[::direction]
    selected = in_reply_order[request.offset :]
    if request.limit >= 0:
        selected = selected[: request.limit]
    return selected[::direction]


def zrange(view: View, arguments: list[bytes], *, by: str | None = None, reverse: bool | None = None) -> Reply:
    """ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]

    The older commands, such as ZREVRANGEBYSCORE, pass `by` and `reverse`, and so accept no options for them.
    """
    request = _range_options(arguments, by, reverse)
    key, start, stop = arguments[1:4]
    if not request.by:
        select = _by_rank(start, stop, reverse=request.reverse)
    elif request.reverse:  # the higher bound comes first
        select = _PARSERS[request.by](stop, start)
    else:
        select = _PARSERS[request.by](start, stop)

    source = view.collection(key, SortedSet)
    ranks = select(source)
    if request.by:
        ranks = _apply_limit(ranks, request)
    entries = source.slice(ranks) if ranks else []
    if request.reverse:
        entries.reverse()

    def page(positions: slice) -> Reply:
        if request.with_scores:
            return Pairs((member, score) for score, member in entries[positions])
        return [member for _, member in entries[positions]]

    return listing(view, len(entries), page)


def _count(parse: Callable[[bytes, bytes], _Ranks]) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        """ZCOUNT key min max, and ZLEXCOUNT"""
        _, key, low, high = arguments
        select = parse(low, high)
        return len(select(view.collection(key, SortedSet)))

    return run


def zremrangebyrank(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYRANK key start stop"""
    _, key, start, stop = arguments
    return view.step(steps.RemoveRanks((key,), integer(start), integer(stop)))


def zremrangebyscore(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYSCORE key min max"""
    _, key, low, high = arguments
    return view.step(steps.RemoveScores((key,), *_score_bounds(low, high)))


def zremrangebylex(view: View, arguments: list[bytes]) -> Reply:
    """ZREMRANGEBYLEX key min max"""
    _, key, low, high = arguments
    select = _by_member(low, high)
    ranks = select(view.collection(key, SortedSet))
    if not ranks:
        return 0
    return view.step(steps.RemoveRanks((key,), ranks[0], ranks[-1]))


# Pops.


def _pairs(flat: tuple[Any, ...]) -> list[tuple[bytes, float]]:
    return list(zip(flat[::2], flat[1::2], strict=True))


def _pop(*, lowest: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        """ZPOPMIN key [count], and ZPOPMAX"""
        if len(arguments) > 3:
            raise syntax_error()
        keys = [arguments[1]]
        if len(arguments) == 2:
            return pop(view, keys, SORTED_SET, lowest, count=1, shape=lambda _, flat: flat, nothing=[])
        count = count_of(arguments[2])
        return pop(view, keys, SORTED_SET, lowest, count, shape=lambda _, flat: Pairs(_pairs(flat)), nothing=[])

    return run


def _blocking_pop(*, lowest: int) -> Function:
    def run(view: View, arguments: list[bytes]) -> Reply:
        """One attempt of BZPOPMIN key... timeout, or of BZPOPMAX."""
        _, *keys, timeout = arguments
        timeout_of(timeout)  # raises for an invalid one
        return pop(view, keys, SORTED_SET, lowest, count=1, shape=lambda name, flat: [name, *flat], nothing=NIL_ARRAY)

    return run


def zmpop(view: View, arguments: list[bytes], position: int = 1) -> Reply:
    """ZMPOP numkeys key... MIN | MAX [COUNT count], with numkeys at `position`."""
    keys, lowest, count = multi_pop_arguments(arguments, position, ("MIN", "MAX"))
    return pop(view, keys, SORTED_SET, lowest, count, shape=lambda name, flat: [name, _pairs(flat)], nothing=NIL_ARRAY)


def bzmpop(view: View, arguments: list[bytes]) -> Reply:
    """BZMPOP timeout numkeys key... MIN | MAX [COUNT count]"""
    timeout_of(arguments[1])  # raises for an invalid one
    return zmpop(view, arguments, position=2)


# Members.


def _scores(view: View, arguments: list[bytes]) -> dict[bytes, float]:
    return view.collection(arguments[1], SortedSet).scores


def zmscore(view: View, arguments: list[bytes]) -> Reply:
    """ZMSCORE key member..."""
    return list(map(_scores(view, arguments).get, arguments[2:]))


def zrank(view: View, arguments: list[bytes], *, reverse: bool = False) -> Reply:
    """ZRANK key member, and ZREVRANK"""
    _, key, member = arguments
    source = view.collection(key, SortedSet)
    if member not in source.scores:
        return None
    rank = source.order.bisect_left((source.scores[member], member))
    return len(source) - 1 - rank if reverse else rank


def zrandmember(view: View, arguments: list[bytes]) -> Reply:
    """ZRANDMEMBER key [count [WITHSCORES]]"""
    if len(arguments) == 2:
        members = sample(view, _scores(view, arguments), count=1)
        return members[0] if members else None

    count = integer(arguments[2])
    option_names = [upper(option) for option in arguments[3:]]
    if option_names not in ([], ["WITHSCORES"]):
        raise syntax_error()
    return sample_reply(view, _scores(view, arguments), count, with_values=bool(option_names))


def zscan(view: View, arguments: list[bytes]) -> Reply:
    """ZSCAN key cursor [MATCH pattern] [COUNT count]"""
    source = view.collection(arguments[1], SortedSet)
    cursor, page = scan(view, source, arguments)
    pairs = ((member, double(source.scores[member])) for member in page)
    return [cursor, view.counted(chain.from_iterable(pairs))]


# Intersections and unions.

# An intersection is computed in one turn: each member of the smallest source is looked up in every source.
_INTERSECTION_LOOKUPS_MAX: Final = 200_000
# So is a union, which visits each member of every source.
_UNION_MEMBERS_MAX: Final = 200_000
_Aggregate = Callable[[float, float], float]
_Scores = Mapping[bytes, float | bytes | None]


def _zero_if_nan(score: float) -> float:
    """As in Redis, infinity times zero and the sum of opposite infinities are zero."""
    return 0.0 if math.isnan(score) else score


_AGGREGATES: Final[dict[str, _Aggregate]] = {
    "SUM": lambda total, score: _zero_if_nan(total + score),
    "MIN": min,
    "MAX": max,
}


def _store_options(arguments: list[bytes], count: int) -> tuple[list[float], _Aggregate]:
    """The weight of each of the `count` sources, and the function that combines their scores."""
    weights = [1.0] * count
    aggregate = "SUM"
    first_option = 3 + count  # after the command's name, the destination, numkeys and the keys
    for name, rest in options(arguments, first_option):
        if name == "WEIGHTS":
            values = list(islice(rest, count))
            if len(values) != count:
                raise syntax_error()
            weights = [number(value, "weight value is not a float") for value in values]
        elif name == "AGGREGATE":
            aggregate = upper(value_of(rest))
            if aggregate not in _AGGREGATES:
                raise syntax_error()
        else:
            raise syntax_error()
    return weights, _AGGREGATES[aggregate]


def _source_scores(view: View, key: bytes) -> _Scores:
    """A source may also be a set, whose members have no scores."""
    if view.kind(key) == steps.SET:
        return view.collection(key, Set).fields
    return view.collection(key, SortedSet).scores


def _weighted(score: object, weight: float) -> float:
    """The members of a set have the score 1."""
    return score * weight if isinstance(score, float) else weight


def _destination_and_sources(arguments: Sequence[bytes]) -> list[int]:
    return [1, *counted_keys(2)(arguments)]


def _weighted_sources(view: View, arguments: list[bytes]) -> tuple[list[tuple[_Scores, float]], _Aggregate]:
    """The sources with their weights, and the function that combines their scores.

    The smallest source comes first, as in Redis. The order affects how a sum is rounded.
    """
    if integer(arguments[2]) < 1:
        raise CommandError(f"at least 1 input key is needed for '{upper(arguments[0]).lower()}' command")
    sources = [_source_scores(view, arguments[position]) for position in keys_after_count(arguments, 2)]
    weights, aggregate = _store_options(arguments, len(sources))
    return sorted(zip(sources, weights, strict=True), key=lambda pair: len(pair[0])), aggregate


def zinterstore(view: View, arguments: list[bytes]) -> Reply:
    """ZINTERSTORE destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX]"""
    sources, aggregate = _weighted_sources(view, arguments)
    smallest, smallest_weight = sources[0]
    lookups = len(smallest) * len(sources)
    if lookups > _INTERSECTION_LOOKUPS_MAX:
        raise too_large(f"the smallest of these sets may have {_INTERSECTION_LOOKUPS_MAX // len(sources):,} members")
    view.charge(lookups)

    totals = {member: _zero_if_nan(_weighted(score, smallest_weight)) for member, score in smallest.items()}
    for scores, weight in sources[1:]:
        totals = {
            member: aggregate(total, _weighted(scores[member], weight))
            for member, total in totals.items()
            if member in scores
        }
    return _store(view, arguments[1], totals)


def zunionstore(view: View, arguments: list[bytes]) -> Reply:
    """ZUNIONSTORE destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX]"""
    sources, aggregate = _weighted_sources(view, arguments)
    member_count = sum(len(scores) for scores, _ in sources)
    if member_count > _UNION_MEMBERS_MAX:
        raise too_large(f"these sets may have {_UNION_MEMBERS_MAX:,} members in all")
    view.charge(member_count)

    totals: dict[bytes, float] = {}
    for scores, weight in sources:
        for member, score in scores.items():
            weighted = _zero_if_nan(_weighted(score, weight))
            totals[member] = aggregate(totals[member], weighted) if member in totals else weighted
    return _store(view, arguments[1], totals)


def _store(view: View, destination: bytes, totals: Mapping[bytes, float]) -> Reply:
    """Replace `destination` with a sorted set. The reply is its size."""
    changes: list[steps.Step] = [steps.Delete((destination,))]
    if totals:
        changes.append(steps.Score((destination,), _flatten(totals.items()), flags=0))
    return view.defer(changes, lambda *_: len(totals))


_row: Final = rows_of("sorted-set")
_RESULT_BOUND: Final = f"The result has {limits.REDIS_COMMAND_BYTES_MAX >> 20} MiB at most."
_BLOCKS: Final[dict[str, Any]] = {"keys": (1, -2, 1), "served": blocking(SORTED_SET)}


def _range(by: str, *, reverse: bool) -> Function:
    return partial(zrange, by=by, reverse=reverse)


COMMANDS: Final = (
    _row(
        "ZADD",
        -4,
        zadd,
        "write",
        "Adds members or updates their scores.",
        needs_for=_zadd_needs,
        repetition=_zadd_repetition,
    ),
    _row("ZINCRBY", 4, zincrby, "read write", "Adds to a member's score.", repetition=ADDS),
    _row("ZREM", -3, zrem, "write", "Removes members.", repetition=OTHER_REPLY),
    _row("ZREMRANGEBYRANK", 4, zremrangebyrank, "write", "Removes a range of ranks."),
    _row("ZREMRANGEBYSCORE", 4, zremrangebyscore, "write", "Removes a range of scores.", repetition=OTHER_REPLY),
    _row(
        "ZREMRANGEBYLEX", 4, zremrangebylex, "write", "Removes a range of members.", blind=False, repetition=OTHER_REPLY
    ),
    _row(
        "ZINTERSTORE",
        -4,
        zinterstore,
        "read write delete",
        "Stores the intersection.",
        differs=f"The number of sources times the size of the smallest is {_INTERSECTION_LOOKUPS_MAX:,} at most. "
        f"{_RESULT_BOUND}",
        keys_in=_destination_and_sources,
        blind=False,
    ),
    _row(
        "ZUNIONSTORE",
        -4,
        zunionstore,
        "read write delete",
        "Stores the union.",
        differs=f"The sources have {_UNION_MEMBERS_MAX:,} members at most in all. {_RESULT_BOUND}",
        keys_in=_destination_and_sources,
        blind=False,
    ),
    _row("ZPOPMIN", -2, _pop(lowest=1), POPS, "Pops the members with the lowest scores.", repetition=SAME),
    _row("ZPOPMAX", -2, _pop(lowest=0), POPS, "Pops the members with the highest scores.", repetition=SAME),
    _row(
        "ZMPOP",
        -4,
        zmpop,
        POPS,
        "Pops from the first of several sets.",
        keys=NO_KEYS,
        keys_in=counted_keys(1),
        repetition=SAME,
    ),
    _row("BZPOPMIN", -3, _blocking_pop(lowest=1), POPS, "Blocking ZPOPMIN.", **_BLOCKS, repetition=SAME),
    _row("BZPOPMAX", -3, _blocking_pop(lowest=0), POPS, "Blocking ZPOPMAX.", **_BLOCKS, repetition=SAME),
    _row(
        "BZMPOP",
        -5,
        bzmpop,
        POPS,
        "Blocking ZMPOP.",
        keys=NO_KEYS,
        keys_in=counted_keys(2),
        served=blocking(SORTED_SET, timeout_at=1),
        repetition=SAME,
    ),
    _row("ZRANGE", -4, zrange, "read", "A range of ranks, scores or members."),
    _row("ZREVRANGE", -4, _range(_BY_RANK, reverse=True), "read", "A range of ranks, descending."),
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
