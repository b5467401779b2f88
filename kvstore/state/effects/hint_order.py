"""Where a hint (a write at level ONE) stands among the writes of its key: SM8 and SM16 of `machine`.

A client that gets no response repeats its write at another node, under the same idempotency key, and goes on. The first
node may accept the abandoned copy later, with a stamp above that of the client's next write. If that late copy is
applied first, it would supersede the next write. So the earlier copy *backdates* it, which changes only its stamp.
"""

from kvstore.model.features import EARLIEST_COPY
from kvstore.model.results import APPLIED, OpResult
from kvstore.state.base.digest import RawStamp
from kvstore.state.base.records import PackedRecord
from kvstore.state.contents import Contents
from kvstore.state.effects import changes, value_stamps


def is_superseded(contents: Contents, key: bytes, record: PackedRecord | None, stamp: RawStamp) -> bool:
    """Whether `key`, which now has `record`, was written or deleted after `stamp`."""
    if stamp < changes.stamp_of(contents, key, record):
        return True
    return record is None and contents.delete_marks.is_deleted_after(key, stamp)


def can_backdate(contents: Contents, key: bytes, result: OpResult, stamp: RawStamp) -> bool:
    """Whether the write that had `result` is a hint above `stamp`, and is still the last write of `key`."""
    if contents.feature_level < EARLIEST_COPY or result.status != APPLIED:
        return False

    record = contents.records.get(key)
    if changes.changed_at(contents, key, contents.value_stamps.get(key) or record) != result.revision:
        return False

    applied = changes.stamp_of(contents, key, record)
    *_, sequence = applied
    if not sequence:
        return False  # that copy was sent at QUORUM or ALL, and no older hint may replace such a write
    return stamp < applied and not is_superseded(contents, key, record, applied)


def backdate(contents: Contents, key: bytes, revision: int, stamp: RawStamp) -> None:
    """Lower the stamp of the last write of `key`, which has `revision`. Clients see no change."""
    if contents.records.get(key) is None:
        changes.restamp_tombstone(contents, key, stamp)
        contents.mark_deleted(key, stamp)
        return

    if contents.value_stamps.get(key) is not None:
        value_stamps.remove(contents, key)
    value_stamps.add(contents, key, stamp, revision)
