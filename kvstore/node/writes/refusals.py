"""The error that a client gets for each status with which the state machine refuses an operation."""

from collections.abc import Callable
from typing import Final

from kvstore.errors import (
    AuthChanged,
    AuthNotFound,
    AuthRefused,
    BadRequest,
    Compacted,
    EventIdLow,
    EventNotPending,
    GroupExists,
    IdempotencyConflict,
    IdempotencyExpired,
    KvError,
    LeaseNotFound,
    NotFound,
    Overloaded,
    PreconditionFailed,
    StreamFull,
    StreamNotFound,
    TooLarge,
)
from kvstore.model import commands, settings
from kvstore.model.commands import Op
from kvstore.model.primitives import Level
from kvstore.model.results import (
    AUTH_NOT_FOUND,
    AUTH_OLD,
    AUTH_REFUSED,
    COMPACTED,
    EVENT_ID_LOW,
    EVENT_NOT_PENDING,
    EXPIRED,
    FULL,
    GROUP_EXISTS,
    IDEMPOTENCY_CONFLICT,
    INVALID,
    LEASE_NOT_FOUND,
    NOT_FOUND,
    PRECONDITION_FAILED,
    STREAM_BOUNDS,
    STREAM_FULL,
    STREAM_NOT_FOUND,
    SUPERSEDED,
    TOO_LARGE,
    WRONG_TYPE,
    OpResult,
)
from kvstore.node.base.type_errors import wrong_type


class SessionFull(Overloaded):
    """The session holds too many answers. The write may succeed as soon as it is sent with a higher floor."""


def refusal(result: OpResult, level: Level, leader: str | None, *, of: Op | None = None) -> KvError | None:
    """The client's error for `result`; None if the operation succeeded or had nothing to do.

    The optional argument `of` is the operation that produced `result`. An absent key counts as an error only if that
    operation is a delete.
    """
    if result.status == NOT_FOUND and of is not None and isinstance(commands.plain(of), commands.Delete):
        return NotFound("the key is absent", level=level, leader=leader)
    if result.status == COMPACTED and of is not None:
        op = commands.plain(of)
        if isinstance(op, commands.Compact) and op.revision > result.revision:
            return Compacted(f"revision {op.revision} has not been reached yet", level=level, leader=leader)

    explain = _ERRORS_BY_STATUS.get(result.status)
    if explain is None:
        return None
    error = explain(result)
    error.level = level
    error.leader = leader
    return error


_LIMIT_DESCRIPTIONS: Final = {
    settings.LEASES_MAX: "leases",
    settings.SESSIONS_MAX: "sessions",
    settings.SESSION_ANSWERS_MAX: "unconfirmed answers of this session",
    settings.ANSWERS_MAX: "unconfirmed answers of all sessions",
    settings.KEPT_ANSWERS_BYTES_MAX: "bytes of kept answers",
    settings.IDEMPOTENCY_KEYS_MAX: "idempotency keys",
    settings.STREAMS_BYTES_MAX: "bytes of events",
    "streams_max": "streams; delete unused ones",
    "stream_groups_max": "groups of this stream; delete unused ones",
    "stream_consumers_max": "consumers in this group; claim the pending events of former ones, and delete them",
    "stream_pending_max": "pending events in this group; acknowledge them, or claim those of former consumers",
}


def _describe_exceeded_limit(result: OpResult, fallback: str) -> str:
    """The error message for the exceeded limit that `result` names.

    Older versions do not name the limit. The message then uses `fallback`, a text that lists all possible limits.
    """
    setting = result.detail.decode()
    if setting == STREAM_BOUNDS:
        return "the stream is full and a group still needs its oldest event"
    message = f"there are too many {_LIMIT_DESCRIPTIONS.get(setting, fallback)}"
    # The other limits are fixed, so their names would send an operator looking for a setting in vain.
    return f"{message} ({setting})" if setting in settings.ALL_SETTING_BOUNDS else message


def _table_full(result: OpResult) -> Overloaded:
    detail = _describe_exceeded_limit(result, "leases, sessions, answers or idempotency keys")
    if result.detail.decode() == settings.SESSION_ANSWERS_MAX:
        return SessionFull(detail)
    return Overloaded(detail, retry_after_s=5.0)


def _precondition_failed(result: OpResult) -> PreconditionFailed:
    detail = f"the key's mod_revision is {result.revision}" if result.revision else "the key is absent"
    error = PreconditionFailed(detail)
    error.revision = result.revision
    return error


_ERRORS_BY_STATUS: Final[dict[int, Callable[[OpResult], KvError]]] = {
    PRECONDITION_FAILED: _precondition_failed,
    SUPERSEDED: lambda _: IdempotencyConflict(
        "this idempotency key belongs to a write at level one that was superseded and changed nothing; use a new key"
    ),
    IDEMPOTENCY_CONFLICT: lambda _: IdempotencyConflict(
        "this idempotency key was already used for a different request"
    ),
    EXPIRED: lambda _: IdempotencyExpired(
        "the session has expired, or this write was already answered and its result is no longer kept"
    ),
    FULL: _table_full,
    TOO_LARGE: lambda result: TooLarge(
        f"one operation would change, attach or read too much ({result.amount:,}); do it in smaller parts"
    ),
    LEASE_NOT_FOUND: lambda _: LeaseNotFound("there is no such lease: it has expired, was revoked, or never existed"),
    AUTH_OLD: lambda result: AuthChanged(f"users or roles have changed; the auth revision is {result.revision}"),
    AUTH_REFUSED: lambda result: AuthRefused(result.detail.decode()),
    AUTH_NOT_FOUND: lambda result: AuthNotFound(result.detail.decode()),
    STREAM_NOT_FOUND: lambda result: StreamNotFound(
        f"there is no such {'consumer group' if result.is_group_missing else 'stream'}"
    ),
    STREAM_FULL: lambda result: StreamFull(
        _describe_exceeded_limit(result, "streams, groups, consumers, events or pending events")
    ),
    GROUP_EXISTS: lambda _: GroupExists("the stream has a group of this name already"),
    EVENT_ID_LOW: lambda _: EventIdLow("the id of a new event must be above that of the last one"),
    EVENT_NOT_PENDING: lambda _: EventNotPending("an event to be acknowledged is not pending"),
    WRONG_TYPE: wrong_type,
    INVALID: lambda _: BadRequest("an argument of this write is invalid"),
    COMPACTED: lambda result: Compacted(f"the history is already compacted up to revision {result.revision}"),
}
