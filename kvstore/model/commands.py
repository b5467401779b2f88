"""Commands: what the log carries and the state machine applies.

One log entry carries one envelope `[v, kind, ops, stamp, session, origin]` in msgpack. A kind or version that this
build does not know must stop the node: skipping it would let replicas differ. There are three kinds.

**KIND_OPS**: the operations that arrived in one turn of the leader's loop, in the order of arrival; each is independent
and gets a revision of its own. They are plain tuples, because tens of thousands a second pass through here:

    (OP_PUT, key: bytes, value: bytes, condition: int | None [, token])
    (OP_DELETE, key: bytes, condition: int | None [, token])
    (OP_OPEN_SESSION,)                  its result's revision is the new session's number
    (OP_CLOSE_SESSION, session: int)
    (OP_PUT_LEASED, key: bytes, value: bytes, condition, lease: int [, token])
    (OP_TXN, comparisons, then, otherwise [, token])        see `kvstore.model.transactions`
    (OP_DELETE_RANGE, start: bytes, end: bytes | None [, token])
    (OP_GRANT, ttl_ms: int [, token])                       its result's revision is the new lease's id
    (OP_REVOKE, lease: int [, token])
    (OP_EXPIRE, term: int, leases: tuple of int)            ignored unless the entry has that term
    (OP_COMPACT, revision: int)                             forget the history up to it
    (OP_SET, name: str, value: int)                         a replicated setting, or the feature level; see `features`
    (OP_AUTH, action: int, arguments: tuple)                users, roles, keys; see `model.auth`. Holds secrets
    (OP_CHECKED, auth revision, operation)                  an operation that was authorized at that auth revision;
                                                            refused if the auth revision has changed since
    (OP_PUT_TTL, key: bytes, value: bytes, condition, ttl_ms: int [, token])    attaches the key to a new lease
    (OP_OPEN_SESSION_OF, user: str)                         a session that only this user may use
    (OP_STREAM, action: int, stream: bytes, arguments: tuple [, token])         see `kvstore.model.streams`
    (OP_CONSUME, action: int, stream: bytes, arguments: tuple)                  likewise
    (OP_ATOMIC_BATCH, guards, steps [, token])                       see `kvstore.model.steps`
    (OP_LARGE_TXN, comparisons, then, otherwise)            a transaction with higher bounds
    (OP_EXPIRE_KEYS, count: int)                            delete at most so many keys whose deadline has passed
    (OP_CHECKPOINT, term: int, ((lease, remaining_ms), ...), convert: 0 | 1)    see `kvstore.state.expiry`; void
                                                            unless the entry is of that term

From feature level 8 on, the envelope has a seventh member: a `ClockReading` (`kvstore.state.expiry_deadlines`).

`lease`: an id, 0 for none, -1 to keep the one that the key has. A plain put gives the key none. `condition`: None for
none; 0, the key must be absent; -1, it must exist; n > 0, its mod_revision must be n. The idempotency `token`
identifies a retry. It is an opaque idempotency key (bytes; that of a user is made by `user_scoped_key`), or (session,
sequence, floor), where `floor` is the lowest sequence that the session's owner still waits for.

From feature level 9 on, OP_PUT also takes the condition -2 (ANY_TYPE). It always holds, and the put then replaces a
collection or stream of that name, as SET does in Redis.

**KIND_HINTS**: writes that one node has acknowledged at level ONE, in its order, with the stamps that it gave them.
`origin` is (node, epoch, previous epoch, sequence of the first, the leader's wall clock in milliseconds).

    (OP_PUT, key, value, ms, counter, idempotency_key: bytes | None)
    (OP_DELETE, key, ms, counter, idempotency_key: bytes | None)

**KIND_CLOCK**: log time steps to the envelope's stamp (`kvstore.state.clock_steps`). It has no operations.

The envelope's `session` stays None: many clients share an envelope, so each operation carries its own session.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack

from kvstore.limits import AUTH_NAME_CHARS_MAX, IDEMPOTENCY_KEY_BYTES_MAX
from kvstore.model.packing import pack
from kvstore.model.primitives import Stamp

ENVELOPE_VERSION: Final = 1
KIND_OPS: Final = 0
KIND_HINTS: Final = 1
KIND_CLOCK: Final = 2

OP_PUT: Final = 0
OP_DELETE: Final = 1
OP_OPEN_SESSION: Final = 2
OP_CLOSE_SESSION: Final = 3
OP_PUT_LEASED: Final = 4
OP_TXN: Final = 5
OP_DELETE_RANGE: Final = 6
OP_GRANT: Final = 7
OP_REVOKE: Final = 8
OP_EXPIRE: Final = 9  # expire leases
OP_COMPACT: Final = 10
OP_SET: Final = 11  # change a replicated setting
OP_AUTH: Final = 12
OP_CHECKED: Final = 13  # wraps an operation whose permissions were checked
OP_PUT_TTL: Final = 14
OP_OPEN_SESSION_OF: Final = 15  # open a session for one user
OP_STREAM: Final = 16
OP_CONSUME: Final = 17
OP_ATOMIC_BATCH: Final = 18
OP_EXPIRE_KEYS: Final = 19
OP_CHECKPOINT: Final = 22  # store the remaining time of leases
OP_LARGE_TXN: Final = 30

NO_LEASE: Final = 0
KEEP_LEASE: Final = -1

# The tuple length of each kind of operation, without its idempotency token. See also `kvstore.model.operations`.
FIELDS: Final = {
    OP_PUT: 4,
    OP_DELETE: 3,
    OP_OPEN_SESSION: 1,
    OP_CLOSE_SESSION: 2,
    OP_PUT_LEASED: 5,
    OP_TXN: 4,
    OP_DELETE_RANGE: 3,
    OP_GRANT: 2,
    OP_REVOKE: 2,
    OP_EXPIRE: 3,
    OP_COMPACT: 2,
    OP_SET: 3,
    OP_AUTH: 3,
    OP_CHECKED: 3,
    OP_PUT_TTL: 5,
    OP_OPEN_SESSION_OF: 2,
    OP_STREAM: 4,
    OP_CONSUME: 4,
    OP_ATOMIC_BATCH: 3,
    OP_EXPIRE_KEYS: 2,
    OP_CHECKPOINT: 4,
    OP_LARGE_TXN: 4,
}

MUST_BE_ABSENT: Final = 0
MUST_EXIST: Final = -1
ANY_TYPE: Final = -2

Op = tuple[Any, ...]
IdempotencyToken = bytes | tuple[int, int, int]
"""Identifies the retries of a write: an opaque idempotency key, or (session, sequence, floor)."""


class UnknownCommand(Exception):
    """The log holds a command that this build cannot apply. The node must stop rather than skip it."""


class Origin(NamedTuple):
    """The source of a batch of hints (writes acknowledged at level ONE): the node, its epoch, and the first hint's
    sequence number.

    An epoch identifies one run of the node's process and is never 0; `previous_epoch` is 0 in a node's first run.
    `wall_ms` is the wall clock of the leader that appended the batch, which caps the hints' stamps.
    """

    node: str
    epoch: int
    previous_epoch: int
    first_sequence: int
    wall_ms: int = 0


class ClockReading(NamedTuple):
    """The value of the expiry clock when a log entry was created.

    `resumed` is set if the leader has restarted that clock after a downtime of the cluster.
    """

    ms: int
    resumed: bool = False


class Command(NamedTuple):
    """The decoded contents of a log entry. `session` is reserved. `origin` is set only for a batch of hints."""

    kind: int
    ops: Sequence[Op]
    stamp: Stamp
    session: Any = None
    origin: Origin | None = None
    clock: ClockReading | None = None


def put(
    key: bytes,
    value: bytes,
    condition: int | None = None,
    idempotency_token: IdempotencyToken | None = None,
    lease: int = NO_LEASE,
    ttl_ms: int = 0,
) -> Op:
    """Build an operation that puts `value` under `key`.

    The key is attached to `lease` or, with `ttl_ms`, to a new lease.
    """
    if ttl_ms:
        return with_token((OP_PUT_TTL, key, value, condition, ttl_ms), idempotency_token)
    if lease != NO_LEASE:
        return with_token((OP_PUT_LEASED, key, value, condition, lease), idempotency_token)
    return (
        (OP_PUT, key, value, condition)
        if idempotency_token is None
        else (OP_PUT, key, value, condition, idempotency_token)
    )


def delete(key: bytes, condition: int | None = None, idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that deletes `key`."""
    return with_token((OP_DELETE, key, condition), idempotency_token)


