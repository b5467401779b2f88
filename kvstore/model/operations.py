"""The properties of each kind of operation (OPERATIONS): its validation, permission, limits and feature level.

The layout of each kind in the log is in `kvstore.model.commands`, its effect in `kvstore.state.operations`. A kind that
is missing from OPERATIONS is not accepted from a peer, not applied, and not permitted to any user.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.model import features, permissions, steps, streams, transactions
from kvstore.model.auth import DELETE, READ, USER_PASSWORD, WRITE, is_name, is_well_formed_auth
from kvstore.model.commands import (
    ANY_TYPE,
    FIELDS,
    KEEP_LEASE,
    KIND_CLOCK,
    KIND_HINTS,
    KIND_OPS,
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
    Command,
    Op,
    UnknownCommand,
    is_idempotency_key,
    redact_op,
)
from kvstore.model.features import FEATURE_LEVEL
from kvstore.model.permissions import Need, Subject, all_of, on_key, on_range
from kvstore.model.settings import ALL_SETTING_BOUNDS, DATABASE_SETTINGS, STREAMS_BYTES_MAX
from kvstore.model.transactions import STEP_GET, STEP_RANGE, TARGET_CHANGE

# The state machine increments the numbers that it is given, and everything that it stores must fit into 64 bits.
_INT64_MAX: Final = (1 << 63) - 1
_OP_OVERHEAD_BYTES: Final = 32
_FIELD_OVERHEAD_BYTES: Final = 12

LEADER_ONLY_KINDS: Final = frozenset({OP_EXPIRE, OP_CHECKPOINT})
"""The kinds that are never forwarded."""
AUTH_EXEMPT_KINDS: Final = LEADER_ONLY_KINDS | {OP_EXPIRE_KEYS}
"""The kinds that nodes propose for themselves, and never for a user."""


def _always(_op: Op) -> bool:
    return True


class Operation(NamedTuple):
    """The properties of one kind of operation, mostly as functions.

    `well_formed` takes the operation's fields as separate arguments. The other functions take the operation's tuple.
    """

    name: str

    well_formed: Callable[..., bool]
    """Whether the fields have the right types. Part of the log format: every replica checks it before it applies."""

    permission: Callable[[Op, Subject], Need]
    """The permission that a user needs to send it."""

    within_limits: Callable[[Op], bool] = _always
    """Whether it is within the bounds of `kvstore.limits`. Checked on entry only, so a release may change them."""

    idempotent: bool = False
    """Whether it may carry an idempotency key or a session's sequence number (`idempotency_token`)."""

    frees_room: Callable[[Op], bool] = lambda _op: False
    """Whether it is accepted while the store is full."""

    feature_level: Callable[[Op], int] = lambda _op: 1
    """The level that every member must know before it enters the log (`kvstore.model.features`)."""

    result_bytes: Callable[[Op], int] = lambda _op: 0
    """The size that its result can reach, if that is large. It counts against the bounds of entries and queues."""

    permission_reads_state: bool = False
    """Whether `permission` depends on leases or sessions, so that the node has to catch up before the check."""


# -- types of fields


def _are_counts(*numbers: Any) -> bool:
    return all(type(number) is int and number >= 0 for number in numbers)


def _are_int64(*numbers: Any) -> bool:
    return _are_counts(*numbers) and max(numbers) <= _INT64_MAX


def _is_positive(number: Any) -> bool:
    return type(number) is int and 0 < number <= _INT64_MAX


def _is_condition(condition: Any) -> bool:
    return condition is None or (type(condition) is int and condition >= MUST_EXIST)


def _is_put(key: Any, value: Any, condition: Any) -> bool:
    return type(key) is type(value) is bytes and _is_condition(condition)


def _is_lease(lease: Any) -> bool:
    return (lease == KEEP_LEASE or _are_int64(lease)) and lease != NO_LEASE


def _is_setting(name: Any, value: Any) -> bool:
    """Whether this build can apply the setting `name` with `value`. It cannot apply a feature level above its own."""
    if type(name) is not str or type(value) is not int or value < (0 if name in DATABASE_SETTINGS else 1):
        return False
    return value <= features.LEVEL if name == FEATURE_LEVEL else name in ALL_SETTING_BOUNDS


