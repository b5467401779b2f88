"""The operations on deadlines (rules D of `deadlines`): expiry of keys, and checkpoints of leases."""

from collections.abc import Sequence
from itertools import islice, takewhile
from typing import Final

from kvstore import limits
from kvstore.model.primitives import DATABASE_PREFIXES
from kvstore.state import changes, steps
from kvstore.state.contents import Contents
from kvstore.state.keyspace import DIGEST_MASK, RawStamp, metadata, record_of, record_packer, record_stamp

# Part of the format. Freeing a collection takes time in proportion to its length.
_ELEMENTS_EXPIRED_AT_ONCE_MAX: Final = 100_000


def expire_keys(contents: Contents, count_max: int, stamp: RawStamp) -> int:
    """Delete up to `count_max` due keys, the strings at one revision. Returns their number."""
    deadlines = contents.deadlines
    due = list(islice(takewhile(lambda entry: entry[0] < deadlines.clock_ms, deadlines.ascending()), count_max))
    strings: list[bytes] = []
    others = elements = 0
    for _, name, is_string in due:
        if is_string:
            strings.append(name)
        elif elements < _ELEMENTS_EXPIRED_AT_ONCE_MAX:
            elements += len(contents.collections.get(name) or contents.streams.get(name) or ())
            steps.delete_other(contents, name, stamp[0])
            others += 1
    revision = contents.revision + 1
    for key in sorted(strings):
        changes.bury(contents, revision, key, contents.records.get(key), stamp)
    return len(strings) + others


def checkpoint(contents: Contents, leases: Sequence[tuple[int, int]], *, convert: bool) -> None:
    """Record the remaining time of each (lease, milliseconds). With `convert`, a lease that is the time to live of a
    Redis key is replaced by a deadline of that key.
    """
    deadlines = contents.deadlines
    if not deadlines.running:
        return
    for lease, remaining_ms in leases:
        name = _redis_key_of(contents, lease) if convert else None
        if name is not None:
            _convert(contents, lease, name, deadlines.after(remaining_ms))
        elif (contents.leases.ttl_ms(lease) or 0) > limits.LONG_LEASE_MS:
            deadlines.leases.put(lease, deadlines.after(remaining_ms))


def _redis_key_of(contents: Contents, lease: int) -> bytes | None:
    """The key whose time to live `lease` is, if a Redis client has set that before feature level 8.

    A string in database 0 does not count: its lease cannot be distinguished from one that a client of the HTTP or etcd
    API has granted, and may renew. Nor does a lease that is shared, or has a checkpoint.
    """
    leases, collections = contents.leases, contents.collections
    if contents.deadlines.leases.get(lease) is not None or lease in collections.handouts:
        return None
    name = collections.name_of(lease)
    if name is not None:
        return None if leases.count(lease) else name
    if leases.count(lease) != 1:
        return None
    (key,) = leases.keys(lease)
    return key if key.startswith(DATABASE_PREFIXES) else None


def _convert(contents: Contents, lease: int, name: bytes, deadline: int) -> None:
    if contents.collections.name_of(lease) is not None:
        contents.collections.expire(name, deadline=deadline)
        return
    # In place: a new revision would wake watches, abort transactions and supersede pending writes at level ONE.
    old = contents.records.get(name)
    record, added = record_packer(record_stamp(old))(name, *record_of(old)[:4], 0)
    contents.records.put(name, record)
    contents.digest = (contents.digest + added - metadata(old)[4]) & DIGEST_MASK
    contents.leases.detach(lease, name)
    contents.leases.end(lease)
    contents.deadlines.strings.put(contents.records.interned(name), deadline)
