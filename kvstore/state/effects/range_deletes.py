"""Deletes a range of keys of all types, one bounded part at a time."""

from itertools import islice

from kvstore.model.commands import DeleteKeys
from kvstore.model.results import APPLIED, OpResult
from kvstore.model.steps import Delete
from kvstore.state.base.digest import RawStamp
from kvstore.state.base.records import stored_bytes
from kvstore.state.contents import Contents
from kvstore.state.effects import steps


def _next_part(contents: Contents, op: DeleteKeys) -> tuple[list[bytes], int]:
    """The keys that `op` deletes, and the number of those that remain in its range. The first key may have any size."""
    names: list[bytes] = []
    bytes_left = op.bytes_max
    for name in islice(contents.names(op.start, op.end), op.keys_max):
        bytes_left -= _memory_bytes(contents, name)
        if names and bytes_left < 0:
            break
        names.append(name)
    return names, _count(contents, op) - len(names)


def delete_part(contents: Contents, stamp: RawStamp, op: DeleteKeys) -> OpResult:
    """Apply OP_DELETE_KEYS."""
    names, remaining_count = _next_part(contents, op)
    result = steps.apply_batch(contents, stamp, (), [Delete((name,)) for name in names])
    if result.status != APPLIED:
        return result
    contents.mark_deleted((op.start, op.end), stamp)
    return OpResult(APPLIED, result.revision, len(names), b"%d" % remaining_count)


def estimate_changes(contents: Contents, op: DeleteKeys) -> int:
    """At most how many keys `op` deletes, plus 1."""
    return 1 + min(_count(contents, op), op.keys_max)


def _count(contents: Contents, op: DeleteKeys) -> int:
    return sum(table.count(op.start, op.end) for table in (contents.records, contents.collections, contents.streams))


def _memory_bytes(contents: Contents, name: bytes) -> int:
    record = contents.records.get(name)
    size = 0 if record is None else stored_bytes(name, record)
    others = contents.collections.get(name), contents.streams.get(name)
    return size + sum(other.memory_bytes for other in others if other is not None)