def _is_auth_checked_op(auth_revision: Any, op: Any) -> bool:
    if type(auth_revision) is not int or not 0 < auth_revision <= _INT64_MAX or type(op) is not tuple or not op:
        return False
    return op[0] != OP_CHECKED and is_well_formed(op) and op[0] not in AUTH_EXEMPT_KINDS


def _is_checkpoint(term: Any, leases: Any, convert: Any) -> bool:
    if type(leases) is not tuple or not _are_counts(term, convert) or convert > 1:
        return False
    return all(type(pair) is tuple and len(pair) == 2 and _are_int64(*pair) for pair in leases)


def _is_transaction(comparisons: Any, then: Any, otherwise: Any, *, large: bool = False) -> bool:
    try:
        transactions.check(comparisons, then, otherwise, large=large)
    except transactions.BadTransaction:
        return False
    return True


def _is_idempotency_token(idempotency_token: Any) -> bool:
    if type(idempotency_token) is bytes:
        return is_idempotency_key(idempotency_token)
    if type(idempotency_token) is not tuple or len(idempotency_token) != 3:
        return False
    session, sequence, floor = idempotency_token
    return type(session) is type(sequence) is type(floor) is int and session >= 0 and sequence >= 0 and floor >= 0


# -- limits


def _key_fits(key: bytes) -> bool:
    return 0 < len(key) <= limits.KEY_BYTES_MAX


def _ttl_fits(ttl_ms: int) -> bool:
    return limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX


def _put_fits(op: Op) -> bool:
    return _key_fits(op[1]) and len(op[2]) <= limits.VALUE_BYTES_MAX and (op[3] or 0) <= limits.REVISION_MAX


# -- permissions and feature levels that depend on the content


def _stream_permission(op: Op, _subject: Subject) -> Need:
    """The permission for a stream operation. The stream's name counts as a key; trimming also needs `delete`."""
    action, name, arguments = op[1:4]
    if action >= streams.GROUP_CREATE:
        return permissions.consumer(name)
    if action != streams.STREAM_ADD:
        return on_key(DELETE, name)
    return on_key(WRITE, name) if arguments[2] is None else all_of(on_key(WRITE, name), on_key(DELETE, name))


def _step_permission(step: steps.Step, subject: Subject) -> Need:
    """The permission for one step of an atomic batch that restores or deletes keys.

    Batches from the Redis server are not checked here: it authorizes each command before it builds the batch.
    """
    action, names, *arguments = step
    if action == steps.STREAM:
        return _stream_permission((OP_STREAM, arguments[0], names[0], arguments[1]), subject)
    if action == steps.CONSUME:
        return permissions.consumer(names[0])
    if action in (steps.PUT, steps.EXPIRE, steps.PUSH, steps.HASH_SET, steps.SET_ADD, steps.SCORE):
        return on_key(WRITE, names[0])
    return on_key(DELETE, names[0]) if action == steps.DELETE else permissions.never


def _transaction_permissions(op: Op, subject: Subject) -> Iterator[Need]:
    """The permissions for everything that a transaction compares, reads and changes, in both branches."""
    for comparison in op[1]:
        yield on_key(READ, comparison[1])
    for step in (*op[2], *op[3]):
        kind = step[0]
        if kind == OP_PUT:
            yield permissions.put(step[1], step[3])
        elif kind == STEP_GET:
            yield on_key(READ, step[1])
        elif kind == STEP_RANGE:
            yield on_range(READ, step[1], step[2])
        else:  # its fields begin like those of the operation of the same kind
            yield permission(step, subject)


def _auth_permission(op: Op, subject: Subject) -> Need:
    if op[1] != USER_PASSWORD:
        return permissions.admin
    of_user, record = op[2]
    return permissions.set_password(subject.user, of_user, has_password=subject.has_password(), removing=not record)


def _transaction_level(op: Op) -> int:
    own = 4 if any(comparison[0] == TARGET_CHANGE for comparison in op[1]) else 1
    writes = (step for step in (*op[2], *op[3]) if step[0] not in (STEP_GET, STEP_RANGE))
    return max([own, *(OPERATIONS[step[0]].feature_level(step) for step in writes)])


def _transaction_frees_room(op: Op) -> bool:
    """Whether both branches only read and delete."""
    return all(step[0] in (STEP_GET, STEP_RANGE) or frees_room(step) for step in (*op[2], *op[3]))


