"""Transactions: comparisons select one of two lists of steps, and that list is applied at one revision.

    comparison  (target, key, relation, to)       to: an integer; bytes for TARGET_VALUE; 0 or 1 for TARGET_EXISTS
                                                  TARGET_CHANGE: at which revision the key changed last
    step        (OP_PUT, key, value, lease)       lease as in `kvstore.model.commands`
                (OP_DELETE, key)
                (OP_DELETE_RANGE, start, end)
                (STEP_GET, key)
                (STEP_RANGE, start, end, limit, reverse)
                (OP_TXN, comparisons, then, otherwise)    in the outer transaction only
                (OP_STREAM, action, stream, arguments)    a new event, or an acknowledgement (`kvstore.model.streams`)

T1. Every comparison and every read is evaluated on the state before the transaction, whatever its position. An absent
    key has version, revisions and lease 0; every comparison of its value is false. Its last change is the revision of
    its deletion, or 0 if that is no longer known.
T2. Steps that can execute together must not change the same key. Nor may a step read a key that an earlier step
    changes, because it would not see that write. So the order of steps affects only the order of the results.
T3. A transaction is applied as a whole or not at all. So if it acknowledges an event that is not pending, it
    changes nothing.
T4. New events get their ids in the order of the steps, after all changes of keys.
T5. A large transaction (OP_LARGE_TXN) follows the same rules with higher bounds: on its values, on the number of its
    comparisons and steps, and on what it may read.

Its results, as `OpResult.detail`: `[succeeded, [answer, ...]]`, one for each step of the list that was taken.

    put           version that the key has now
    delete        1, or 0 if the key was absent
    delete range  how many keys
    get           [value, create_revision, mod_revision, version, lease, stamp] or None
    range         [number of keys in the range, [[key, *record], ...], whether there are more]
    transaction   [succeeded, [answer, ...]]
    new event     its id
    acknowledged  how many events
"""

from collections.abc import Sequence
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple

import msgpack

from kvstore.limits import KEY_BYTES_MAX, LARGE_TXN_OPS_MAX, LARGE_VALUE_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from kvstore.model.commands import (
    KEEP_LEASE,
    OP_DELETE,
    OP_DELETE_RANGE,
    OP_LARGE_TXN,
    OP_PUT,
    OP_STREAM,
    OP_TXN,
    IdempotencyToken,
    Op,
)
from kvstore.model.primitives import successor
from kvstore.model.streams import is_allowed_in_transaction, within_bounds

STEP_GET: Final = 20
STEP_RANGE: Final = 21

TARGET_VALUE: Final = 0
TARGET_VERSION: Final = 1
TARGET_CREATE_REVISION: Final = 2
TARGET_MOD_REVISION: Final = 3
TARGET_LEASE: Final = 4
TARGET_EXISTS: Final = 5
TARGET_CHANGE: Final = 6

EQUAL: Final = 0
NOT_EQUAL: Final = 1
LESS: Final = 2
GREATER: Final = 3

Comparison = tuple[int, bytes, int, Any]
Step = tuple[Any, ...]


class BadTransaction(ValueError):
    """The transaction is invalid. The message is meant for the client that sent it."""


class _Span(NamedTuple):
    """Keys from `start` up to `end` (exclusive; None: no upper bound) that a step reads or changes."""

    start: bytes
    end: bytes | None
    writes: bool

    def conflicts_with(self, earlier: "_Span") -> bool:
        """Whether this key range overlaps `earlier`, and the step of `earlier` writes to its range."""
        if not earlier.writes:
            return False
        return (self.end is None or earlier.start < self.end) and (earlier.end is None or self.start < earlier.end)


def transaction(
    comparisons: Sequence[Comparison],
    then: Sequence[Step],
    otherwise: Sequence[Step],
    idempotency_token: IdempotencyToken | None = None,
) -> Op:
    """Build an OP_TXN operation."""
    op = (OP_TXN, tuple(comparisons), tuple(then), tuple(otherwise))
    return op if idempotency_token is None else (*op, idempotency_token)


def large_transaction(comparisons: Sequence[Comparison], then: Sequence[Step], otherwise: Sequence[Step]) -> Op:
    """Build an OP_LARGE_TXN operation, which has higher bounds (T5)."""
    return OP_LARGE_TXN, tuple(comparisons), tuple(then), tuple(otherwise)


def pack_results(chosen: list[Any]) -> bytes:
    """Encode a transaction's results, `[succeeded, [answer, ...]]`, as `OpResult.detail`."""
    detail: bytes = msgpack.packb(chosen)
    return detail


def unpack_results(detail: bytes) -> tuple[bool, tuple[Any, ...]]:
    """The inverse of `pack_results`."""
    succeeded, answers = msgpack.unpackb(detail, use_list=False)
    return succeeded, answers


