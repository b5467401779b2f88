"""Pins, which mark the keys of the Redis databases 1 to 15 that may be locks. From feature level 9 on:

P1. A key of any type is pinned if it was created because it was absent: by a batch with a guard on it, or by a step
    that only adds what is absent. A batch with a guard on a pinned key leaves it pinned, even if it recreates the key.
P2. A key of unknown origin is pinned too: an imported one, and one whose time to live was a lease.
P3. The pin is a bit of the key's deadline. It survives a new time to live and a rename, but no unconditional put. A
    database that evicts also remembers the newest such keys without a deadline, for SETNX followed by EXPIRE.

Below level 9, only a string is pinned, by a put with a time to live and a guard.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.model.features import EVICTION_BY_USE
from kvstore.model.steps import Guard
from kvstore.state.base.databases import database_of
from kvstore.state.base.records import METADATA_LEASE, metadata
from kvstore.state.contents import Contents
from kvstore.state.lifetimes.cache import INDEX_BYTES
from kvstore.state.lifetimes.expiry_deadlines import is_pinned, with_pin

_UNPINNED_LOCKS_MAX: Final = 10_000  # part of the format


def has_pin(contents: Contents, name: bytes) -> bool:
    """Whether the key `name` has a deadline with a pin."""
    return is_pinned(contents.deadlines.strings.get(name)) or is_pinned(contents.deadlines.others.get(name))


def awaits_deadline(contents: Contents, name: bytes) -> bool:
    """Whether the key `name` will be pinned when it gets a deadline (P3)."""
    cache = contents.caches.get(database_of(name))
    return cache is not None and cache.unpinned_locks.get(name) is not None


def cancel_pending(contents: Contents, name: bytes) -> None:
    """The key `name` will no longer be pinned when it gets a deadline (P3)."""
    if contents.caches and awaits_deadline(contents, name):
        contents.caches[database_of(name)].unpinned_locks.pop(name)
        contents.databases.add_index_bytes(database_of(name), -INDEX_BYTES)


def may_be_lock(contents: Contents, name: bytes) -> bool:
    """Whether the key `name` has a pin, or else a lease, which does not record whether its put had a condition."""
    record = contents.records.get(name)
    return has_pin(contents, name) or (record is not None and metadata(record)[METADATA_LEASE] != 0)


def pinned_by_guards(contents: Contents, guards: Iterable[Guard]) -> set[bytes]:
    """The names that a batch with `guards` will pin (P1, P2). Call it before the batch is applied."""
    names = (guard.name for guard in guards if database_of(guard.name))
    return {
        name
        for name in names
        if not contents.has(name) or may_be_lock(contents, name) or awaits_deadline(contents, name)
    }


def pin(contents: Contents, names: Iterable[bytes]) -> None:
    """Pin those of `names` that exist."""
    if contents.feature_level < EVICTION_BY_USE:
        return

    for name in names:
        database = database_of(name)
        if not database or has_pin(contents, name) or not contents.has(name):
            continue

        index = contents.deadlines.others if contents.records.get(name) is None else contents.deadlines.strings
        if (deadline := index.get(name)) is not None:
            index.put(contents.interned(name), with_pin(deadline))
            contents.databases.note_change(name)
        elif (cache := contents.caches.get(database)) is not None:
            locks = cache.unpinned_locks
            old_index_bytes = cache.index_bytes
            # Ordered by age: the revision counts the changes of strings, and the version those of collections.
            locks.put(contents.interned(name), contents.revision + contents.collections.version)
            if len(locks) > _UNPINNED_LOCKS_MAX:
                _, oldest = locks.first()
                locks.pop(oldest)
            contents.databases.add_index_bytes(database, cache.index_bytes - old_index_bytes)