# Settings that were added after OP_SET itself.
_SETTING_LEVELS: Final = {STREAMS_BYTES_MAX: features.STREAMS, **dict.fromkeys(DATABASE_SETTINGS, features.DEADLINES)}


OPERATIONS: Final[dict[int, Operation]] = {
    OP_PUT: Operation(
        "put",
        well_formed=lambda key, value, condition: _is_put(key, value, None if condition == ANY_TYPE else condition),
        permission=lambda op, _: on_key(WRITE, op[1]),
        within_limits=_put_fits,
        idempotent=True,
        feature_level=lambda op: features.PUTS_OF_ANY_TYPE if op[3] == ANY_TYPE else 1,
    ),
    OP_PUT_LEASED: Operation(
        "put with a lease",
        well_formed=lambda key, value, condition, lease: _is_put(key, value, condition) and _is_lease(lease),
        permission=lambda op, _: permissions.put(op[1], op[4]),
        within_limits=_put_fits,
        idempotent=True,
    ),
    OP_PUT_TTL: Operation(
        "put with a lease of its own",
        well_formed=lambda key, value, condition, ttl_ms: _is_put(key, value, condition) and _is_positive(ttl_ms),
        permission=lambda op, _: all_of(on_key(WRITE, op[1]), permissions.lease),
        within_limits=lambda op: _put_fits(op) and _ttl_fits(op[4]),
        idempotent=True,
        feature_level=lambda _: features.KEY_TTL,
    ),
    OP_DELETE: Operation(
        "delete",
        well_formed=lambda key, condition: type(key) is bytes and _is_condition(condition),
        permission=lambda op, _: on_key(DELETE, op[1]),
        within_limits=lambda op: _key_fits(op[1]) and (op[2] or 0) <= limits.REVISION_MAX,
        idempotent=True,
        frees_room=_always,
    ),
    OP_DELETE_RANGE: Operation(
        "range delete",
        well_formed=lambda start, end: type(start) is bytes and (end is None or type(end) is bytes),
        permission=lambda op, _: on_range(DELETE, op[1], op[2]),
        within_limits=lambda op: len(op[1]) <= limits.KEY_BYTES_MAX and (op[2] is None or _key_fits(op[2])),
        idempotent=True,
        frees_room=_always,
    ),
    OP_TXN: Operation(
        "transaction",
        well_formed=_is_transaction,
        permission=lambda op, subject: all_of(*_transaction_permissions(op, subject)),
        idempotent=True,
        frees_room=_transaction_frees_room,
        feature_level=_transaction_level,
    ),
    OP_LARGE_TXN: Operation(
        "large transaction",
        well_formed=lambda *lists: _is_transaction(*lists, large=True),
        permission=lambda op, subject: all_of(*_transaction_permissions(op, subject)),
        frees_room=_transaction_frees_room,
        feature_level=lambda _: features.LARGE_TRANSACTIONS,
        result_bytes=lambda _: limits.BATCH_PART_BYTES_MAX,  # forwarded alone, so that its result fits into a frame
    ),
    OP_COMPACT: Operation(
        "compaction",
        well_formed=lambda revision: _are_counts(revision),
        permission=lambda *_: permissions.admin,
        frees_room=_always,
    ),
    OP_GRANT: Operation(
        "lease grant",
        well_formed=_is_positive,
        permission=lambda *_: permissions.lease,
        within_limits=lambda op: _ttl_fits(op[1]),
        idempotent=True,
    ),
    OP_REVOKE: Operation(
        "lease revocation",
        well_formed=lambda lease: _are_counts(lease),
        permission=lambda op, subject: permissions.revoke(subject, op[1]),
        permission_reads_state=True,
        idempotent=True,
        frees_room=_always,
    ),
    OP_EXPIRE: Operation(
        "lease expiry",
        well_formed=lambda term, leases: type(leases) is tuple and _are_counts(term, *leases),
        permission=lambda *_: permissions.never,
        frees_room=_always,
    ),
    OP_CHECKPOINT: Operation(
        "lease checkpoint",
        well_formed=_is_checkpoint,
        permission=lambda *_: permissions.never,
        frees_room=_always,
        feature_level=lambda _: features.DEADLINES,
    ),
    OP_EXPIRE_KEYS: Operation(
        "key expiry",
        well_formed=lambda count: _are_int64(count),
        permission=lambda *_: permissions.never,
        within_limits=lambda op: op[1] <= limits.KEYS_EXPIRED_AT_ONCE_MAX,
        frees_room=_always,
        feature_level=lambda _: features.DEADLINES,
    ),
    OP_OPEN_SESSION: Operation(
        "new session",
        well_formed=lambda: True,
        permission=lambda *_: permissions.any_user,
    ),
    OP_OPEN_SESSION_OF: Operation(
        "new session of a user",
        well_formed=is_name,
        permission=lambda op, subject: permissions.any_user if op[1] == subject.user else permissions.never,
        feature_level=lambda _: features.USER_SCOPES,
    ),
    OP_CLOSE_SESSION: Operation(
        "session close",
        well_formed=lambda session: _are_counts(session),
        permission=lambda op, subject: permissions.close_session(subject, op[1]),
        permission_reads_state=True,
        frees_room=_always,
    ),
    OP_SET: Operation(
        "change of a setting",
        well_formed=_is_setting,
        permission=lambda *_: permissions.admin,
        within_limits=lambda op: op[1] in ALL_SETTING_BOUNDS and ALL_SETTING_BOUNDS[op[1]].allow(op[2]),
        frees_room=_always,
        feature_level=lambda op: _SETTING_LEVELS.get(op[1], features.SETTINGS),
    ),
    OP_AUTH: Operation(
        "change of users or roles",
        well_formed=is_well_formed_auth,
        permission=_auth_permission,
        feature_level=lambda _: features.AUTH,
    ),
    OP_STREAM: Operation(
        "change of a stream",
        well_formed=streams.is_well_formed_stream,
        permission=_stream_permission,
        within_limits=lambda op: streams.within_bounds(*op[1:4], consumes=False),
        idempotent=True,
        frees_room=lambda op: op[1] in streams.FREEING_ACTIONS,
        feature_level=lambda _: features.STREAMS,
    ),
    OP_CONSUME: Operation(
        "delivery to a consumer",
        well_formed=streams.is_well_formed_consume,
        permission=lambda op, _: permissions.consumer(op[2]),
        within_limits=lambda op: streams.within_bounds(*op[1:4], consumes=True),
        feature_level=lambda _: features.STREAMS,
        result_bytes=lambda op: streams.response_bytes_max(op[1], op[3]),
    ),
    OP_ATOMIC_BATCH: Operation(
        "atomic batch",
        well_formed=steps.is_well_formed,
        permission=lambda op, subject: all_of(*(_step_permission(step, subject) for step in op[2])),
        within_limits=lambda op: steps.within_limits(op[1], op[2]),
        idempotent=True,
        frees_room=lambda op: steps.frees_room(op[2]),
        feature_level=lambda op: steps.feature_level(op[2]),
        result_bytes=lambda op: steps.result_bytes(op[2]),
    ),
    OP_CHECKED: Operation(
        "authorized operation",
        well_formed=_is_auth_checked_op,
        permission=lambda *_: permissions.never,  # the service layer adds it; a client cannot
        within_limits=lambda op: within_limits(op[2]),
        frees_room=lambda op: frees_room(op[2]),
        feature_level=lambda op: max(features.AUTH, required_level(op[2])),
    ),
}


