"""MULTI and EXEC: what was queued is computed on one view and written in one transaction, at one revision.

WATCH takes a guard of each key; EXEC checks it when the transaction is applied.
"""

from typing import Final

from kvstore import limits
from kvstore.model import permissions
from kvstore.model.auth import READ
from kvstore.model.primitives import Level
from kvstore.redis.command import Client, Command, name_memory
from kvstore.redis.transactions.executor import Watched, WatchLost
from kvstore.redis.wire.error_replies import CommandError, too_large
from kvstore.redis.wire.replies import NIL_ARRAY, OK, Reply
from kvstore.util import slices


def multi(client: Client, arguments: list[bytes]) -> Reply:
    """MULTI"""
    session = client.session
    if session.queue is not None:
        raise CommandError("MULTI calls can not be nested")
    session.queue = []
    session.settle()
    return OK


def discard(client: Client, arguments: list[bytes]) -> Reply:
    """DISCARD"""
    if client.session.queue is None:
        raise CommandError("DISCARD without MULTI")
    client.session.end_transaction()
    return OK


async def exec_(client: Client, arguments: list[bytes]) -> Reply:
    """EXEC"""
    session, executor = client.session, client.services.executor
    if session.queue is None:
        raise CommandError("EXEC without MULTI")
    queue, aborted, watched = session.queue, session.aborted, session.watched
    session.end_transaction()
    if aborted:
        raise CommandError("Transaction discarded because of previous errors.", "EXECABORT")
    deadline = client.new_deadline()
    calls = await slices.each(lambda queued: client.call(*queued, nested=True, deadline=deadline), queue)
    try:
        if not any(command.writes for command, _ in queue):
            return await executor.commit(calls, session.read_level, watched)
        keys = [
            key for command, given in queue if executor.may_conflict(command, given) for key in command.keys_of(given)
        ]
        return await executor.lock_and_commit(keys, calls, session.write_level, watched)
    except WatchLost:
        return NIL_ARRAY


async def watch(client: Client, arguments: list[bytes]) -> Reply:
    """WATCH key..."""
    session, services = client.session, client.services
    if session.queue is not None:
        raise CommandError("WATCH inside MULTI is not allowed")
    keys = [key for key in dict.fromkeys(arguments[1:]) if key not in session.watched]
    if len(session.watched) + len(keys) > limits.REDIS_WATCHED_KEYS_MAX:
        raise too_large(f"{limits.REDIS_WATCHED_KEYS_MAX:,} keys at most are watched")
    await services.executor.wait_until_fresh(Level.QUORUM, keys)
    client.permit(permissions.all_of(*(permissions.on_key(READ, key) for key in keys)))
    await slices.take(2 * len(keys))
    machine = services.store.machine
    for key in keys:
        session.watched[key] = Watched(machine.revision, machine.guard_of(key))
    session.watched_memory += sum(map(name_memory, keys))
    return OK


def unwatch(client: Client, arguments: list[bytes]) -> Reply:
    """UNWATCH"""
    client.session.unwatch()
    return OK


_NONE: Final = (0, 0, 0)
_FLAGS: Final = ("noscript", "loading", "stale", "fast")

COMMANDS: Final = (
    Command("MULTI", 1, _NONE, _FLAGS, "transactions", "1.2.0", "Begins a transaction.", local=multi, needs="known"),
    Command(
        "EXEC",
        1,
        _NONE,
        ("noscript",),
        "transactions",
        "1.2.0",
        "Executes the queued commands atomically.",
        "See Transactions.",
        served=exec_,
        needs="each",
    ),
    Command(
        "DISCARD", 1, _NONE, _FLAGS, "transactions", "2.0.0", "Discards the transaction.", local=discard, needs="known"
    ),
    Command(
        "WATCH",
        -2,
        (1, -1, 1),
        _FLAGS,
        "transactions",
        "2.2.0",
        "EXEC replies nil if one of the keys has changed.",
        f"{limits.REDIS_WATCHED_KEYS_MAX:,} keys at most.",
        served=watch,
        needs="read",
    ),
    Command(
        "UNWATCH",
        1,
        _NONE,
        _FLAGS,
        "transactions",
        "2.2.0",
        "Forgets the watched keys.",
        pure=lambda *_: OK,
        local=unwatch,
        needs="known",
    ),
)
