"""Evaluates the comparison `Unchanged`: no key of a set was created, changed or deleted after a revision.

- Every change of a listed key counts.
- Under the prefix, a change counts if the key exists now without a granted lease, or existed at the revision without
  any lease. So locks come and go unnoticed. With patterns, only the keys that match one after the prefix count. The
  `except_keys` never do.
- It fails if the state cannot prove it: tombstones are missing, the history lacks a key's former lease, or the
  revision is not one of this cluster. It also fails if it would take too long. The bounds are part of the format.
"""

from typing import Final

from kvstore.model.footprints import prefix_range
from kvstore.model.patterns import Glob
from kvstore.model.txn_steps import Unchanged
from kvstore.state.base.records import METADATA_LEASE, metadata
from kvstore.state.contents import Contents
from kvstore.state.effects import changes
from kvstore.state.effects.new_cluster import was_lost_in_restore

_VISITED_KEYS_MAX: Final = 100_000
_CHANGED_KEYS_MAX: Final = 25_000  # under the prefix
_MATCHED_BYTES_MAX: Final = 2 << 20  # the sizes of those keys, times the number of patterns
_MATCH_OVERHEAD_BYTES: Final = 16
_VISITS_PER_CHANGE: Final = 16  # visiting so many keys takes about as long as changing one


def holds(contents: Contents, unchanged: Unchanged) -> bool:
    """Whether nothing that counts has changed."""
    since = unchanged.since
    if not _can_tell(contents, since) or any(_has_changed(contents, key, since) for key in unchanged.keys):
        return False
    return unchanged.prefix is None or _prefix_holds(contents, unchanged, unchanged.prefix)


def range_holds(contents: Contents, since: int, start: bytes, end: bytes | None) -> bool:
    """Whether no string in [start, end) has changed after `since`, not even a lock. It does not use the history."""
    if not _can_tell(contents, since) or _stored_count(contents, start, end) > _CHANGED_KEYS_MAX:
        return False
    return not _changed_stored_keys(contents, since, start, end)


def estimate_changes(contents: Contents, unchanged: Unchanged) -> int:
    """The work of `holds`, as a number of changes that take as long."""
    visits = len(unchanged.keys) + len(unchanged.except_keys)
    if unchanged.prefix is not None:
        visits += min(contents.history.count_after(unchanged.since), _VISITED_KEYS_MAX)
        if not _has_history(contents, unchanged.since):
            visits += min(_stored_count(contents, *prefix_range(unchanged.prefix)), _VISITED_KEYS_MAX)
    return visits // _VISITS_PER_CHANGE + sum(map(len, unchanged.patterns))


def _can_tell(contents: Contents, since: int) -> bool:
    """Whether each change after `since` has left a record or a tombstone."""
    if since > contents.revision or was_lost_in_restore(contents, since):
        return False
    return since >= contents.history.compacted or changes.has_all_tombstones_of(contents, since + 1)


def _prefix_holds(contents: Contents, unchanged: Unchanged, prefix: bytes) -> bool:
    since = unchanged.since
    patterns = unchanged.patterns
    changed = _changed_keys(contents, since, prefix)
    if changed is None or len(changed) > _CHANGED_KEYS_MAX:
        return False

    rests = [key[len(prefix) :] for key in changed.difference(unchanged.except_keys) if _counts(contents, key, since)]
    if not rests or not patterns:
        return not rests
    if len(patterns) * sum(_MATCH_OVERHEAD_BYTES + len(rest) for rest in rests) > _MATCHED_BYTES_MAX:
        return False
    return not any(any(map(Glob(pattern).matches, rests)) for pattern in patterns)


def _changed_keys(contents: Contents, since: int, prefix: bytes) -> set[bytes] | None:
    """The keys with `prefix` that have changed after `since`; None if finding them is too much work.

    They come from the history, or else from the keys and tombstones of the prefix. So neither a large prefix nor a busy
    store is an obstacle alone.
    """
    if _has_history(contents, since):
        return {key for _, key, _, _, _ in contents.history.after(since, _VISITED_KEYS_MAX) if key.startswith(prefix)}

    span = prefix_range(prefix)
    return None if _stored_count(contents, *span) > _VISITED_KEYS_MAX else _changed_stored_keys(contents, since, *span)


def _changed_stored_keys(contents: Contents, since: int, start: bytes, end: bytes | None) -> set[bytes]:
    stored_keys = (*contents.records.keys(start, end), *contents.tombstones.keys(start, end))
    return {key for key in stored_keys if _has_changed(contents, key, since)}


def _counts(contents: Contents, key: bytes, since: int) -> bool:
    """Whether the change of `key`, which is under the prefix, counts."""
    record = contents.records.get(key)
    if record is not None:
        lease = metadata(record)[METADATA_LEASE]
        if not lease or contents.leases.ends_with_last_key(lease):
            return True
    if not _has_history(contents, since):
        return True  # it may have been an ordinary key

    former = changes.record_at(contents, key, since)
    return former is not None and not metadata(former)[METADATA_LEASE]


def _has_changed(contents: Contents, key: bytes, since: int) -> bool:
    return changes.changed_at(contents, key, contents.records.get(key)) > since


def _has_history(contents: Contents, since: int) -> bool:
    """Whether the history has all changes after `since`, and they are few enough to visit."""
    return since >= contents.history.compacted and contents.history.count_after(since) <= _VISITED_KEYS_MAX


def _stored_count(contents: Contents, start: bytes, end: bytes | None) -> int:
    return contents.records.count(start, end) + contents.tombstones.count(start, end)