# -- the columns, for one operation


def is_well_formed(op: Any) -> bool:
    """Whether `op`, which may be anything, is an operation that this build can apply."""
    if type(op) is not tuple or not op:
        return False
    kind, size = op[0], len(op)
    # Fast path for plain puts, of which there are tens of thousands a second.
    if kind == OP_PUT and size in (4, 5) and (op[3] is None or op[3] == ANY_TYPE):
        return type(op[1]) is bytes and type(op[2]) is bytes and (size == 4 or _is_idempotency_token(op[4]))
    row = OPERATIONS.get(kind) if type(kind) is int else None
    if row is None:
        return False
    fields = FIELDS[kind]
    if size != fields and not (size == fields + 1 and row.idempotent and _is_idempotency_token(op[fields])):
        return False
    return row.well_formed(*op[1:fields])


def within_limits(op: Op) -> bool:
    """Whether a well-formed operation is within the bounds for new requests."""
    return OPERATIONS[op[0]].within_limits(op)


def permission(op: Op, subject: Subject) -> Need:
    """The permission that `subject` needs to send `op`."""
    row = OPERATIONS.get(op[0])
    return permissions.never if row is None else row.permission(op, subject)


def frees_room(op: Op) -> bool:
    """Whether `op` counts as freeing space, so that it is accepted even while the store is full."""
    return OPERATIONS[op[0]].frees_room(op)


