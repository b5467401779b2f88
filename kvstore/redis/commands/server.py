"""Commands that describe the server."""

from collections.abc import Mapping
from typing import Final

from kvstore import limits
from kvstore.redis.command import Client, Command, pattern, upper
from kvstore.redis.commands.connection import REDIS_VERSION
from kvstore.redis.commands.info import SECTIONS, eviction_policy, info
from kvstore.redis.patterns import Glob
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large, wrong_number
from kvstore.redis.wire.replies import Reply, Simple, Text
from kvstore.util.clock import Clock


def _now(clock: Clock) -> Reply:
    """TIME"""
    now_us = clock.wall_us()
    return [str(now_us // 1_000_000), str(now_us % 1_000_000)]


# -- COMMAND


def command(client: Client, arguments: list[bytes]) -> Reply:
    """COMMAND [subcommand]"""
    table = client.services.commands
    if len(arguments) == 1:
        return [_row(each) for each in table.values()]
    name = upper(arguments[1])
    requested = [upper(each) for each in arguments[2:]]
    if name == "COUNT":
        if requested:
            raise wrong_number("command|count")
        return len(table)
    if name == "LIST":
        return [each.name.lower() for each in table.values() if _listed(each, arguments[2:])]
    if name == "GETKEYS":
        return _keys_of(table, arguments[2:])
    if name == "INFO":
        return [_row(table[each]) if each in table else None for each in requested or table]
    if name == "DOCS":
        return {each.lower(): _docs(table[each]) for each in requested or table if each in table}
    raise CommandError(f"COMMAND {name} is not supported")


def _listed(each: Command, requested: list[bytes]) -> bool:
    """Whether COMMAND LIST has it: FILTERBY MODULE name | ACLCAT category | PATTERN pattern."""
    if not requested:
        return True
    if len(requested) != 3 or upper(requested[0]) != "FILTERBY":
        raise syntax_error()
    by, value = upper(requested[1]), requested[2].lower()
    if by == "PATTERN":
        return pattern(value).matches(each.name.lower().encode())
    if by == "ACLCAT":
        return value.decode("ascii", "replace") in _categories(each)
    if by != "MODULE":
        raise syntax_error()
    return False


def _categories(each: Command) -> set[str]:
    kinds = {"readonly": "read", "write": "write", "admin": "admin", "blocking": "blocking"}
    speed = "fast" if "fast" in each.flags else "slow"
    group = {"generic": "keyspace", "transactions": "transaction"}.get(each.group, each.group)
    return {speed, group} | {kinds[flag] for flag in each.flags if flag in kinds}


def _keys_of(table: Mapping[str, Command], arguments: list[bytes]) -> Reply:
    if len(arguments) < 2:
        raise wrong_number("command|getkeys")
    each = table.get(upper(arguments[0]))
    if each is None:
        raise CommandError("Invalid command specified")
    if not each.keys[0] and each.keys_in is None:
        raise CommandError("The command has no key arguments")
    if not each.fits(len(arguments)):
        raise CommandError("Invalid number of arguments specified for command")
    return each.keys_of(arguments)


def _row(each: Command) -> Reply:
    first, last, step = each.keys
    return [
        each.name.lower(),
        each.arity,
        [Simple(flag.encode()) for flag in each.flags],
        first,
        last,
        step,
        [],
        [],
        [],
        [],
    ]


def _docs(each: Command) -> Reply:
    return {"summary": each.summary.replace("`", ""), "since": each.since, "group": each.group}


# -- CONFIG


def config(client: Client, arguments: list[bytes]) -> Reply:
    """CONFIG GET pattern..."""
    name = upper(arguments[1])
    if name != "GET":
        raise CommandError(
            f"CONFIG {name} is not supported: settings are given to kv serve (docs/reference/configuration.md)"
        )
    if len(arguments) < 3:
        raise wrong_number("config|get")
    if sum(map(len, arguments[2:])) > limits.REDIS_PATTERN_BYTES_MAX:
        raise too_large(f"patterns of settings have {limits.REDIS_PATTERN_BYTES_MAX:,} bytes at most together")
    globs = [Glob(each.lower()) for each in arguments[2:]]
    values = _CONFIG | {
        "maxmemory": str(client.services.store.data_bytes_max),
        "maxmemory-policy": eviction_policy(client),
        "port": str(client.services.port),
    }
    return {key: values[key] for key in sorted(values) if any(each.matches(key.encode()) for each in globs)}


_CONFIG: Final = {
    "appendfsync": "always",
    "appendonly": "yes",
    "databases": str(limits.REDIS_DATABASES),
    "maxclients": str(limits.REDIS_CONNECTIONS_MAX),
    "notify-keyspace-events": "KEg$x",
    "proto-max-bulk-len": str(limits.VALUE_BYTES_MAX),
    "save": "",
    "timeout": "0",
}


_NONE: Final = (0, 0, 0)
_STALE: Final = ("loading", "stale")

COMMANDS: Final = (
    Command(
        "TIME",
        1,
        _NONE,
        ("loading", "stale", "fast"),
        "server",
        "2.6.0",
        "This node's clock.",
        pure=lambda view, _arguments: _now(view.host_clock),
        local=lambda client, _arguments: _now(client.services.store.host_clock),
        needs="known",
    ),
    Command(
        "COMMAND",
        -1,
        _NONE,
        _STALE,
        "server",
        "2.8.13",
        "This table. COUNT, LIST, INFO, DOCS, GETKEYS.",
        "No other ones.",
        local=command,
        needs="known",
    ),
    Command(
        "CONFIG",
        -2,
        _NONE,
        ("admin", *_STALE),
        "server",
        "2.0.0",
        "GET: a few values, as they are here.",
        "SET is refused: see configuration.md.",
        local=config,
        needs="known",
    ),
    Command(
        "INFO",
        -1,
        _NONE,
        _STALE,
        "server",
        "1.0.0",
        f"{', '.join(SECTIONS).capitalize()}.",
        f"`redis_version` ({REDIS_VERSION}) is the version whose commands are followed; in `MULTI` there is only that. "
        "`used_memory` and `maxmemory` are the stored data and `data_bytes_max`. With `workers`, counters are those of "
        "one process.",
        pure=lambda _view, _arguments: Text(f"# Server\r\nredis_version:{REDIS_VERSION}\r\n"),
        served=info,
        needs="known",
    ),
)
