"""Eviction from the Redis databases that have a bound and a policy. From feature level 9 on:

EV1. After each entry, such a database evicts its least recently used keys until it is below its bound. A use is a
     write, or a read that a node has reported with the step `Touch`. So all members evict the same keys.
EV2. Keys under a protected prefix or attached to a granted lease are spared. EVICT_VOLATILE also spares keys without a
     time to live, and possible locks: pinned keys (`pins`) whose value or members are small.
EV3. The most recently used key stays if it is smaller than the bound and the database was below the bound without it.
     So a write that was accepted can be read back, however little room the spared keys leave.
EV4. A database at its bound is full if it has no evictable key.
EV5. The work after one entry is bounded. The keys that a database has when its policy or a protected prefix changes are
     classified by a scan over several entries, which an idle leader proposes. Those without a known use go first.
EV6. From level 10 on, a key that the entry has written goes first if it is oversized: a string as large as the bound,
     or another type above half of it. Those grow in steps, and would displace every other key on the way to the bound.

Below level 9, the keys with the nearest deadlines are evicted, unless they are pinned.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from kvstore.model.features import EVICTION_BY_USE, OVERSIZED_KEY_EVICTION
from kvstore.model.primitives import prefix_end, successor
from kvstore.model.settings import EVICT_ANY
from kvstore.state.base.databases import database_of
from kvstore.state.base.digest import RawStamp
from kvstore.state.base.records import METADATA_LEASE, metadata, stored_bytes, value_bytes
from kvstore.state.contents import Contents
from kvstore.state.effects import expiry, pins, value_stamps
from kvstore.state.lifetimes.cache import INDEX_BYTES, Cache
from kvstore.state.lifetimes.expiry_deadlines import DEADLINE_BYTES
from kvstore.state.lifetimes.protected_prefixes import PROTECTION_MARKER_PREFIX, protected_prefixes

# Part of the format: these decide what applying does.
_KEYS_EVICTED_AT_ONCE_MAX: Final = 1_000
_KEYS_SCANNED_AT_ONCE_MAX: Final = 1_000
_LOCK_VALUE_BYTES_MAX: Final = 128
_LOCK_PARTS_EXAMINED_MAX: Final = 64
_UPGRADE_PINS_PERCENT_MAX: Final = 10


class DatabaseUsage(NamedTuple):
    """The memory of a database with a bound, in bytes. `unevictable` is the part that eviction cannot free."""

    size: int
    unevictable: int
    bytes_max: int

    @property
    def is_full(self) -> bool:
        """Whether the database refuses writes."""
        return self.unevictable >= self.bytes_max


def evict(contents: Contents, stamp: RawStamp) -> None:
    """Record the uses of the entry that was just applied, and evict keys. Call it if any database has a bound."""
    if contents.feature_level < EVICTION_BY_USE:
        keys = islice(_victims_by_deadline(contents), _KEYS_EVICTED_AT_ONCE_MAX)
        contents.deadlines.evicted_total += len(expiry.delete_keys(contents, list(keys), stamp))
        return

    # The budget grows by the number of keys that the entry has written, so that eviction keeps up with any load.
    written = list(contents.databases.changed)
    budget = _KEYS_EVICTED_AT_ONCE_MAX + len(written)
    _record_changes(contents)

    for database, bytes_max, _ in contents.database_bounds():
        cache = contents.caches.get(database)
        if cache is None:
            continue

        if cache.scan_from is not None:
            _continue_scan(contents, cache, cache.scan_from, bytes_max)
        if oversized := _oversized_victims(contents, database, bytes_max, written):
            _evict_keys(contents, cache, oversized, stamp)
            _record_changes(contents)
        if victims := list(islice(_victims(contents, database, bytes_max), budget)):
            budget -= len(victims)
            _evict_keys(contents, cache, victims, stamp)
            _record_changes(contents)


def is_pending(contents: Contents) -> bool:
    """Whether the next entry will evict or classify keys, even if it changes nothing itself."""
    if contents.feature_level < EVICTION_BY_USE:
        return any(_victims_by_deadline(contents))
    return any(
        contents.caches[database].scan_from is not None or any(_victims(contents, database, bytes_max))
        for database, bytes_max, policy in contents.database_bounds()
        if policy
    )


def usage(contents: Contents) -> dict[int, DatabaseUsage]:
    """The usage of each database that has a bound."""
    usages = {}
    for database, bytes_max, policy in contents.database_bounds():
        size = contents.database_bytes(database)
        unevictable = size
        if (cache := contents.caches.get(database)) is not None:
            may_evict_more = len(cache.evictable) > 0 or cache.scan_from is not None
            if may_evict_more:
                # Kept below `bytes_max`, so that the database does not count as full (EV4).
                unevictable = min(cache.spared_bytes, size, bytes_max - 1)
        elif policy and any(contents.deadlines.evictable(database)):
            unevictable = 0  # not known below level 9
        usages[database] = DatabaseUsage(size, unevictable, bytes_max)
    return usages


# -- classification


def _record_changes(contents: Contents) -> None:
    """Classify the keys that have changed since the last call, and count each change as a use."""
    changed = contents.databases.changed
    # Changes of protected prefixes come first. Otherwise a member that has just loaded a snapshot would classify the
    # keys by other prefixes than the other members.
    for name in changed:
        if name.startswith(PROTECTION_MARKER_PREFIX):
            for affected_cache in contents.caches.values():
                if affected_cache.overlaps(name.removeprefix(PROTECTION_MARKER_PREFIX)):
                    affected_cache.rescan()

    for name in sorted(changed):
        if (cache := contents.caches.get(database_of(name))) is not None:
            # A possible lock stops waiting for its pin once it has a deadline, or is gone (P3 of `pins`).
            has_pending_pin = cache.pending_pins.get(name) is not None
            if has_pending_pin and (_has_deadline(contents, name) or not contents.has(name)):
                pins.cancel_pending_pin(contents, name)
                pins.pin(contents, (name,))
            _classify(contents, cache, name, is_use=True)
    changed.clear()


def _continue_scan(contents: Contents, cache: Cache, start: bytes, bytes_max: int) -> None:
    """Classify the next keys of `cache`, from `start` on (EV5)."""
    names = list(islice(contents.names(start, prefix_end(cache.prefix)), _KEYS_SCANNED_AT_ONCE_MAX))
    for name in names:
        # Level 8 did not pin the locks of scripts, so any small key may be one. Pinning all would make a cache of small
        # values refuse writes until they expire, hence the bound.
        has_room = 100 * cache.spared_bytes < _UPGRADE_PINS_PERCENT_MAX * bytes_max
        if cache.is_upgrading and has_room and _has_deadline(contents, name) and _is_small(contents, name):
            pins.pin(contents, (name,))
        _classify(contents, cache, name, is_use=False)
    contents.databases.changed.clear()  # pinning has noted changes, which must not count as uses

    if len(names) == _KEYS_SCANNED_AT_ONCE_MAX:
        cache.scan_from = successor(names[-1])
    else:
        cache.scan_from = None
        cache.is_upgrading = False


def _classify(contents: Contents, cache: Cache, name: bytes, *, is_use: bool) -> None:
    """File the key `name` in `cache` as spared or evictable, or remove it if the key is gone."""
    exists = contents.has(name)
    if exists != (name in cache):  # the key enters or leaves the index
        growth = 1 if exists else -1
        contents.databases.add_index_bytes(database_of(name), growth * INDEX_BYTES, is_upgrading=cache.is_upgrading)

    last_use = cache.remove(name)
    if not exists:
        return

    name = contents.interned(name)
    if _is_spared(contents, cache, name):
        cache.spare(name, _size(contents, name))
        return
    if is_use:
        cache.clock += 1
        last_use = cache.clock
    cache.evictable.put(name, last_use)


def _is_spared(contents: Contents, cache: Cache, name: bytes) -> bool:
    """Whether the key `name` must not be evicted (EV2)."""
    if cache.protected is None:
        cache.protected = tuple(filter(cache.overlaps, protected_prefixes(contents)))

    record = contents.records.get(name)
    lease = 0 if record is None else metadata(record)[METADATA_LEASE]
    if name.startswith(cache.protected):
        return True
    if lease and not contents.leases.ends_with_last_key(lease):
        return True  # a granted lease, not the key's own time to live
    if cache.policy == EVICT_ANY:
        return False

    # A string and a stream can share a name. They are evicted together, so each needs a time to live.
    if record is not None and not lease and contents.deadlines.strings.get(name) is None:
        return True
    has_non_string = record is None or contents.streams.get(name) is not None
    if has_non_string and contents.deadlines.others.get(name) is None:
        return True
    return pins.may_be_lock(contents, name) and _is_small(contents, name)


def _has_deadline(contents: Contents, name: bytes) -> bool:
    return contents.deadlines.strings.get(name) is not None or contents.deadlines.others.get(name) is not None


def _is_small(contents: Contents, name: bytes) -> bool:
    """Whether the value or the members of `name` are small enough for a lock. Only the first ones are examined."""
    if (record := contents.records.get(name)) is not None:
        return value_bytes(record) <= _LOCK_VALUE_BYTES_MAX

    parts: Iterable[object] = ()
    if (collection := contents.collections.get(name)) is not None:
        parts = collection.flat()
    elif stream := contents.streams.get(name):
        parts = stream.at(0).fields
    examined = islice(parts, _LOCK_PARTS_EXAMINED_MAX)
    return all(len(part) <= _LOCK_VALUE_BYTES_MAX for part in examined if type(part) is bytes)


def _size(contents: Contents, name: bytes) -> int:
    """The share of `name` in the size of its database."""
    size = INDEX_BYTES
    for deadlines in (contents.deadlines.strings, contents.deadlines.others):
        if deadlines.get(name) is not None:
            size += DEADLINE_BYTES
    if (record := contents.records.get(name)) is not None:
        size += stored_bytes(name, record) + value_stamps.size_bytes(contents, name)
    other = contents.collections.get(name) or contents.streams.get(name)
    return size if other is None else size + other.memory_bytes


# -- victims


def _oversized_victims(contents: Contents, database: int, bytes_max: int, written: list[bytes]) -> list[bytes]:
    """The keys among `written` that `database` has to evict first (EV6)."""
    if contents.feature_level < OVERSIZED_KEY_EVICTION or contents.database_bytes(database) < bytes_max:
        return []

    def is_oversized(name: bytes) -> bool:
        is_string = contents.records.get(name) is not None
        size = _size(contents, name)
        return size >= bytes_max if is_string else 2 * size > bytes_max

    evictable = contents.caches[database].evictable
    return sorted(name for name in written if evictable.get(name) is not None and is_oversized(name))


def _victims(contents: Contents, database: int, bytes_max: int) -> Iterator[bytes]:
    """The keys that `database` has to evict (EV1, EV3)."""
    cache = contents.caches[database]
    excess = contents.database_bytes(database) - bytes_max
    if excess < 0:
        return

    for position, name in enumerate(cache.least_recently_used(), start=1):
        size = _size(contents, name)
        is_most_recent = position == len(cache.evictable)
        if is_most_recent and excess < size < bytes_max:
            return  # the database would be below its bound without this key, so it stays (EV3)
        if cache.scan_from is not None and cache.evictable.get(name) and excess < bytes_max:
            # This key has a known use, and the scan may find older ones. Wait for it, up to twice the bound.
            return
        yield name
        excess -= size
        if excess < 0:
            return


def _evict_keys(contents: Contents, cache: Cache, names: list[bytes], stamp: RawStamp) -> None:
    keys = []  # (name, whether it is a string)
    for name in names:
        if cache.scan_from is not None and _is_spared(contents, cache, name):  # the scan has not reached it yet
            _classify(contents, cache, name, is_use=False)
            continue

        is_string = contents.records.get(name) is not None
        keys.append((name, is_string))
        if is_string and contents.streams.get(name) is not None:
            keys.append((name, False))  # the stream of the same name goes too
    contents.deadlines.evicted_total += len(expiry.delete_keys(contents, keys, stamp))


def _victims_by_deadline(contents: Contents) -> Iterator[tuple[bytes, bool]]:
    """Below level 9: (name, whether it is a string) of the keys that the databases have to evict."""
    for database, bytes_max, policy in contents.database_bounds():
        excess = contents.database_bytes(database) - bytes_max
        if not policy or excess < 0:
            continue

        for _, name, is_string in contents.deadlines.evictable(database):
            yield name, is_string
            if is_string:
                size = stored_bytes(name, contents.records.get(name))
            else:
                _, size = expiry.non_string_size(contents, name)
            excess -= DEADLINE_BYTES + size
            if excess < 0:
                break
