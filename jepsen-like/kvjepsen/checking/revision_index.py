"""An index of each key's known revisions, used to detect stale reads."""

import bisect
from collections.abc import Sequence
from typing import Final

from kvjepsen.records import NEVER, Operation

MUTATIONS: Final = ("write", "cas", "delete")


def is_removal(op: Operation) -> bool:
    """Whether the operation leaves the key absent."""
    return op.f == "delete" or (op.f == "write" and op.value is None) or (op.f == "cas" and op.value[1] is None)


class RevisionIndex:
    """An index of the revisions that responses have reported for each key."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        # For each key, (revision, invocation, operation) in ascending order.
        self._by_key: dict[str | None, list[tuple[int, int, Operation]]] = {}
        # For each key, when its first delete with unknown revision was invoked.
        self._first_unknown_delete: dict[str | None, int] = {}

        for op in operations:
            if op.outcome == "fail":
                continue
            if op.revision is not None and (op.f in MUTATIONS or op.shown is not None):
                self._by_key.setdefault(op.key, []).append((op.revision, op.i, op))
            elif op.revision is None and is_removal(op):
                self._first_unknown_delete.setdefault(op.key, op.i)

        for entries in self._by_key.values():
            entries.sort(key=lambda entry: entry[:2])

    def staleness_witness(self, read: Operation, floor: int) -> Operation | None:
        """Return an operation that proves that `read` missed a write at or below revision `floor`, or None.

        The witness is the operation that reported the key's newest revision at or below `floor`. A read that returns a
        pending write, which has no revision yet, is never stale.
        """
        entries = self._by_key.get(read.key, [])
        position = bisect.bisect_right(entries, floor, key=lambda entry: entry[0]) - 1
        if position < 0:
            return None

        revision, _, newest = entries[position]
        if read.shown is not None:
            return newest if read.revision is not None and read.revision < revision else None

        # The read found no key. A delete with unknown revision explains that, and so does one from `newest` on.
        if self._first_unknown_delete.get(read.key, NEVER) < read.ended:
            return None
        return None if any(is_removal(op) for _, _, op in entries[position:]) else newest
