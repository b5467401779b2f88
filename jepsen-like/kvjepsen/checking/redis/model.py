"""A sequential model of one Redis database, as a RESP2 client sees it. Pure.

It has a few commands of each type, and assumes that their arguments are well-formed and their scores integers. It knows
whether a key has a time to live, but no clock, so no key expires. An error is only its first word.

tests/integration/redis/test_redis_oracle.py compares it with redis-server.
"""

import re
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, NamedTuple

Command = tuple[str, ...]
Reply = Any
"""A str, int, None or Error, or a list of replies."""


class Error(NamedTuple):
    """An error reply. `code` is its first word."""

    code: str


class CommandFailed(Exception):
    """Ends a command, and the script that called it. The argument is the code of the error."""


class Entry(NamedTuple):
    """What a key holds. `value` is immutable, and has the form of its type's entry in `_EMPTY`."""

    type: str
    value: Any
    has_ttl: bool = False


_EMPTY: Final[dict[str, Any]] = {
    "string": None,
    "list": (),
    "set": frozenset(),
    "hash": frozenset(),  # pairs of field and value
    "zset": frozenset(),  # pairs of member and score
    "stream": ((0, 0), ()),  # the last id, and the events as (id, fields)
}
_INTEGER: Final = re.compile(r"0|-?[1-9]\d{0,17}")  # at most 18 digits, which always fit in 64 bits


class Database:
    """One database. `written` collects the keys that commands have written, even if that changed nothing."""

    def __init__(self, entries: Iterable[tuple[str, Entry]] = ()) -> None:
        self.entries = dict(entries)
        self.written: set[str] = set()

    def call(self, name: str, *arguments: str) -> Reply:
        """Execute a command. Raises CommandFailed."""
        return _COMMANDS[name](self, *arguments)

    def read(self, key: str, kind: str) -> Any:
        """The value of a key of the type `kind`; the empty value if it is absent. Raises CommandFailed."""
        entry = self.entries.get(key)
        if entry is not None and entry.type != kind:
            raise CommandFailed("WRONGTYPE")
        return _EMPTY[kind] if entry is None else entry.value

    def update(self, key: str, kind: str, value: Any) -> None:
        """Change the value of a key, and keep its time to live. An empty collection does not exist."""
        self.replace(key, None if value == _EMPTY[kind] else Entry(kind, value, self.has_ttl(key)))

    def replace(self, key: str, entry: Entry | None) -> None:
        """Set a key, whatever it holds; None deletes it."""
        self.written.add(key)
        if entry is None:
            self.entries.pop(key, None)
        else:
            self.entries[key] = entry

    def has_ttl(self, key: str) -> bool:
        """Whether the key exists and has a time to live."""
        return key in self.entries and self.entries[key].has_ttl


def normalize(command: Command, reply: Reply) -> Reply:
    """A server's reply as the model gives it: sorted if Redis defines no order, and with 1 for any time to live."""
    if command[0] == "TTL" and isinstance(reply, int):
        return min(reply, 1)
    if command[0] == "HGETALL" and isinstance(reply, list):
        return _flat(sorted(_pairs(reply)))
    if command[0] in ("KEYS", "SMEMBERS", "SPOP", "SINTER", "SUNION", "SDIFF") and isinstance(reply, list):
        return sorted(reply)
    return reply


def _integer(text: str) -> int:
    if not _INTEGER.fullmatch(text):
        raise CommandFailed("ERR")
    return int(text)


def _pairs(words: Iterable[str]) -> list[tuple[str, str]]:
    """Group words in twos: a, b, c, d becomes (a, b), (c, d)."""
    rest = iter(words)
    return list(zip(rest, rest, strict=False))


def _flat(pairs: Iterable[tuple[str, object]]) -> list[str]:
    return [str(word) for pair in pairs for word in pair]


def _between(items: Iterable[Any], start: str, stop: str) -> list[Any]:
    """The items from the index `start` to `stop`, both included. Negative indexes count from the end."""
    end = None if int(stop) == -1 else int(stop) + 1
    return list(items)[int(start) : end]


# Keys of any type.


def _del(db: Database, *keys: str) -> Reply:
    count = len(db.entries.keys() & keys)
    for key in keys:
        db.replace(key, None)
    return count


def _rename(db: Database, key: str, target: str) -> Reply:
    entry = db.entries.get(key)
    if entry is None:
        raise CommandFailed("ERR")
    db.replace(key, None)
    db.replace(target, entry)
    return "OK"