def required_level(op: Op) -> int:
    """The feature level that `op` needs."""
    level = OPERATIONS[op[0]].feature_level(op)
    return max(level, features.USER_SCOPES) if len(op) > FIELDS[op[0]] and features.is_user_scoped(op[-1]) else level


def op_bytes(op: Op) -> int:
    """The size of `op` in bytes, as counted against the size limits of log entries and queues."""
    kind = op[0]
    if kind == OP_CHECKED:
        return _OP_OVERHEAD_BYTES + op_bytes(op[2])
    fields = FIELDS[kind]
    if kind <= OP_DELETE:  # a put or a delete
        size = _OP_OVERHEAD_BYTES + len(op[1]) + (len(op[2]) if kind == OP_PUT else 0)
    else:
        size = _fields_bytes(op[:fields]) + OPERATIONS[kind].result_bytes(op)
    if len(op) > fields:
        idempotency_token = op[-1]
        size += _OP_OVERHEAD_BYTES + (len(idempotency_token) if type(idempotency_token) is bytes else 0)
    return size


def _fields_bytes(fields: Sequence[Any]) -> int:
    size = _OP_OVERHEAD_BYTES
    for field in fields:
        if type(field) is bytes:
            size += _FIELD_OVERHEAD_BYTES + len(field)
        else:
            size += _fields_bytes(field) if isinstance(field, (tuple, list)) else _FIELD_OVERHEAD_BYTES
    return size


# -- whole log entries

# (kind, whether it has no origin)
_VALID_ENTRY_SHAPES: Final = ((KIND_OPS, True), (KIND_HINTS, False), (KIND_CLOCK, True))


def check_command(command: Command) -> None:
    """Raises UnknownCommand unless this build can apply every part of `command`, or UnknownFeatureLevel if it
    raises the level too far. Called before any part is applied.
    """
    kind, ops, stamp, session, origin, clock = command
    if session is not None or (kind, origin is None) not in _VALID_ENTRY_SHAPES or (kind == KIND_CLOCK and ops):
        raise UnknownCommand(f"kind {kind!r} with session {session!r} and origin {origin!r} is not known to this build")
    if clock is not None and not (kind == KIND_OPS and type(clock.ms) is int and type(clock.resumed) is bool):
        raise UnknownCommand(f"malformed reading of the expiry clock {clock!r}")
    ms, counter, node, sequence = stamp
    if not (
        type(ms) is type(counter) is type(sequence) is int
        and type(node) is str
        and 0 <= ms <= _INT64_MAX
        and 0 <= counter <= _INT64_MAX
        and 0 <= sequence <= _INT64_MAX
    ):
        raise UnknownCommand(f"malformed stamp {stamp!r}")
    if type(ops) not in (list, tuple):
        raise UnknownCommand(f"operations of type {type(ops).__name__}")
    if origin is not None and not (
        type(origin.node) is str
        and 0 < len(origin.node) <= limits.NAME_CHARS_MAX
        and _are_counts(origin.epoch, origin.previous_epoch, origin.first_sequence)
        and _are_int64(origin.wall_ms)
        and origin.epoch
        and origin.first_sequence
    ):
        raise UnknownCommand(f"malformed origin {origin!r}")
    well_formed = is_well_formed if origin is None else is_well_formed_hint
    for op in ops:
        if not well_formed(op):
            if type(op) is tuple and op[:-1] == (OP_SET, FEATURE_LEVEL):
                features.check_known(op[-1])
            raise UnknownCommand(f"malformed or unknown operation {redact_op(op)}")


def is_well_formed_hint(op: Any) -> bool:
    """Whether `op` is a write at level ONE in the form that the log carries (`kvstore.model.commands`)."""
    if type(op) is not tuple or len(op) < 5 or type(op[1]) is not bytes:
        return False
    if op[0] == OP_PUT:
        if len(op) != 6 or type(op[2]) is not bytes:
            return False
    elif op[0] != OP_DELETE or len(op) != 5:
        return False
    ms, counter, idempotency_token = op[-3:]
    return _are_int64(ms, counter) and (idempotency_token is None or is_idempotency_key(idempotency_token))
