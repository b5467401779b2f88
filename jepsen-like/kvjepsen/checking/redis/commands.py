"""Draws random commands from forms such as `SET k v ?NX|XX`, and has the forms of those that the model knows. Pure.

In a form, alternatives are separated by `|`, and `?` makes a part optional. A placeholder is replaced by one of its
values, and any other word stands for itself.
"""

import random
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final

from kvjepsen.checking.redis.model import Command

Form = Sequence[str]

TTL_S: Final = 20 * 365 * 86_400
"""So long that no key expires, even if wrong clocks count years as a downtime."""


def parse_forms(text: str) -> list[Form]:
    """The forms in `text`, which are separated by semicolons or line ends."""
    return [form.split() for form in text.replace("\n", ";").split(";") if form.strip()]


def random_command(rng: random.Random, forms: Sequence[Form], placeholders: Mapping[str, Sequence[str]]) -> Command:
    """A command of one of the forms."""
    words = []
    for part in rng.choice(forms):
        if not part.startswith("?") or rng.random() < 0.5:
            word = rng.choice(part.removeprefix("?").split("|"))
            words.append(rng.choice(placeholders.get(word, [word])))
    return tuple(words)


# k: a key; p: a pattern of keys; v: a new value; e: one of a few elements; n: a number; i: an index; t: a time to live;
# id: the id of a new event; old: that of an earlier one.
ANY_TYPE: Final = parse_forms("""
DEL k ?k; EXISTS k k; TYPE k; RENAME k k; RENAMENX k k; EXPIRE k t|0; EXPIRE k t NX|XX; PERSIST k; TTL k; SET k v
KEYS p
""")
BY_TYPE: Final = {
    "string": parse_forms("""
SET k v; SET k v ?NX|XX ?GET ?KEEPTTL; SET k v ?NX EX t; SET k e; SETNX k v; GETSET k v; GETDEL k; GETEX k PERSIST
GETEX k EX t; MSET k v k v; MSETNX k v k v; APPEND k v; APPEND k v; GET k; GET k; MGET k k k; STRLEN k; TTL k
EVAL unlock 1 k e; EVAL extend 1 k e t; EVAL swap 2 k k v
"""),
    "counter": parse_forms("""
INCR k; INCR k; INCRBY k n; SET k n ?NX|XX; GETSET k n; GET k; MGET k k; EVAL rate_limit 1 k t; EVAL swap 2 k k n
"""),
    "list": parse_forms("""
LPUSH k v ?e; RPUSH k v ?e; RPUSH k v; LPOP k; RPOP k; LMOVE k k LEFT|RIGHT LEFT|RIGHT; LREM k 0 e; LSET k i v
LTRIM k i i; LLEN k; LRANGE k 0 -1; LRANGE k i i; EVAL requeue 2 k k; EVAL fill 1 k v
"""),
    "hash": parse_forms("""
HSET k e v; HSET k e n e v; HSETNX k e v; HINCRBY k e n; HDEL k e ?e; HGET k e; HMGET k e e; HGETALL k; HLEN k
"""),
    "set": parse_forms("""
SADD k e ?e ?v; SADD k e; SREM k e ?e; SPOP k 9999; SMOVE k k e; SUNIONSTORE k k k; SMEMBERS k; SCARD k; SISMEMBER k e
SINTER|SUNION|SDIFF k k; EVAL count_members 1 k
"""),
    "zset": parse_forms("""
ZADD k n e n v; ZADD k n e; ZINCRBY k n e; ZREM k e ?e; ZREMRANGEBYSCORE k n n; ZPOPMIN k; ZCARD k
ZRANGE k 0 -1 WITHSCORES; ZRANGE k i i
"""),
    "stream": parse_forms("""
XADD k id e v; XADD k id e v; XDEL k old ?old; XTRIM k MAXLEN 0|1|2; XLEN k; XRANGE k - +; EVAL log_length 2 k k id
"""),
}
_PLACEHOLDERS: Final = {
    "e": ("e1", "e2", "e3"),
    "n": ("-2", "1", "3", "10"),
    "i": ("0", "1", "2", "-1", "-2"),
    "t": (str(TTL_S),),
    "id": ("1-*", "2-*", "2-*", "3-*", "3-*", "3-*"),
    "old": ("2-0", "3-0", "3-1"),
}


class CommandSource:
    """Random commands of one or two types, on a few keys with one prefix.

    `scripts` are the names of those that may be drawn.
    """

    def __init__(self, rng: random.Random, prefix: str, types: Sequence[str], scripts: Sequence[str]) -> None:
        self._rng = rng
        self.keys = [prefix + name for name in ("x", "y", "z")]
        self.pattern = f"{prefix}*"
        forms = [*ANY_TYPE, *(form for name in types for form in 2 * BY_TYPE[name])]
        self._forms = [form for form in forms if form[0] != "EVAL" or form[1] in scripts]
        self._placeholders = {**_PLACEHOLDERS, "k": self.keys, "p": (self.pattern, f"{prefix}[xy]")}
        self._numbers = count(1)

    def draw(self, forms: Sequence[Form] = ()) -> Command:
        """A command of one of `forms`; by default of this source's types."""
        command = random_command(self._rng, forms or self._forms, self._placeholders)
        return tuple(f"v{next(self._numbers)}" if word == "v" else word for word in command)