def _renamenx(db: Database, key: str, target: str) -> Reply:
    if key in db.entries and target in db.entries:
        return 0
    _rename(db, key, target)
    return 1


def _expire(db: Database, key: str, amount: str, condition: str = "") -> Reply:
    if key not in db.entries:
        return 0
    if condition == "NX" and db.has_ttl(key):
        return 0
    if condition == "XX" and not db.has_ttl(key):
        return 0

    if int(amount) > 0:
        db.replace(key, db.entries[key]._replace(has_ttl=True))
    else:
        db.replace(key, None)
    return 1


def _ttl(db: Database, key: str) -> Reply:
    """As in Redis, -2 means no key and -1 no time to live. The model has no clock, so any time to live is 1."""
    if key not in db.entries:
        return -2
    return 1 if db.has_ttl(key) else -1


def _persist(db: Database, key: str) -> Reply:
    if not db.has_ttl(key):
        return 0
    db.replace(key, db.entries[key]._replace(has_ttl=False))
    return 1


# Strings.


def _set(db: Database, key: str, value: str, *options: str) -> Reply:
    old = db.read(key, "string") if "GET" in options else None
    if "NX" in options and key in db.entries:
        return old
    if "XX" in options and key not in db.entries:
        return old

    keeps_ttl = "KEEPTTL" in options and db.has_ttl(key)
    has_ttl = "EX" in options or keeps_ttl
    db.replace(key, Entry("string", value, has_ttl))
    return old if "GET" in options else "OK"


def _mset(db: Database, *words: str) -> Reply:
    for key, value in _pairs(words):
        _set(db, key, value)
    return "OK"


def _msetnx(db: Database, *words: str) -> Reply:
    keys = words[::2]
    if any(key in db.entries for key in keys):
        return 0
    _mset(db, *words)
    return 1


def _mget(db: Database, *keys: str) -> Reply:
    return [entry.value if entry and entry.type == "string" else None for entry in map(db.entries.get, keys)]


def _getdel(db: Database, key: str) -> Reply:
    value = db.read(key, "string")
    db.replace(key, None)
    return value


def _getex(db: Database, key: str, option: str, seconds: str = "") -> Reply:
    value = db.read(key, "string")
    if option == "PERSIST":
        _persist(db, key)
    else:
        _expire(db, key, seconds)
    return value


def _append(db: Database, key: str, suffix: str) -> Reply:
    value = (db.read(key, "string") or "") + suffix
    db.update(key, "string", value)
    return len(value)


def _incrby(db: Database, key: str, amount: str = "1") -> Reply:
    value = db.read(key, "string")
    total = int(amount) + (0 if value is None else _integer(value))
    db.update(key, "string", str(total))
    return total


# Lists.


def _push(end: str, db: Database, key: str, *added: str) -> Reply:
    items = db.read(key, "list")
    if end == "LEFT":
        db.update(key, "list", added[::-1] + items)  # each is pushed in turn, so the last one comes first
    else:
        db.update(key, "list", items + added)
    return len(items) + len(added)


def _pop(end: str, db: Database, key: str) -> Reply:
    items = db.read(key, "list")
    db.update(key, "list", items[1:] if end == "LEFT" else items[:-1])
    if not items:
        return None
    return items[0] if end == "LEFT" else items[-1]


def _lmove(db: Database, source: str, target: str, from_end: str, to_end: str) -> Reply:
    items = db.read(source, "list")
    if not items:
        return None
    item = items[0 if from_end == "LEFT" else -1]
    stays_in_place = source == target and from_end == to_end
    if not stays_in_place:
        # The push comes first, so that a list that is rotated never becomes empty and keeps its time to live.
        _push(to_end, db, target, item)
        _pop(from_end, db, source)
    db.written.add(source)
    return item


def _lrem(db: Database, key: str, count: str, item: str) -> Reply:
    assert count == "0"
    items = db.read(key, "list")
    db.update(key, "list", tuple(element for element in items if element != item))
    return items.count(item)


def _lset(db: Database, key: str, index: str, item: str) -> Reply:
    items = list(db.read(key, "list"))
    if not -len(items) <= int(index) < len(items):
        raise CommandFailed("ERR")
    items[int(index)] = item
    db.update(key, "list", tuple(items))
    return "OK"


def _ltrim(db: Database, key: str, start: str, stop: str) -> Reply:
    db.update(key, "list", tuple(_between(db.read(key, "list"), start, stop)))
    return "OK"