def delete_range(start: bytes, end: bytes | None, idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that deletes all keys in [start, end) at one revision. None as `end` means no upper bound."""
    return with_token((OP_DELETE_RANGE, start, end), idempotency_token)


def open_session(user: str = "") -> Op:
    """Build an operation that opens a session, restricted to `user` if one is given."""
    return (OP_OPEN_SESSION_OF, user) if user else (OP_OPEN_SESSION,)


def close_session(session: int) -> Op:
    """Build an operation that closes a session and drops its stored results."""
    return (OP_CLOSE_SESSION, session)


def grant(ttl_ms: int, idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that grants a new lease."""
    return with_token((OP_GRANT, ttl_ms), idempotency_token)


def revoke(lease: int, idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that revokes a lease and deletes the keys attached to it."""
    return with_token((OP_REVOKE, lease), idempotency_token)


def expire(term: int, leases: Sequence[int]) -> Op:
    """Build an operation that expires `leases`, which the leader of `term` has not seen renewed in time."""
    return (OP_EXPIRE, term, tuple(leases))


def expire_keys(count: int) -> Op:
    """Build an operation that deletes at most `count` expired keys.

    With 0, it only records the expiry clock in the log.
    """
    return (OP_EXPIRE_KEYS, count)


def checkpoint(term: int, leases: Sequence[tuple[int, int]], *, convert: bool = False) -> Op:
    """Build an operation by which the leader of `term` stores the remaining time of leases in the replicated state.

    `leases` has (lease id, milliseconds) pairs. With `convert`, a lease that only implements the time to live of a
    Redis key is replaced by a deadline on that key.
    """
    return (OP_CHECKPOINT, term, tuple(leases), int(convert))


def compact(revision: int) -> Op:
    """Build an operation that compacts the history up to `revision`."""
    return (OP_COMPACT, revision)


def set_setting(name: str, value: int) -> Op:
    """Build an operation that changes a replicated setting (`kvstore.model.settings`) or raises the feature level."""
    return (OP_SET, name, value)


def auth(action: int, *arguments: Any) -> Op:
    """Build an operation that changes users, roles or signing keys (`kvstore.model.auth`)."""
    return (OP_AUTH, action, arguments)


def stream(action: int, name: bytes, *arguments: Any, idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that changes a stream or its consumer groups (`kvstore.model.streams`)."""
    return with_token((OP_STREAM, action, name, arguments), idempotency_token)


def consume(action: int, name: bytes, *arguments: Any) -> Op:
    """Build an operation by which a group's consumer reads or claims events (`kvstore.model.streams`)."""
    return (OP_CONSUME, action, name, arguments)


def atomic_batch(guards: Sequence[Any], steps: Sequence[Any], idempotency_token: IdempotencyToken | None = None) -> Op:
    """Build an operation that applies `steps` together if all `guards` hold (`kvstore.model.steps`)."""
    return with_token((OP_ATOMIC_BATCH, tuple(guards), tuple(steps)), idempotency_token)


def checked(op: Op, auth_revision: int) -> Op:
    """Wrap `op`, which was authorized at `auth_revision`, so that it is refused if users or roles have changed since.

    If `auth_revision` is 0, `op` is returned unchanged.
    """
    return (OP_CHECKED, auth_revision, op) if auth_revision and op[0] != OP_CHECKED else op


def plain(op: Op) -> Op:
    """`op` without the OP_CHECKED wrapper that `checked` adds."""
    inner: Op = op[2] if op[0] == OP_CHECKED else op
    return inner


def redact_op(op: Any) -> str:
    """`op` as text for a message, without passwords or signing keys."""
    inner = op[2] if type(op) is tuple and len(op) == 3 and op[0] == OP_CHECKED else op
    if type(inner) is tuple and inner and inner[0] == OP_AUTH:
        return f"({OP_AUTH}, {inner[1] if len(inner) > 1 and type(inner[1]) is int else '?'}, ...)"
    return str(inner)[:200]


def redact_command(data: bytes) -> str:
    """An encoded envelope as text for a message, without passwords or signing keys."""
    try:
        ops = decode(data).ops
        secret = any(redact_op(op).startswith(f"({OP_AUTH},") for op in ops)
    except (UnknownCommand, TypeError):
        secret = False
    if secret:
        return f"{len(data)} bytes that hold secrets"
    return repr(data[:200])


def with_token(op: Op, idempotency_token: IdempotencyToken | None) -> Op:
    """`op` with `idempotency_token` appended, unless that is None."""
    return op if idempotency_token is None else (*op, idempotency_token)


def user_scoped_key(user: str, key: bytes) -> bytes:
    """An idempotency key scoped to `user`, so that the keys of different users never collide."""
    return b"\0%b\0%b" % (user.encode(), key)


def unscoped_key(key: bytes) -> bytes:
    """An idempotency key without its user scope; `key` itself if it has none."""
    return key.split(b"\0", 2)[2] if key[:1] == b"\0" and key.count(b"\0") > 1 else key


def is_idempotency_key(key: Any) -> bool:
    """Whether this is a valid idempotency key, scoped to a user or not."""
    if type(key) is not bytes or not 0 < len(key) <= IDEMPOTENCY_KEY_BYTES_MAX + AUTH_NAME_CHARS_MAX + 2:
        return False
    return len(key) <= IDEMPOTENCY_KEY_BYTES_MAX or len(unscoped_key(key)) <= IDEMPOTENCY_KEY_BYTES_MAX


def split_token(op: Op) -> tuple[Op, IdempotencyToken | None]:
    """Split an operation into its body and its idempotency token, which may be None."""
    fields = FIELDS[op[0]]
    return (op, None) if len(op) == fields else (op[:fields], op[fields])


def has_token(op: Op) -> bool:
    """Whether `op` has an idempotency token, so that it is applied once however often it is proposed."""
    if op[0] == OP_CHECKED:
        op = op[2]
    return len(op) > FIELDS[op[0]]


def request_digest(kind: int, key: bytes, value: bytes, condition: int | None) -> int:
    """A 64-bit hash of a put or delete. It detects a different request that reuses an idempotency key."""
    request = b"%d %d %d %b%b" % (kind, -2 if condition is None else condition, len(key), key, value)
    return int.from_bytes(blake2b(request, digest_size=8).digest(), "little")


def op_digest(op: Op) -> int:
    """A 64-bit hash of an operation of any kind, like `request_digest`. `op` must not include its idempotency token."""
    kind = op[0]
    if kind == OP_PUT:
        return request_digest(OP_PUT, op[1], op[2], op[3])
    if kind == OP_DELETE:
        return request_digest(OP_DELETE, op[1], b"", op[2])
    return int.from_bytes(blake2b(pack(op), digest_size=8).digest(), "little")


def encode(ops: list[Op], stamp: Stamp, clock: ClockReading | None = None) -> bytes:
    """Encode independent operations as the command of one log entry."""
    envelope = (ENVELOPE_VERSION, KIND_OPS, ops, tuple(stamp), None, None)
    return pack(envelope if clock is None else (*envelope, clock))


def encode_hints(ops: list[Op], stamp: Stamp, origin: Origin) -> bytes:
    """Encode a batch of hints (writes acknowledged at level ONE) as the command of one log entry."""
    packed: bytes = msgpack.packb((ENVELOPE_VERSION, KIND_HINTS, ops, tuple(stamp), None, tuple(origin)))
    return packed


def encode_clock_step(stamp: Stamp) -> bytes:
    """Encode the command of a log entry that sets log time to `stamp`."""
    packed: bytes = msgpack.packb((ENVELOPE_VERSION, KIND_CLOCK, (), tuple(stamp), None, None))
    return packed


def decode(data: bytes) -> Command:
    """Decode the command of a log entry. Raises UnknownCommand if it is malformed, or of an unknown version or kind."""
    try:
        version, kind, ops, stamp, session, origin, *more = msgpack.unpackb(data, use_list=False, strict_map_key=True)
        stamp = Stamp(*stamp)
        if origin is not None:
            origin = Origin(*origin)
        clock = None
        if more:
            (reading,) = more
            clock = ClockReading(*reading)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise UnknownCommand(f"not a command envelope: {error}") from error
    if version != ENVELOPE_VERSION or kind not in (KIND_OPS, KIND_HINTS, KIND_CLOCK):
        raise UnknownCommand(f"command version {version!r}, kind {kind!r} is not known to this build")
    return Command(kind, ops, stamp, session, origin, clock)
