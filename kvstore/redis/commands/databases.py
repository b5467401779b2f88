"""Commands on a whole database: listing, counting and deleting its keys.

Databases share the store's keyspace (`database_prefix`). Database 0 is everything that belongs to no other.
"""

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final, TypeVar

from kvstore import limits
from kvstore.model import permissions, steps
from kvstore.model.auth import DELETE, READ
from kvstore.model.primitives import DATABASE_PREFIXES, Level, database_prefix, prefix_end, successor
from kvstore.node import queries
from kvstore.node.protection import unprotected
from kvstore.redis.command import Client, Command, integer, options, pattern, upper, value_of
from kvstore.redis.commands.keys import TYPE_NAMES
from kvstore.redis.commands.rows import NO_KEYS
from kvstore.redis.patterns import Glob, match_size
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large
from kvstore.redis.wire.replies import OK, Error, Reply
from kvstore.state import work
from kvstore.state.databases import database_of
from kvstore.state.machine import Machine
from kvstore.util import slices

T = TypeVar("T")

_QUEUED_FLUSH_KEYS_MAX: Final = limits.REDIS_QUEUED_COMMANDS_MAX


def _is_visible(name: bytes, database: bytes) -> bool:
    return bool(database) or not name.startswith(DATABASE_PREFIXES)


def _visible_names(view: View, prefix: bytes = b"") -> Iterator[bytes]:
    """The names of the keys with `prefix` in the selected database. Database 0 skips the others, which lie in it."""
    database = view.context.prefix
    names = view.names(database + prefix)
    while (name := next(names, None)) is not None:
        if _is_visible(name, database):
            yield name
        else:
            names = view.names(prefix, start=prefix_end(database_prefix(database_of(name))))


async def _read(client: Client, prefix: bytes, query: queries.Query[T]) -> T:
    """Run a query on the keys with `prefix`, at the client's level."""
    level, need = client.session.read_level, permissions.on_prefix(READ, prefix)
    if level is Level.ALL:
        raise CommandError("keys are listed at level one or quorum, not all")
    client.permit(need)
    result = await client.services.store.view(query, level=level, timeout_s=limits.REDIS_COMMAND_S_MAX)
    client.permit(need)
    return result


async def _page(
    client: Client, prefix: bytes, after: bytes | None, limit: int, revision: int | None = None
) -> queries.NamePage:
    """The names with `prefix` that follow `after`. Strings are read at `revision`."""
    query = queries.key_names(prefix, prefix_end(prefix), limit=limit, after=after, revision=revision)
    return await _read(client, prefix, query)


async def _matching(client: Client, glob: Glob, names: list[bytes], until: float) -> list[bytes]:
    """Those of the selected database that match, without its prefix. Raises KvError, CommandError."""
    database = client.session.prefix
    keys = [name.removeprefix(database) for name in glob.candidates(names) if _is_visible(name, database)]
    matches = await slices.each(glob.matches, keys, size=match_size, until=until)
    client.permit(permissions.on_prefix(READ, database + glob.prefix))
    return [key for key, match in zip(keys, matches, strict=True) if match]


def _scan_options(arguments: list[bytes]) -> tuple[Glob, int, bytes | None]:
    """(pattern, count, type)"""
    match, count, wanted = b"*", limits.REDIS_SCAN_COUNT_DEFAULT, None
    for name, rest in options(arguments, 2):
        if name == "MATCH":
            match = value_of(rest)
        elif name == "COUNT":
            count = integer(value_of(rest))
        elif name == "TYPE":
            wanted = value_of(rest).lower()
        else:
            raise syntax_error()
    if count <= 0:
        raise syntax_error()
    return pattern(match), min(count, limits.REDIS_SCAN_COUNT_MAX), wanted


def queued_scan(client: Client, view: View, arguments: list[bytes]) -> Reply:
    """SCAN in a transaction or a script. Its cursors are valid outside, too."""
    cursors = client.services.cursors
    (glob, count, wanted), database = _scan_options(arguments), view.context.prefix
    view.context.permit(permissions.on_prefix(READ, database + glob.prefix))
    after = cursors.key_of(arguments[1])
    names = list(islice(view.names(database + glob.prefix, None if after is None else successor(after)), count))
    view.charge(len(names))
    cursor = cursors.after(names[-1] if len(names) == count else None)
    names = [name for name in names if _is_visible(name, database) and glob.matches(name.removeprefix(database))]
    typed = (name for name in names if wanted is None or TYPE_NAMES[view.kind(name)] == wanted)
    return [cursor, view.counted(name.removeprefix(database) for name in typed)]