# Hashes and sorted sets, which both map names to values.


def _merge(kind: str, db: Database, key: str, pairs: Iterable[tuple[str, object]]) -> int:
    """Add or replace pairs, and return the number of new names."""
    before = dict(db.read(key, kind))
    after = before | dict(pairs)
    db.update(key, kind, frozenset(after.items()))
    return len(after) - len(before)


def _remove(kind: str, db: Database, key: str, *names: str) -> Reply:
    pairs = db.read(key, kind)
    remaining = frozenset((name, value) for name, value in pairs if name not in names)
    db.update(key, kind, remaining)
    return len(pairs) - len(remaining)


def _hmget(db: Database, key: str, *fields: str) -> Reply:
    values = dict(db.read(key, "hash"))
    return [values.get(field) for field in fields]


def _hsetnx(db: Database, key: str, field: str, value: str) -> Reply:
    if field in dict(db.read(key, "hash")):
        return 0
    return _merge("hash", db, key, [(field, value)])


def _hincrby(db: Database, key: str, field: str, amount: str) -> Reply:
    total = _integer(dict(db.read(key, "hash")).get(field, "0")) + int(amount)
    _merge("hash", db, key, [(field, str(total))])
    return total


def _zadd(db: Database, key: str, *words: str) -> Reply:
    return _merge("zset", db, key, [(member, int(score)) for score, member in _pairs(words)])


def _zincrby(db: Database, key: str, amount: str, member: str) -> Reply:
    score = dict(db.read(key, "zset")).get(member, 0) + int(amount)
    _merge("zset", db, key, [(member, score)])
    return str(score)


def _ranked(db: Database, key: str) -> list[tuple[str, int]]:
    """The pairs of member and score, ordered by score and then by member."""
    return sorted(db.read(key, "zset"), key=lambda pair: pair[::-1])


def _zrange(db: Database, key: str, start: str, stop: str, option: str = "") -> Reply:
    pairs = _between(_ranked(db, key), start, stop)
    return _flat(pairs) if option == "WITHSCORES" else [member for member, _ in pairs]


def _zpopmin(db: Database, key: str) -> Reply:
    lowest = _ranked(db, key)[:1]  # one pair, or none if the set is empty
    members = [member for member, _score in lowest]
    _remove("zset", db, key, *members)
    return _flat(lowest)


def _zremrangebyscore(db: Database, key: str, low: str, high: str) -> Reply:
    members = [member for member, score in _ranked(db, key) if float(low) <= score <= float(high)]
    return _remove("zset", db, key, *members)


# Sets.


def _sadd(db: Database, key: str, *added: str) -> Reply:
    members = db.read(key, "set")
    db.update(key, "set", members.union(added))
    return len(set(added) - members)


def _srem(db: Database, key: str, *removed: str) -> Reply:
    members = db.read(key, "set")
    db.update(key, "set", members.difference(removed))
    return len(members.intersection(removed))


def _spop(db: Database, key: str, count: str) -> Reply:
    members = db.read(key, "set")
    assert int(count) >= len(members), "the model cannot choose at random"
    db.replace(key, None)
    return sorted(members)


def _smove(db: Database, source: str, target: str, member: str) -> Reply:
    if source not in db.entries:
        return 0
    members = db.read(source, "set")
    db.read(target, "set")  # fails if the target has another type
    if member in members and source != target:
        _srem(db, source, member)
        _sadd(db, target, member)
    return int(member in members)


def _combine(operation: Callable[..., frozenset[str]], db: Database, *keys: str) -> Reply:
    return sorted(operation(*(db.read(key, "set") for key in keys)))


def _sunionstore(db: Database, target: str, *keys: str) -> Reply:
    members = db.call("SUNION", *keys)
    db.replace(target, Entry("set", frozenset(members)) if members else None)
    return len(members)


# Streams.


def _events(db: Database, key: str) -> Any:
    _last_id, events = db.read(key, "stream")
    return events


def _xadd(db: Database, key: str, id_pattern: str, *fields: str) -> Reply:
    """The id has the form `MILLISECONDS-*`, which needs no clock."""
    (last_ms, last_sequence), events = db.read(key, "stream")
    milliseconds = int(id_pattern.removesuffix("-*"))
    if milliseconds < last_ms:
        raise CommandFailed("ERR")

    sequence = last_sequence + 1 if milliseconds == last_ms else 0
    event_id = f"{milliseconds}-{sequence}"
    last_id = (milliseconds, sequence)
    new_event = (event_id, fields)
    db.update(key, "stream", (last_id, (*events, new_event)))
    return event_id


