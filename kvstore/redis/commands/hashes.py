"""Hashes."""

import math
from typing import Final

from kvstore.model import steps
from kvstore.redis.command import integer, upper
from kvstore.redis.commands.rows import (
    ADDS,
    OTHER_REPLY,
    SAME,
    add_decimals,
    array,
    listing,
    number,
    rows_of,
    sample,
    sample_reply,
    scan,
)
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, wrong_number
from kvstore.redis.wire.replies import OK, Reply
from kvstore.state.datatypes.collection_types import Hash


def _fields(view: View, arguments: list[bytes]) -> dict[bytes, bytes]:
    return view.collection(arguments[1], Hash).fields


def hset(view: View, arguments: list[bytes]) -> Reply:
    """HSET key field value..., and HMSET, which replies OK"""
    name = upper(arguments[0]).lower()
    if len(arguments) % 2:
        raise wrong_number(name)
    flat = tuple(arguments[2:])
    return view.step(steps.HashSet((arguments[1],), flat, 0), shape=lambda added: added if name == "hset" else OK)


def hsetnx(view: View, arguments: list[bytes]) -> Reply:
    """HSETNX key field value"""
    return view.step(steps.HashSet((arguments[1],), tuple(arguments[2:]), 1))


def hdel(view: View, arguments: list[bytes]) -> Reply:
    """HDEL key field..."""
    return view.step(steps.Remove((arguments[1],), steps.HASH, tuple(arguments[2:])))


def hincrby(view: View, arguments: list[bytes]) -> Reply:
    """HINCRBY key field increment"""
    return view.step(steps.HashIncrement((arguments[1],), arguments[2], integer(arguments[3])))


def hincrbyfloat(view: View, arguments: list[bytes]) -> Reply:
    """HINCRBYFLOAT key field increment"""
    _, key, field, amount = arguments
    if math.isinf(number(amount)):
        raise CommandError("value is NaN or Infinity")

    present = _fields(view, arguments).get(field, b"0")
    number(present, "hash value is not a float")  # raises for an invalid one
    total = add_decimals(present, amount)
    return view.step(steps.HashSet((key,), (field, total), 0), shape=lambda _: total)


def hmget(view: View, arguments: list[bytes]) -> Reply:
    """HMGET key field..."""
    fields = _fields(view, arguments)
    values = [fields.get(field) for field in arguments[2:]]
    view.counted(value for value in values if value is not None)
    return values


def hgetall(view: View, arguments: list[bytes]) -> Reply:
    """HGETALL key"""
    fields = _fields(view, arguments)
    names = list(fields)
    values = list(fields.values())
    return listing(view, len(names), lambda part: dict(zip(names[part], values[part], strict=True)))


def hrandfield(view: View, arguments: list[bytes]) -> Reply:
    """HRANDFIELD key [count [WITHVALUES]]"""
    if len(arguments) == 2:
        return next(iter(sample(view, _fields(view, arguments), 1)), None)

    count = integer(arguments[2])
    with_values = [upper(option) for option in arguments[3:]]
    if with_values not in ([], ["WITHVALUES"]):
        raise syntax_error()
    return sample_reply(view, _fields(view, arguments), count, with_values=bool(with_values))


def hscan(view: View, arguments: list[bytes]) -> Reply:
    """HSCAN key cursor [MATCH pattern] [COUNT count]"""
    source = view.collection(arguments[1], Hash)
    cursor, page = scan(view, source, arguments)
    return [cursor, view.counted(part for field in page for part in (field, source.fields[field]))]


_row: Final = rows_of("hash")

COMMANDS: Final = (
    _row("HSET", -4, hset, "write", "Sets fields.", repetition=OTHER_REPLY),
    _row("HMSET", -4, hset, "write", "Sets fields.", repetition=SAME),
    _row("HSETNX", 4, hsetnx, "write", "Sets a field if it is absent.", repetition=OTHER_REPLY),
    _row("HDEL", -3, hdel, "write", "Deletes fields.", repetition=OTHER_REPLY),
    _row("HINCRBY", 4, hincrby, "read write", "Adds an integer to a field.", repetition=ADDS),
    _row(
        "HINCRBYFLOAT", 4, hincrbyfloat, "read write", "Adds a decimal number to a field.", blind=False, repetition=ADDS
    ),
    _row("HGET", 3, lambda view, arguments: hmget(view, arguments)[0], "read", "The value of a field."),
    _row("HMGET", -3, hmget, "read", "The values of several fields."),
    _row("HGETALL", 2, hgetall, "read", "All fields and values."),
    _row("HKEYS", 2, lambda view, arguments: array(view, [*_fields(view, arguments)]), "read", "All fields."),
    _row("HVALS", 2, lambda view, arguments: array(view, [*_fields(view, arguments).values()]), "read", "All values."),
    _row("HLEN", 2, lambda view, arguments: len(_fields(view, arguments)), "read", "The number of fields."),
    _row(
        "HEXISTS",
        3,
        lambda view, arguments: int(arguments[2] in _fields(view, arguments)),
        "read",
        "Whether a field exists.",
    ),
    _row(
        "HSTRLEN",
        3,
        lambda view, arguments: len(_fields(view, arguments).get(arguments[2], b"")),
        "read",
        "The length of a field's value.",
    ),
    _row("HRANDFIELD", -2, hrandfield, "read", "Random fields."),
    _row("HSCAN", -3, hscan, "read", "Iterates over fields and values."),
)