async def scan(client: Client, arguments: list[bytes]) -> Reply:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]"""
    services, (glob, count, wanted) = client.services, _scan_options(arguments)
    after, until = services.cursors.key_of(arguments[1]), services.loop.time() + limits.REDIS_COMMAND_S_MAX
    page = await _page(client, client.session.prefix + glob.prefix, after, count)
    kind_of = services.store.machine.kind_of
    names = [name for name in page.names if wanted is None or TYPE_NAMES[kind_of(name) or steps.STRING] == wanted]
    return [services.cursors.after(page.last), await _matching(client, glob, names, until)]


async def keys(client: Client, arguments: list[bytes]) -> Reply:
    """KEYS pattern"""
    glob, until = pattern(arguments[1]), client.services.loop.time() + limits.REDIS_COMMAND_S_MAX
    prefix = client.session.prefix + glob.prefix
    pinned = client.session.read_level is not Level.ONE  # pending writes belong to no revision
    matching: list[bytes] = []
    page: queries.NamePage | None = None
    while page is None or page.last is not None:
        after, revision = (None, None) if page is None else (page.last, page.revision)
        page = await _page(client, prefix, after, limits.REDIS_KEYS_PAGE_KEYS_MAX, revision if pinned else None)
        matching += await _matching(client, glob, page.names, until)
        until += limits.REDIS_KEYS_EXTRA_PER_KEY_S * len(page.names)  # only an expensive pattern times out
        if len(matching) > limits.REDIS_KEYS_MAX:
            raise too_large(f"more than {limits.REDIS_KEYS_MAX:,} keys match; use SCAN")
    return matching


def queued_keys(view: View, arguments: list[bytes]) -> Reply:
    """KEYS in a transaction or a script."""
    glob, database = pattern(arguments[1]), view.context.prefix
    view.context.permit(permissions.on_prefix(READ, database + glob.prefix))
    names = list(islice(_visible_names(view, glob.prefix), limits.REDIS_KEYS_MAX + 1))
    view.charge(len(names), work.CHANGE_COST)  # matching a pattern costs about as much
    if len(names) > limits.REDIS_KEYS_MAX:
        raise too_large(f"more than {limits.REDIS_KEYS_MAX:,} keys begin like the pattern; use SCAN")
    keys = (name.removeprefix(database) for name in names)
    return view.counted(filter(glob.matches, keys))


def _count(machine: Machine, prefix: bytes) -> int:
    end = prefix_end(prefix)
    strings = machine.range(prefix, end, limit=0, bytes_max=0)[1]
    streams = sum(machine.get(name) is None for name in machine.streams.names(prefix, end))
    return strings + streams + machine.collections.count(prefix, end)


def count_keys(machine: Machine, database: int) -> int:
    """The number of keys of all types in a database."""
    hidden = 0 if database else sum(_count(machine, prefix) for prefix in DATABASE_PREFIXES)
    return _count(machine, database_prefix(database)) - hidden


async def dbsize(client: Client, arguments: list[bytes]) -> Reply:
    """DBSIZE"""
    prefix, end = client.session.prefix, prefix_end(client.session.prefix)

    def count(state: queries.State) -> int:
        total = count_keys(state.machine, client.session.database)
        if state.overlay is not None:  # at level ONE, pending writes count too
            for key, record in state.overlay.overrides(state.machine, prefix, end).items():
                if _is_visible(key, prefix):
                    total += (record is not None) - (state.machine.get(key) is not None)
        return total

    need = permissions.on_prefix(READ, prefix)
    query = queries.Query("range", need, count, footprint=[(prefix, end)], items=lambda _: 1)
    return await _read(client, prefix, query)


def _queued_dbsize(client: Client, view: View, arguments: list[bytes]) -> Reply:
    machine, prefix = client.services.store.machine, view.context.prefix
    client.permit(permissions.on_prefix(READ, prefix))
    database = database_of(prefix)
    changed = sorted(view.read_range(prefix, start=prefix))
    view.charge(len(changed) + len(machine.streams), work.CHANGE_COST)
    added = sum(
        view.has(name) - (machine.kind_of(name) is not None) for name in changed if database_of(name) == database
    )
    return count_keys(machine, database) + added


def _flushes_everything(arguments: list[bytes]) -> bool:
    """Whether the command is FLUSHALL. Raises CommandError for a wrong option."""
    if [upper(each) for each in arguments[1:]] not in ([], ["ASYNC"], ["SYNC"]):
        raise syntax_error()
    return upper(arguments[0]) == "FLUSHALL"


def _queued_flush(client: Client, view: View, arguments: list[bytes]) -> Reply:
    everything = _flushes_everything(arguments)
    prefix = b"" if everything else view.context.prefix
    client.permit(permissions.on_prefix(DELETE, prefix))
    names = list(islice(view.names(b"") if everything else _visible_names(view), _QUEUED_FLUSH_KEYS_MAX + 1))
    view.charge(len(names), work.CHANGE_COST)
    if len(names) > _QUEUED_FLUSH_KEYS_MAX:
        raise too_large(f"a transaction can flush at most {_QUEUED_FLUSH_KEYS_MAX:,} keys; send it outside MULTI")
    doomed = unprotected(client.services.store.machine, names)
    return _delete_entirely(view, [b"DEL", *doomed]) if doomed else OK


async def flush(client: Client, arguments: list[bytes]) -> Reply:
    """FLUSHDB [ASYNC | SYNC], and FLUSHALL"""
    services, everything = client.services, _flushes_everything(arguments)
    prefix = b"" if everything else client.session.prefix
    need, start, end = permissions.on_prefix(DELETE, prefix), prefix, prefix_end(prefix)
    client.permit(need)
    await services.batcher.wait_until_fresh(Level.QUORUM, [(start, end)])
    while names := list(islice(services.store.machine.names(start, end), limits.REDIS_FLUSHED_KEYS_MAX)):
        start = successor(names[-1])
        visible = [name for name in dict.fromkeys(names) if everything or _is_visible(name, prefix)]
        doomed = unprotected(services.store.machine, visible)
        await slices.take(len(names))
        call = client.call(services.commands["DEL"], [b"DEL", *doomed])._replace(function=_delete_entirely)
        if call.check is not None:  # the refusal of DEL would name a key that the client never knew
            call = call._replace(check=partial(client.permit, need))
        (reply,) = await services.executor.commit([call], client.session.write_level, {})
        if type(reply) is Error:
            return reply
    return OK


def _delete_entirely(view: View, arguments: list[bytes]) -> Reply:
    """Twice, because a string can share its name with a stream."""
    return view.defer([steps.Delete((name,)) for name in arguments[1:] * 2], lambda *_: OK)


_NOT_AT_ALL: Final = "Not at level `all`."
_FLUSHDB: Final = Command(
    "FLUSHDB",
    -1,
    NO_KEYS,
    ("write",),
    "server",
    "1.0.0",
    "Deletes the keys of the selected database.",
    f"Not atomic: {limits.REDIS_FLUSHED_KEYS_MAX} keys at a time. In `MULTI` it is atomic, for up to "
    f"{_QUEUED_FLUSH_KEYS_MAX:,} keys. See Databases.",
    served=flush,
    queued=_queued_flush,
    needs="database",
)

COMMANDS: Final = (
    Command(
        "SCAN",
        -2,
        NO_KEYS,
        ("readonly",),
        "generic",
        "2.8.0",
        "Iterates over the keys, in their order. MATCH, COUNT, TYPE.",
        f"A cursor is valid at the node that returned it, which keeps the last {limits.REDIS_SCAN_CURSORS_MAX:,}. "
        f"COUNT is {limits.REDIS_SCAN_COUNT_MAX:,} at most. {_NOT_AT_ALL}",
        served=scan,
        queued=queued_scan,
        needs="keys",
    ),
    Command(
        "KEYS",
        2,
        NO_KEYS,
        ("readonly",),
        "generic",
        "1.0.0",
        "All keys that match a pattern; the strings at one revision.",
        f"{limits.REDIS_KEYS_MAX:,} keys at most. {_NOT_AT_ALL}",
        pure=queued_keys,
        served=keys,
        needs="keys",
    ),
    Command(
        "DBSIZE",
        1,
        NO_KEYS,
        ("readonly", "fast"),
        "server",
        "1.0.0",
        "The number of keys.",
        _NOT_AT_ALL,
        served=dbsize,
        queued=_queued_dbsize,
        needs="keys",
    ),
    _FLUSHDB,
    _FLUSHDB._replace(name="FLUSHALL", summary="Deletes the keys of all databases."),
)
