"""Redis commands, drawn from the table of commands: alone, at level ONE, in a transaction or in a script."""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from kvjepsen.simulator.odd_requests.values import KINDS, Draw, to_bytes
from kvstore.redis.command import Command
from kvstore.redis.commands import COMMANDS

Pipeline = list[tuple[bytes, ...]]
"""Commands for a new connection."""

_USUAL_DATA: Final = (
    b"DEL k1 l1 h1 s1 z1 x1; SET k1 1; RPUSH l1 1 2 a; HSET h1 1 1; SADD s1 1 2; ZADD z1 1 1 2 2; "
    b"XADD x1 1-1 f v; XADD x1 2-1 f v; XGROUP CREATE x1 g 0; XREADGROUP GROUP g g COUNT 1 STREAMS x1 >"
)
USUAL_DATA: Final[Pipeline] = [tuple(command.split()) for command in _USUAL_DATA.split(b";")]
"""Creates a usual key of each type."""

READS: Final = frozenset(command.name for command in COMMANDS if not command.writes)
_WRITES: Final = tuple(command for command in COMMANDS if command.writes)

# What arity and key positions cannot say. A word of KINDS is drawn, [a b] is optional, and a|b is a choice.
_SYNTAX: Final = """\
SET key text [NX|XX] [GET] [KEEPTTL]
SET key text [NX|XX] EX|PX|EXAT|PXAT ttl
SETEX|PSETEX key ttl text
GETEX key [EX|PX|EXAT|PXAT ttl] [PERSIST]
MSET|MSETNX key text [key text]
INCRBYFLOAT key score
BITOP AND|OR|XOR|NOT key key [key]
BITFIELD key INCRBY|SET i64|u8|u63 number number
RENAME|RENAMENX key|list|stream key|list|stream
EXPIRE|PEXPIRE|EXPIREAT|PEXPIREAT key|list|stream ttl [NX|XX|GT|LT]
LMPOP 2 list list LEFT|RIGHT [COUNT number]
LMOVE list list LEFT|RIGHT LEFT|RIGHT
BLPOP|BRPOP|BRPOPLPUSH list list 0.001
BLMPOP 0.001 1 list LEFT|RIGHT [COUNT number]
BLMOVE list list LEFT|RIGHT LEFT|RIGHT 0.001
LINSERT list BEFORE|AFTER text text
HINCRBYFLOAT hash text score
ZADD zset [NX|XX] [GT|LT] [CH] [INCR] score text [score text]
ZINCRBY zset score text
ZREMRANGEBYSCORE zset score score
ZREMRANGEBYLEX zset lex lex
ZINTERSTORE zset 2 zset zset|set [WEIGHTS score score] [AGGREGATE SUM|MIN|MAX]
ZUNIONSTORE zset 2 zset zset|set [WEIGHTS score score] [AGGREGATE SUM|MIN|MAX]
ZMPOP 1 zset MIN|MAX [COUNT number]
BZPOPMIN|BZPOPMAX zset 0.001
BZMPOP 0.001 1 zset MIN|MAX [COUNT number]
SCAN 0|0|number [MATCH *|k*] [COUNT number] [TYPE STRING|HASH|STREAM]
HSCAN|SSCAN|ZSCAN hash|set|zset 0|0|number [MATCH *|text] [COUNT number]
XRANGE|XREVRANGE stream -|id +|id [COUNT number]
XREAD [COUNT number] [BLOCK 100] STREAMS stream $|id
XADD stream [NOMKSTREAM] [MAXLEN number] *|id text text
XADD stream MINID|MAXLEN ~ id|number [LIMIT number] *|id text text
XDEL stream id [id]
XTRIM stream MINID|MAXLEN [~] id|number [LIMIT number]
XGROUP CREATE|SETID stream group id|$|0 [MKSTREAM] [ENTRIESREAD number]
XGROUP DESTROY stream group
XGROUP CREATECONSUMER|DELCONSUMER stream group group
XREADGROUP GROUP group group [COUNT number] [BLOCK 1] [NOACK] STREAMS stream >|id
XACK stream group id [id]
XCLAIM stream group group 0|number id [id] [IDLE|TIME|RETRYCOUNT number] [FORCE] [JUSTID] [LASTID id]
XAUTOCLAIM stream group group 0|number id [COUNT number] [JUSTID]
XPENDING stream group [- + number]
XINFO STREAM|GROUPS|CONSUMERS stream [group]
""".splitlines()
_SCRIPT: Final = b"return redis.call(unpack(ARGV))"


def sources() -> dict[str, Callable[[Draw], Pipeline]]:
    """The function that draws a pipeline, for each command that writes, takes keys or has a syntax."""
    # `keys[0]` is the position of the first key, or 0 if there is none.
    drawn = (command for command in COMMANDS if command.writes or command.keys[0] or _syntax_of(command))
    return {command.name: partial(_pipeline, command) for command in drawn}


def _pipeline(command: Command, draw: Draw) -> Pipeline:
    setup: Pipeline = [(b"SELECT", b"1")] if draw.chance(0.15) else []
    # "alone" has twice the weight. If the command works at level ONE, half of those are sent at that level.
    form = draw.choice(("alone", "one" if command.at_one else "alone", "pipeline", "transaction", "script"))
    words = _words(command, draw, form)

    if form == "alone":
        return [*setup, words]
    if form == "one":
        return [*setup, (b"KV.LEVEL", b"one"), words]
    if form == "script":
        return [*setup, (b"EVAL", _SCRIPT, b"0", *words)]

    others = [_words(draw.choice(_WRITES), draw, form) for _ in range(draw.choice((0, 1, 1, 3)))]
    if form == "pipeline":
        return [*setup, *others, words]
    if draw.chance(0.3):
        setup.append((b"WATCH", to_bytes(draw.value(f"{command.name} after WATCH", "key"))))
    return [*setup, (b"MULTI",), words, *others, (b"EXEC",)]


def _words(command: Command, draw: Draw, form: str) -> tuple[bytes, ...]:
    """Draw one call of `command`.

    Each value is drawn under a label, such as "XAUTOCLAIM alone COUNT number": the command, the form, the last keyword
    before the value (or else its position), and its kind.
    """
    words = [command.name]
    keyword = ""
    for position, token in enumerate(_arguments(command, draw)):
        choice = draw.choice(token.split("|"))
        if choice in KINDS:
            words.append(draw.value(f"{command.name} {form} {keyword or position} {choice}", choice))
        else:
            keyword = choice
            words.append(keyword)
    return tuple(map(to_bytes, words))


def _syntax_of(command: Command) -> list[str]:
    return [line for line in _SYNTAX if command.name in line.partition(" ")[0].split("|")]


def _arguments(command: Command, draw: Draw) -> list[str]:
    """The syntax of each argument of one call."""
    if lines := _syntax_of(command):
        line = re.sub(r"\[(.*?)\]", lambda option: option[1] if draw.chance(0.4) else "", draw.choice(lines))
        return line.split()[1:]

    # As in Redis, the arity counts the name too, and a negative one is a minimum.
    count = command.arity if command.arity > 0 else -command.arity + draw.choice((0, 0, 1, 2))
    # Fixed positions depend only on the number of arguments. Where they vary (`keys_in`), take the first for a key.
    keys = (1,) if command.keys_in else command.key_positions([b""] * count)
    group = command.group.replace("sorted-set", "zset")
    key = group if group in KINDS else "key"
    return [key if position in keys else "text|number" for position in range(1, count)]
