"""Where a hint (a write at level ONE) stands among the writes of its key: SM8 and SM16 of `machine`.

**SM8.** A hint reaches the log late, with the stamp that its node gave it. If the key's value was written or deleted at
a higher stamp, the hint is superseded and changes nothing. Otherwise it is applied, and a delete leaves a tombstone
even for an absent key. For example, n3 is cut off and accepts x = a at stamp 10, and the others commit x = b at 20.
When n3 returns, x stays b.

A node's clock may be fast, so the stamp is capped at `clock_drift_ms_max` ahead of the leader's wall clock, or at the
entry's stamp if that is later. Capped hints of one node keep their order, above everything applied before.

**SM16.** A client that gets no response repeats its write at another node, under the same idempotency key, and goes on.
The first node may accept the abandoned copy later, with a stamp above that of the client's next write. If that late
copy is applied first, it would supersede the next write. So a write counts with the lowest stamp of its copies: the
earlier copy *backdates* the late one, which changes only its stamp.

The late copy may have replaced or superseded other writes meanwhile. What those had overwritten must not come back. So
a key has the highest stamp of all its writes, each of which counts with its earliest copy (`hint_stamps`):

    in the log                  stamp    stamp of x afterwards
    x = new                     20       20
    x = a, the late copy        30       30
    x = a, the earlier copy     10       20, not 10
    x = old                     15       20: it is superseded

**At older feature levels**, entries keep the results that they had then:

    below 13   SM16 can take a key's stamp below that of another write.
    below 12   SM16 lowers no stamp, and there are no delete marks (SM7).
    below 11   A rename's tombstone has its entry's stamp (SM7). For SM8, every change of a record counts as a write of
               its value, and `stamp_floor` stands in for a missing tombstone.
    below 9    The tombstone of an expiry, an eviction or the end of a lease has its entry's stamp too (SM7).
"""

from collections.abc import Iterable

from kvstore.model.commands import HintedWrite
from kvstore.model.features import EARLIEST_COPY
from kvstore.model.idempotency import hint_digest
from kvstore.model.results import APPLIED, OpResult
from kvstore.state.base.digest import RawStamp
from kvstore.state.base.records import PackedRecord
from kvstore.state.contents import Contents
from kvstore.state.effects import changes, value_stamps


def last_written(contents: Contents, key: bytes, record: PackedRecord | None) -> RawStamp:
    """When `key`, which now has `record`, was last written or deleted. A hint with a lower stamp is superseded."""
    stamp = changes.stamp_of(contents, key, record)
    if record is None:
        return max(stamp, contents.delete_marks.stamp_of(key))
    return stamp


def stamp_after_copies(contents: Contents, key: bytes, copies: Iterable[tuple[HintedWrite, RawStamp]]) -> RawStamp:
    """What `last_written` would be after these hints of `key`. Those that are no copies of a write are ignored."""
    names = contents.idempotency_keys
    current = last_written(contents, key, contents.records.get(key))

    tracked: dict[bytes, RawStamp] = {}  # the stamp of the first copy, for each name that `hint_stamps` has
    for hint, stamp in copies:
        if hint.idempotency_key is None:
            continue
        name = names.stored_key(hint.idempotency_key)
        result = names.kept_result(hint.idempotency_key, hint_digest(hint))
        if result is None:
            continue
        if name in names.hint_stamps:
            tracked.setdefault(name, stamp)
        elif _is_last_write_and_hint(contents, key, result):
            return min(current, stamp)  # it was applied below feature level 13, so what it replaced is unknown

    if not tracked or names.hint_stamps.highest(key, copies={}) != current:
        return current  # the last write is not a named hint
    return names.hint_stamps.highest(key, tracked)


def apply_copy(contents: Contents, hint: HintedWrite, idempotency_key: bytes, stamp: RawStamp) -> None:
    """Apply a further copy of the write that is stored under `idempotency_key`. Clients see no change."""
    key = hint.key
    backdated = stamp_after_copies(contents, key, [(hint, stamp)])
    if backdated < last_written(contents, key, contents.records.get(key)):
        _backdate(contents, key, backdated)

    names = contents.idempotency_keys
    name = names.stored_key(idempotency_key)
    if name in names.hint_stamps:
        names.hint_stamps.lower(name, stamp)


def _is_last_write_and_hint(contents: Contents, key: bytes, result: OpResult) -> bool:
    """The condition for backdating at feature level 12, for the write that had `result`."""
    if contents.feature_level < EARLIEST_COPY or result.status != APPLIED:
        return False

    record = contents.records.get(key)
    if _value_revision(contents, key, record) != result.revision:
        return False

    applied = changes.stamp_of(contents, key, record)
    *_, sequence = applied
    if not sequence:
        return False  # that copy was sent at QUORUM or ALL, and no older hint may replace such a write
    return applied == last_written(contents, key, record)


def _backdate(contents: Contents, key: bytes, stamp: RawStamp) -> None:
    """Lower the stamp of the last write of `key`: that of its value, or of its tombstone and delete mark."""
    record = contents.records.get(key)
    if record is not None:
        revision = _value_revision(contents, key, record)
        if contents.value_stamps.get(key) is not None:
            value_stamps.remove(contents, key)
        value_stamps.add(contents, key, stamp, revision)
        return

    expired_ms = 0
    if (tombstone := contents.tombstones.get(key)) is not None:
        *_, expired_ms = tombstone
        changes.restamp_tombstone(contents, key, stamp)
    # An expiry leaves no mark, but the key may still have that of an earlier delete.
    if not expired_ms or contents.delete_marks.stamp_of(key) > stamp:
        contents.mark_deleted(key, stamp)


def _value_revision(contents: Contents, key: bytes, record: PackedRecord | None) -> int:
    return changes.changed_at(contents, key, contents.value_stamps.get(key) or record)