def _xrange(db: Database, key: str, start: str, end: str) -> Reply:
    assert (start, end) == ("-", "+")
    return [[event_id, list(fields)] for event_id, fields in _events(db, key)]


def _xdel(db: Database, key: str, *ids: str) -> Reply:
    last_id, events = db.read(key, "stream")
    remaining = tuple((event_id, fields) for event_id, fields in events if event_id not in ids)
    db.update(key, "stream", (last_id, remaining))
    return len(events) - len(remaining)


def _xtrim(db: Database, key: str, strategy: str, length: str) -> Reply:
    assert strategy == "MAXLEN"
    newest_first = [event_id for event_id, _ in reversed(_events(db, key))]
    return _xdel(db, key, *newest_first[int(length) :])


_READS: Final[dict[str, Callable[..., Reply]]] = {
    "EXISTS": lambda db, *keys: sum(key in db.entries for key in keys),
    "TYPE": lambda db, key: db.entries[key].type if key in db.entries else "none",
    "TTL": _ttl,
    "KEYS": lambda db, pattern: sorted(key for key in db.entries if fnmatchcase(key, pattern)),
    "GET": lambda db, key: db.read(key, "string"),
    "MGET": _mget,
    "STRLEN": lambda db, key: len(db.read(key, "string") or ""),
    "LLEN": lambda db, key: len(db.read(key, "list")),
    "LRANGE": lambda db, key, start, stop: _between(db.read(key, "list"), start, stop),
    "HGET": lambda db, key, field: _hmget(db, key, field)[0],
    "HMGET": _hmget,
    "HGETALL": lambda db, key: _flat(sorted(db.read(key, "hash"))),
    "HLEN": lambda db, key: len(db.read(key, "hash")),
    "ZRANGE": _zrange,
    "ZCARD": lambda db, key: len(db.read(key, "zset")),
    "SMEMBERS": lambda db, key: sorted(db.read(key, "set")),
    "SCARD": lambda db, key: len(db.read(key, "set")),
    "SISMEMBER": lambda db, key, member: int(member in db.read(key, "set")),
    "SINTER": partial(_combine, frozenset.intersection),
    "SUNION": partial(_combine, frozenset.union),
    "SDIFF": partial(_combine, frozenset.difference),
    "XLEN": lambda db, key: len(_events(db, key)),
    "XRANGE": _xrange,
}
_WRITES: Final[dict[str, Callable[..., Reply]]] = {
    "DEL": _del,
    "RENAME": _rename,
    "RENAMENX": _renamenx,
    "EXPIRE": _expire,
    "PERSIST": _persist,
    "SET": _set,
    "SETNX": _msetnx,
    "GETSET": lambda db, key, value: _set(db, key, value, "GET"),
    "GETDEL": _getdel,
    "GETEX": _getex,
    "MSET": _mset,
    "MSETNX": _msetnx,
    "APPEND": _append,
    "INCR": _incrby,
    "INCRBY": _incrby,
    "LPUSH": partial(_push, "LEFT"),
    "RPUSH": partial(_push, "RIGHT"),
    "LPOP": partial(_pop, "LEFT"),
    "RPOP": partial(_pop, "RIGHT"),
    "LMOVE": _lmove,
    "LREM": _lrem,
    "LSET": _lset,
    "LTRIM": _ltrim,
    "HSET": lambda db, key, *words: _merge("hash", db, key, _pairs(words)),
    "HSETNX": _hsetnx,
    "HINCRBY": _hincrby,
    "HDEL": partial(_remove, "hash"),
    "ZADD": _zadd,
    "ZINCRBY": _zincrby,
    "ZREM": partial(_remove, "zset"),
    "ZREMRANGEBYSCORE": _zremrangebyscore,
    "ZPOPMIN": _zpopmin,
    "SADD": _sadd,
    "SREM": _srem,
    "SPOP": _spop,
    "SMOVE": _smove,
    "SUNIONSTORE": _sunionstore,
    "XADD": _xadd,
    "XDEL": _xdel,
    "XTRIM": _xtrim,
}
_COMMANDS: Final = _READS | _WRITES
COMMAND_NAMES: Final = frozenset(_COMMANDS)
READ_ONLY: Final = frozenset(_READS)