def check(comparisons: Any, then: Any, otherwise: Any, *, large: bool = False) -> None:
    """Validate a transaction.

    Raises BadTransaction if it is malformed, exceeds the size limits (T5), or has steps that conflict on a key (T2).
    """
    ops_max, value_bytes_max = (LARGE_TXN_OPS_MAX, LARGE_VALUE_BYTES_MAX) if large else (TXN_OPS_MAX, VALUE_BYTES_MAX)
    count = _check_lists(comparisons, then, otherwise, value_bytes_max, nested=False)
    if count > ops_max:
        raise BadTransaction(f"{count} operations and comparisons; a transaction takes at most {ops_max}")
    for branch in (then, otherwise):
        if len(branch) > 1 or (branch and branch[0][0] == OP_TXN):  # a single step overlaps nothing
            _spans(branch)


def _check_lists(comparisons: Any, then: Any, otherwise: Any, value_bytes_max: int, *, nested: bool) -> int:
    """Validate each comparison and each step separately, and return how many there are."""
    if not type(comparisons) is type(then) is type(otherwise) is tuple:
        raise BadTransaction("comparisons and operations must be lists")
    count = len(comparisons) + len(then) + len(otherwise)
    for comparison in comparisons:
        _check_comparison(comparison, value_bytes_max)
    for step in then + otherwise:
        if type(step) is tuple and len(step) == 4 and step[0] == OP_TXN:
            if nested:
                raise BadTransaction("transactions can be nested only one level deep")
            count += _check_lists(step[1], step[2], step[3], value_bytes_max, nested=True)
        else:
            _check_step(step, value_bytes_max)
    return count


def _check_comparison(comparison: Any, value_bytes_max: int) -> None:
    match comparison:
        case (int(target), bytes(key), int(relation), to) if 0 < len(key) <= KEY_BYTES_MAX and relation in range(4):
            if target == TARGET_VALUE and type(to) is bytes and len(to) <= value_bytes_max:
                return
            if target == TARGET_EXISTS and type(to) is int and to in (0, 1) and relation in (EQUAL, NOT_EQUAL):
                return
            number = TARGET_VERSION <= target <= TARGET_LEASE or target == TARGET_CHANGE
            if number and type(to) is int and 0 <= to < 1 << 63:
                return
    raise BadTransaction("a comparison is malformed")


def _check_step(step: Any, value_bytes_max: int) -> None:
    if type(step) is tuple and len(step) == 4 and step[0] == OP_STREAM:
        if not is_allowed_in_transaction(*step[1:]) or not within_bounds(*step[1:], consumes=False):
            raise BadTransaction("a stream operation is malformed, out of bounds, or not allowed in a transaction")
        return
    match step:
        case (kind, bytes(key), bytes(value), int(lease)) if kind == OP_PUT:
            fits = len(value) <= value_bytes_max and KEEP_LEASE <= lease < 1 << 63
            keys: tuple[bytes, ...] = (key,)
        case (kind, bytes(key)) if kind in (OP_DELETE, STEP_GET):
            fits, keys = True, (key,)
        case (kind, bytes(start), (None | bytes()) as end) if kind == OP_DELETE_RANGE:
            fits, keys = len(start) <= KEY_BYTES_MAX, () if end is None else (end,)
        case (kind, bytes(start), (None | bytes()) as end, int(limit), (0 | 1)) if kind == STEP_RANGE:
            fits, keys = len(start) <= KEY_BYTES_MAX and 0 <= limit < 1 << 31, () if end is None else (end,)
        case _:
            raise BadTransaction("an operation is malformed or unknown")
    if not fits or not all(0 < len(each) <= KEY_BYTES_MAX for each in keys):
        raise BadTransaction("an operation is out of bounds")


def _spans(steps: Sequence[Step]) -> list[_Span]:
    """The key ranges that the steps of one branch read or change. Raises BadTransaction if two steps conflict (T2)."""
    spans: list[_Span] = []
    together: list[list[_Span]] = []
    for step in steps:
        kind = step[0]
        if kind == OP_TXN:
            # Only one of its lists is executed, so they may overlap each other, but no other step.
            added = [*_spans(step[2]), *_spans(step[3])]
        elif kind == OP_STREAM:
            added = []  # streams are not keys
        elif kind in (OP_DELETE_RANGE, STEP_RANGE):
            added = [_Span(step[1], step[2], kind == OP_DELETE_RANGE)]
        else:
            added = [_Span(step[1], successor(step[1]), kind != STEP_GET)]
        spans += added
        together.append(added)
    ordered = sorted(spans, key=_span_start)
    # The common case: if no two neighbours overlap, no two spans do.
    if all(before.end is not None and before.end <= after.start for before, after in pairwise(ordered)):
        return spans
    for place, added in enumerate(together):
        for span in added:
            for other in chain.from_iterable(together[:place]):
                if span.conflicts_with(other):
                    raise BadTransaction(
                        f"two operations of one branch conflict at the key {max(span.start, other.start)!r}: "
                        "a key can be changed only once, and not read after its change"
                    )
    return spans


def _span_start(span: _Span) -> bytes:
    return span.start
