"""The scripts that the model knows: each in Lua for the server, and as a function on the model. Pure."""

from collections.abc import Callable
from typing import Final, NamedTuple

from kvjepsen.checking.redis.model import Command, CommandFailed, Database, Error, Reply


class Script(NamedTuple):
    """`run` takes the database, then KEYS and ARGV. An error ends a script, but its earlier writes stay."""

    lua: str
    run: Callable[..., Reply]


def _unlock(db: Database, key: str, token: str) -> Reply:
    return db.call("DEL", key) if db.call("GET", key) == token else 0


def _extend(db: Database, key: str, token: str, seconds: str) -> Reply:
    return db.call("EXPIRE", key, seconds) if db.call("GET", key) == token else 0


def _rate_limit(db: Database, key: str, seconds: str) -> Reply:
    count = db.call("INCR", key)
    if db.call("TTL", key) < 0:
        db.call("EXPIRE", key, seconds)
    return count


def _swap(db: Database, first: str, second: str, default: str) -> Reply:
    values = [db.call("GET", key) or default for key in (first, second)]
    db.call("MSET", first, values[1], second, values[0])
    return values


def _requeue(db: Database, source: str, target: str) -> Reply:
    for _ in range(min(db.call("LLEN", source), 3)):
        db.call("RPUSH", target, db.call("LPOP", source))
    return db.call("LRANGE", target, "-3", "-1")


def _fill(db: Database, key: str, item: str) -> Reply:
    lengths = [db.call("RPUSH", key, f"{item}.{number}") for number in (1, 2, 3)]
    return lengths[-1]


def _count_members(db: Database, key: str) -> Reply:
    return sum(db.call("SISMEMBER", key, f"e{number}") for number in range(1, 13))


def _log_length(db: Database, stream: str, key: str, event_id: str) -> Reply:
    db.call("XADD", stream, event_id, "length", str(db.call("HLEN", key)))
    return db.call("XLEN", stream)


def _invalidate(db: Database, pattern: str) -> Reply:
    names = db.call("KEYS", pattern)
    db.call("DEL", *names)
    return names


# kvstore recognizes these two, and runs them without an interpreter.
IDIOMS: Final = {
    "unlock": Script(
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end", _unlock
    ),
    "extend": Script(
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('expire', KEYS[1], ARGV[2]) end return 0",
        _extend,
    ),
}
# These delete the keys that match ARGV[1], and return their names in ascending order.
INVALIDATIONS: Final = {
    "invalidate": Script(
        "local names = redis.call('keys', ARGV[1]) "
        "for _, name in ipairs(names) do redis.call('del', name) end table.sort(names) return names",
        _invalidate,
    ),
    "invalidate_by_scan": Script(
        "local cursor, names = '0', {} repeat local page = redis.call('scan', cursor, 'match', ARGV[1], 'count', 2) "
        "for _, name in ipairs(page[2]) do names[#names + 1] = name redis.call('del', name) end "
        "cursor = page[1] until cursor == '0' table.sort(names) return names",
        _invalidate,
    ),
}
SCRIPTS: Final = {
    **IDIOMS,
    **INVALIDATIONS,
    "rate_limit": Script(
        "local count = redis.call('incr', KEYS[1]) "
        "if redis.call('ttl', KEYS[1]) < 0 then redis.call('expire', KEYS[1], ARGV[1]) end return count",
        _rate_limit,
    ),
    "swap": Script(
        "local values = {redis.call('get', KEYS[1]) or ARGV[1], redis.call('get', KEYS[2]) or ARGV[1]} "
        "redis.call('mset', KEYS[1], values[2], KEYS[2], values[1]) return values",
        _swap,
    ),
    "requeue": Script(
        "for _ = 1, math.min(redis.call('llen', KEYS[1]), 3) do "
        "redis.call('rpush', KEYS[2], redis.call('lpop', KEYS[1])) end return redis.call('lrange', KEYS[2], -3, -1)",
        _requeue,
    ),
    "fill": Script(
        "local length for number = 1, 3 do length = redis.call('rpush', KEYS[1], ARGV[1] .. '.' .. number) end "
        "return length",
        _fill,
    ),
    "count_members": Script(
        "local count = 0 for number = 1, 12 do count = count + redis.call('sismember', KEYS[1], 'e' .. number) end "
        "return count",
        _count_members,
    ),
    "log_length": Script(
        "redis.call('xadd', KEYS[1], ARGV[1], 'length', redis.call('hlen', KEYS[2])) "
        "return redis.call('xlen', KEYS[1])",
        _log_length,
    ),
}


def execute(db: Database, command: Command) -> Reply:
    """The reply to a command of the model, or to `EVAL name numkeys key... argument...` with a name in SCRIPTS."""
    try:
        if command[0] == "EVAL":
            _, name, _key_count, *arguments = command
            return SCRIPTS[name].run(db, *arguments)
        return db.call(*command)
    except CommandFailed as failure:
        return Error(*failure.args)


def with_lua(command: Command) -> Command:
    """`command` as it is sent to a server: with the text of its script in place of the name."""
    return ("EVAL", SCRIPTS[command[1]].lua, *command[2:]) if command[0] == "EVAL" else command
