"""Recognizes the writes that take data out of the store for good, so that their reply may be its only copy.

A library that silently repeats such a write takes further data, and the first is lost. They are:

1. Pops without a hand-out: SPOP, and any pop in a transaction or script.
2. Trims by position, which can remove other elements each time.
3. A write that may remove or overwrite what its client has read in the same pipeline, transaction or script, or under
   WATCH. The library would repeat the read too. An example is HGETALL with DEL.

In doubt a write counts as one: its client then gets an error that it did not need, but loses nothing.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.redis.command import Command, Session, upper

_ALWAYS_DESTRUCTIVE: Final = frozenset({"SPOP", "GETDEL", "GETSET", "LTRIM", "ZREMRANGEBYRANK"})
_DESTRUCTIVE_OPTIONS: Final = {"SET": "GET", "XREADGROUP": "NOACK"}
_POPS: Final = frozenset(
    {
        *("LPOP", "RPOP", "LMPOP", "BLPOP", "BRPOP", "BLMPOP"),
        *("ZPOPMIN", "ZPOPMAX", "ZMPOP", "BZPOPMIN", "BZPOPMAX", "BZMPOP"),
    }
)
_REMOVE_NOTHING: Final = frozenset(
    {
        *("LPUSH", "RPUSH", "LPUSHX", "RPUSHX", "LINSERT", "SADD", "ZADD", "HSETNX", "SETNX", "XADD", "PUBLISH"),
        *("LMOVE", "BLMOVE", "RPOPLPUSH", "BRPOPLPUSH", "SMOVE", "EXPIRE", "PEXPIRE", "PERSIST"),
        *("EVAL", "EVALSHA"),  # the commands of a script are noted one by one
    }
)
_RETURN_NO_DATA: Final = frozenset({"EXISTS", "TYPE", "TTL", "PTTL", "LLEN", "HLEN", "SCARD", "ZCARD", "XLEN"})


def returns_data(command: Command) -> bool:
    """Whether `command` is a read in the sense of rule 3."""
    return "readonly" in command.flags and command.name not in _RETURN_NO_DATA


def is_destructive(
    session: Session, command: Command, arguments: Sequence[bytes], *, is_nested: bool, follows_read: bool
) -> bool:
    """Whether the write `command` may take data for good. `is_nested`: it is in a transaction or script."""
    name = command.name
    if name in _REMOVE_NOTHING:
        return False
    if name in _POPS:
        return is_nested  # otherwise the elements return to their queue (`handouts`)
    if name in _ALWAYS_DESTRUCTIVE or follows_read:
        return True
    if not is_nested:
        return False

    if name in _DESTRUCTIVE_OPTIONS and _DESTRUCTIVE_OPTIONS[name] in map(upper, arguments[3:]):
        return True
    return bool(session.watched) and not session.watched.keys().isdisjoint(command.keys_of(arguments))
