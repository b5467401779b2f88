"""The effect of each operation, including writes that a node has already acknowledged at level ONE."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvstore.model.commands import (
    ANY_TYPE,
    MUST_BE_ABSENT,
    MUST_EXIST,
    NO_LEASE,
    OP_ATOMIC_BATCH,
    OP_AUTH,
    OP_CHECKED,
    OP_CHECKPOINT,
    OP_CLOSE_SESSION,
    OP_COMPACT,
    OP_CONSUME,
    OP_DELETE,
    OP_DELETE_RANGE,
    OP_EXPIRE,
    OP_EXPIRE_KEYS,
    OP_GRANT,
    OP_LARGE_TXN,
    OP_OPEN_SESSION,
    OP_OPEN_SESSION_OF,
    OP_PUT,
    OP_PUT_LEASED,
    OP_PUT_TTL,
    OP_REVOKE,
    OP_SET,
    OP_STREAM,
    OP_TXN,
    IdempotencyToken,
    Op,
    Origin,
    op_digest,
    request_digest,
    split_token,
)
from kvstore.model.features import FEATURE_LEVEL
from kvstore.model.operations import AUTH_EXEMPT_KINDS
from kvstore.model.results import (
    APPLIED,
    AUTH_OLD,
    COMPACTED,
    DUPLICATE,
    EXPIRED,
    FULL,
    LEASE_NOT_FOUND,
    NOT_FOUND,
    PRECONDITION_FAILED,
    STALE_TERM,
    STREAM_FULL,
    SUPERSEDED,
    TOO_LARGE,
    WRONG_TYPE,
    OpResult,
    bound_reached,
)
from kvstore.model.settings import (
    ANSWER_BYTES_MAX,
    CHANGES_MAX,
    CLOCK_DRIFT_MS_MAX,
    KEPT_ANSWER_BYTES_MAX,
    LARGE_ANSWER_BYTES_MAX,
    LEASE_KEYS_MAX,
    LEASES_MAX,
    SESSIONS_MAX,
    raise_feature_level,
)
from kvstore.state import changes, expiry, steps
from kvstore.state.contents import Contents
from kvstore.state.digest import DIGEST_MASK, RawStamp
from kvstore.state.records import PackedRecord, RecordPacker, metadata, record_packer
from kvstore.state.transactions import transact

_new_tuple: Final = tuple.__new__
_WRONG_TYPE: Final = OpResult(WRONG_TYPE, 0, 0)

# The operations of clients, applied to the contents in the order of their entry (SM3 to SM7 and SM9 of `machine`).


class EntryContext(NamedTuple):
    """The values that all operations of one log entry share."""

    stamp: RawStamp
    term: int


def apply_operations(contents: Contents, ops: Any, stamp: RawStamp, term: int) -> list[OpResult]:
    """Apply the operations of a log entry, and return one result for each."""
    entry = EntryContext(stamp, term)
    auth = contents.auth
    results, pack = [], None
    for op in ops:
        kind = op[0]
        if auth.enabled or kind == OP_CHECKED:
            op, refused = _check_auth_revision(contents, entry, op)
            if refused is not None:
                results.append(refused)
                continue
            kind = op[0]
        if kind == OP_PUT and (op[3] is None or op[3] == ANY_TYPE):
            # Fast path: most operations are unconditional puts, tens of thousands a second, usually in sessions.
            idempotency_token = op[4] if len(op) == 5 else None
            if idempotency_token is None or type(idempotency_token) is tuple:
                pack = pack or record_packer(stamp)
                results.append(_put_unconditional(contents, entry, pack, op[1], op[2], op[3], idempotency_token))
                continue
        body, idempotency_token = split_token(op)
        if idempotency_token is None:
            results.append(_EFFECTS[kind](contents, entry, ANSWER_BYTES_MAX, *body[1:]))
        else:
            results.append(_apply_exactly_once(contents, entry, body, idempotency_token))
    return results


def _put_unconditional(
    contents: Contents,
    entry: EntryContext,
    pack: RecordPacker,
    key: bytes,
    value: bytes,
    condition: int | None,
    idempotency_token: tuple[int, int, int] | None,
) -> OpResult:
    """Apply a put without a condition, or with ANY_TYPE. If its session has applied it before, return that result."""
    digest = 0
    if idempotency_token is not None:
        session, sequence, floor = idempotency_token
        digest = request_digest(OP_PUT, key, value, None)
        stored = contents.sessions.look_up_result(session, sequence, floor, digest, entry.stamp[0], contents.settings)
        if stored is not None:
            return stored
    old = contents.records.get(key)
    if old is None and condition == ANY_TYPE:
        steps.delete_non_string(contents, key, entry.stamp[0])
    if old is None and contents.collections.get(key) is not None:
        result = _WRONG_TYPE
    else:
        revision = contents.revision + 1
        version = changes.write(contents, revision, key, value, old, pack)
        result = _new_tuple(OpResult, (APPLIED, revision, version, b""))
    if idempotency_token is not None:
        contents.sessions.store_result(session, sequence, digest, result)
    return result


def _check_auth_revision(contents: Contents, entry: EntryContext, op: Op) -> tuple[Op, OpResult | None]:
    """Unwrap `op`, and check that it was authorized at the current auth revision (AU2 to AU4).

    Returns the unwrapped operation and a result. The result is None if the operation must be applied. Otherwise it is
    AUTH_OLD, or the stored result of a retry.
    """
    at, op = (op[1], op[2]) if op[0] == OP_CHECKED else (0, op)
    if at == contents.auth.revision or op[0] in AUTH_EXEMPT_KINDS or op[:2] == (OP_SET, FEATURE_LEVEL):
        return op, None
    body, idempotency_token = split_token(op)
    stored = None if idempotency_token is None else _stored_result(contents, entry, op_digest(body), idempotency_token)
    return op, stored or OpResult(AUTH_OLD, contents.auth.revision, 0)


def _stored_result(
    contents: Contents, entry: EntryContext, digest: int, idempotency_token: IdempotencyToken
) -> OpResult | None:
    if isinstance(idempotency_token, bytes):
        return contents.idempotency_keys.look_up_result(idempotency_token, digest, contents.settings)
    return contents.sessions.look_up_result(*idempotency_token, digest, entry.stamp[0], contents.settings)


def _apply_exactly_once(
    contents: Contents, entry: EntryContext, op: Op, idempotency_token: IdempotencyToken
) -> OpResult:
    """Apply `op` and store its result, or return the stored result if it is a retry."""
    digest = op_digest(op)
    now_ms = entry.stamp[0]
    stored = _stored_result(contents, entry, digest, idempotency_token)
    if stored is not None:
        return stored
    result = _EFFECTS[op[0]](contents, entry, KEPT_ANSWER_BYTES_MAX, *op[1:])
    if result.status in (FULL, STREAM_FULL):
        return result  # nothing was done: there may be room when it is sent again
    # An atomic batch is applied even if its results are too large to store. A retry is then answered with EXPIRED.
    too_large = op[0] == OP_ATOMIC_BATCH and len(result.detail) > contents.settings[KEPT_ANSWER_BYTES_MAX]
    stored = OpResult(EXPIRED, 0, 0) if too_large else result
    if isinstance(idempotency_token, bytes):
        contents.idempotency_keys.store_result(idempotency_token, digest, stored, now_ms)
    else:
        contents.sessions.store_result(idempotency_token[0], idempotency_token[1], digest, stored)
    return result


# -- one function for each kind: (contents, entry, name of the bound on its answer, fields)


def _put(
    contents: Contents, entry: EntryContext, bound: str, key: bytes, value: bytes, condition: int | None
) -> OpResult:
    if condition == ANY_TYPE:
        return _put_unconditional(contents, entry, record_packer(entry.stamp), key, value, condition, None)
    return _put_leased(contents, entry, bound, key, value, condition, NO_LEASE)


def _put_leased(
    contents: Contents, entry: EntryContext, _: str, key: bytes, value: bytes, condition: int | None, lease: int
) -> OpResult:
    old = contents.records.get(key)
    if condition is not None and not _condition_holds(condition, old):
        return _precondition_failed(old)
    if contents.collections.get(key) is not None:
        return _WRONG_TYPE
    if lease > 0:
        if lease not in contents.leases:
            return OpResult(LEASE_NOT_FOUND, 0, 0)
        attached = contents.leases.count(lease)
        if attached >= contents.settings[LEASE_KEYS_MAX] and (old is None or metadata(old)[3] != lease):
            return OpResult(TOO_LARGE, 0, attached)
    revision = contents.revision + 1
    version = changes.write(contents, revision, key, value, old, record_packer(entry.stamp), lease)
    return OpResult(APPLIED, revision, version)


def _put_ttl(
    contents: Contents, entry: EntryContext, _: str, key: bytes, value: bytes, condition: int | None, ttl_ms: int
) -> OpResult:
    old = contents.records.get(key)
    if condition is not None and not _condition_holds(condition, old):
        return _precondition_failed(old)
    if contents.collections.get(key) is not None:
        return _WRONG_TYPE
    freed = old is not None and contents.leases.ends_with_next_detach(metadata(old)[3])
    if len(contents.leases) - freed >= contents.settings[LEASES_MAX]:
        return bound_reached(LEASES_MAX)
    lease, revision = contents.leases.grant(ttl_ms, own=True), contents.revision + 1
    version = changes.write(contents, revision, key, value, old, record_packer(entry.stamp), lease)
    return OpResult(APPLIED, revision, version)


def _delete(contents: Contents, entry: EntryContext, _: str, key: bytes, condition: int | None) -> OpResult:
    old = contents.records.get(key)
    if condition is not None and not _condition_holds(condition, old):
        return _precondition_failed(old)
    if old is None:
        return OpResult(NOT_FOUND, contents.revision, 0)
    changes.write_tombstone(contents, contents.revision + 1, key, old, entry.stamp)
    return OpResult(APPLIED, contents.revision, 0)


def _delete_range(contents: Contents, entry: EntryContext, _: str, start: bytes, end: bytes | None) -> OpResult:
    count = contents.records.count(start, end)
    if count > contents.settings[CHANGES_MAX]:
        return OpResult(TOO_LARGE, 0, count)
    revision = contents.revision + 1
    for key in list(contents.records.keys(start, end)):
        changes.write_tombstone(contents, revision, key, contents.records.get(key), entry.stamp)
    return OpResult(APPLIED, contents.revision, count)


def _transact(contents: Contents, entry: EntryContext, answer_bytes: str, *lists: Any) -> OpResult:
    return transact(contents, lists, entry.stamp, record_packer(entry.stamp), contents.settings[answer_bytes])


def _transact_large(contents: Contents, entry: EntryContext, _: str, *lists: Any) -> OpResult:
    return transact(contents, lists, entry.stamp, record_packer(entry.stamp), LARGE_ANSWER_BYTES_MAX)


def _change_stream(
    contents: Contents, entry: EntryContext, _: str, action: int, name: bytes, arguments: tuple[Any, ...]
) -> OpResult:
    return steps.change_stream(contents, entry.stamp[0], action, name, arguments)


def _atomic_batch(contents: Contents, entry: EntryContext, _: str, *guards_and_steps: Any) -> OpResult:
    return steps.apply_batch(contents, entry.stamp, *guards_and_steps)


def _consume_events(
    contents: Contents, entry: EntryContext, _: str, action: int, name: bytes, arguments: tuple[Any, ...]
) -> OpResult:
    return contents.streams.consume(contents.stream_context(entry.stamp[0]), action, name, arguments)


def _grant_lease(contents: Contents, _entry: EntryContext, _: str, ttl_ms: int) -> OpResult:
    if len(contents.leases) >= contents.settings[LEASES_MAX]:
        return bound_reached(LEASES_MAX)
    return OpResult(APPLIED, contents.leases.grant(ttl_ms), 0)


def _revoke_lease(contents: Contents, entry: EntryContext, _: str, lease: int) -> OpResult:
    if lease not in contents.leases:
        return OpResult(LEASE_NOT_FOUND, 0, 0)
    ended = steps.end_lease(contents, lease, entry.stamp)
    return OpResult(APPLIED, contents.revision, ended)


def _expire_leases(contents: Contents, entry: EntryContext, _: str, term: int, leases: tuple[int, ...]) -> OpResult:
    if term != entry.term:
        return OpResult(STALE_TERM, 0, 0)
    ended = [steps.end_lease(contents, lease, entry.stamp) for lease in leases if lease in contents.leases]
    return OpResult(APPLIED, contents.revision, len(ended))


def _checkpoint_leases(
    contents: Contents, entry: EntryContext, _: str, term: int, leases: tuple[tuple[int, int], ...], convert: int
) -> OpResult:
    if term != entry.term:
        return OpResult(STALE_TERM, 0, 0)
    expiry.checkpoint(contents, leases, convert=bool(convert))
    return OpResult(APPLIED, contents.revision, 0)


def _expire_keys(contents: Contents, entry: EntryContext, _: str, count: int) -> OpResult:
    expired = expiry.expire_keys(contents, count, entry.stamp)
    return OpResult(APPLIED, contents.revision, expired)


def _compact(contents: Contents, _entry: EntryContext, _: str, revision: int) -> OpResult:
    compacted = contents.history.compacted
    if not compacted < revision <= contents.revision:
        return OpResult(COMPACTED, compacted, 0)
    contents.history.compact(revision)
    return OpResult(APPLIED, revision, 0)


def _change_setting(contents: Contents, _entry: EntryContext, _: str, name: str, value: int) -> OpResult:
    if name == FEATURE_LEVEL:
        raise_feature_level(contents.settings, value)
    else:
        contents.change_setting(name, value)
    contents.expires_ms = 0
    return OpResult(APPLIED, contents.revision, 0)


def _change_auth(contents: Contents, _entry: EntryContext, _: str, action: int, arguments: tuple[Any, ...]) -> OpResult:
    before = contents.auth.digest
    result = contents.auth.apply(action, arguments, contents.settings)
    contents.digest = (contents.digest - before + contents.auth.digest) & DIGEST_MASK
    return result


def _open_session(contents: Contents, entry: EntryContext, _: str, user: str = "") -> OpResult:
    number = contents.sessions.open(entry.stamp[0], contents.settings, user)
    return bound_reached(SESSIONS_MAX) if number is None else OpResult(APPLIED, number, 0)


def _close_session(contents: Contents, _entry: EntryContext, _: str, session: int) -> OpResult:
    closed = contents.sessions.close(session)
    return OpResult(APPLIED if closed else NOT_FOUND, contents.revision, 0)


_EFFECTS: Final[dict[int, Callable[..., OpResult]]] = {
    OP_PUT: _put,
    OP_DELETE: _delete,
    OP_OPEN_SESSION: _open_session,
    OP_CLOSE_SESSION: _close_session,
    OP_PUT_LEASED: _put_leased,
    OP_TXN: _transact,
    OP_LARGE_TXN: _transact_large,
    OP_DELETE_RANGE: _delete_range,
    OP_GRANT: _grant_lease,
    OP_REVOKE: _revoke_lease,
    OP_EXPIRE: _expire_leases,
    OP_CHECKPOINT: _checkpoint_leases,
    OP_EXPIRE_KEYS: _expire_keys,
    OP_COMPACT: _compact,
    OP_SET: _change_setting,
    OP_AUTH: _change_auth,
    OP_PUT_TTL: _put_ttl,
    OP_OPEN_SESSION_OF: _open_session,
    OP_STREAM: _change_stream,
    OP_CONSUME: _consume_events,
    OP_ATOMIC_BATCH: _atomic_batch,
}


def _condition_holds(condition: int, old: PackedRecord | None) -> bool:
    if condition == MUST_BE_ABSENT:
        return old is None
    return old is not None and (condition == MUST_EXIST or metadata(old)[1] == condition)


def _precondition_failed(old: PackedRecord | None) -> OpResult:
    if old is None:
        return OpResult(PRECONDITION_FAILED, 0, 0)
    _, revision, version, _, _ = metadata(old)
    return OpResult(PRECONDITION_FAILED, revision, version)


# Hints, applied to the contents: writes that one node has acknowledged at level ONE (SM8 of `machine`).

_SUPERSEDED: Final = OpResult(SUPERSEDED, 0, 0)
_DUPLICATE: Final = OpResult(DUPLICATE, 0, 0)


def apply_hints(contents: Contents, origin: Origin, ops: Any, entry_stamp: RawStamp) -> list[OpResult]:
    """Apply the hints (writes already acknowledged at level ONE) of a log entry, and return one result for each."""
    known = contents.origins.admit(origin, contents.settings)
    if isinstance(known, OpResult):
        return [known] * len(ops)
    results = [_DUPLICATE] * min(known, len(ops))
    # Not counted from the entry's own stamp: batch after batch would push log time ahead of every clock.
    bound = max((origin.wall_ms + contents.settings[CLOCK_DRIFT_MS_MAX], 0), entry_stamp[:2])
    for place in range(len(results), len(ops)):
        op = ops[place]
        # Hints that are capped to the same time are ordered by their sequence.
        ms, counter = min((op[-3], op[-2]), bound)
        stamp = (ms, counter, origin.node, origin.first_sequence + place)
        result = _apply_hint(contents, op, stamp, entry_stamp[0])
        contents.origins.record(origin.node, result, contents.settings)
        results.append(result)
    return results


def _apply_hint(contents: Contents, op: Op, stamp: RawStamp, now_ms: int) -> OpResult:
    kind, key, idempotency_token = op[0], op[1], op[-1]
    value = op[2] if kind == OP_PUT else b""
    digest = 0
    if idempotency_token is not None:
        digest = request_digest(kind, key, value, None)
        stored = contents.idempotency_keys.look_up_result(idempotency_token, digest, contents.settings, bounded=False)
        if stored is not None:
            return stored
    old = contents.records.get(key)
    revision = contents.revision + 1
    if stamp < changes.stamp_of(contents, key, old) or contents.collections.get(key) is not None:
        result = _SUPERSEDED
    elif kind == OP_PUT:
        version = changes.write(contents, revision, key, value, old, record_packer(stamp))
        result = OpResult(APPLIED, revision, version)
    else:
        changes.write_tombstone(contents, revision, key, old, stamp)
        result = OpResult(APPLIED, revision, 0)
    contents.last_stamp = max(contents.last_stamp, stamp)
    if idempotency_token is not None:
        contents.idempotency_keys.store_result(idempotency_token, digest, result, now_ms, hint=True)
    return result
