"""The errors of etcd's API: gRPC status codes, and the exact messages that clients match."""

from enum import IntEnum
from typing import Final

from kvstore import errors as of_store
from kvstore.errors import KvError


class Code(IntEnum):
    """The gRPC status codes that etcd's API uses."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16

    @property
    def go_name(self) -> str:
        """As gRPC for Go spells it."""
        special = {Code.OK: "OK", Code.CANCELLED: "Canceled"}
        return special.get(self) or self.name.title().replace("_", "")


class EtcdError(Exception):
    """The error status of a call."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text

    @property
    def status(self) -> str:
        """The status as Go formats it. Clients match this text in the cancel reason of a watch."""
        return f"rpc error: code = {self.code.go_name} desc = {self.text}"


Status = tuple[Code, str]

KEY_EMPTY: Final = (Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
KEY_NOT_FOUND: Final = (Code.INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED: Final = (Code.INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED: Final = (Code.INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPS: Final = (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
DUPLICATE_KEY: Final = (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
INVALID_SORT: Final = (Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")
COMPACTED: Final = (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION: Final = (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
NO_SPACE: Final = (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
LEASE_NOT_FOUND: Final = (Code.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_TTL_TOO_LARGE: Final = (Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
MEMBER_NOT_FOUND: Final = (Code.NOT_FOUND, "etcdserver: member not found")
LEARNER_NOT_READY: Final = (
    Code.FAILED_PRECONDITION,
    "etcdserver: can only promote a learner member which is in sync with leader",
)
NOT_LEARNER: Final = (Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member")
BAD_TRANSFEREE: Final = (Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
REQUEST_TOO_LARGE: Final = (Code.INVALID_ARGUMENT, "etcdserver: request is too large")
TOO_MANY_REQUESTS: Final = (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
USER_EXISTS: Final = (Code.FAILED_PRECONDITION, "etcdserver: user name already exists")
USER_EMPTY: Final = (Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
USER_NOT_FOUND: Final = (Code.FAILED_PRECONDITION, "etcdserver: user name not found")
ROLE_EXISTS: Final = (Code.FAILED_PRECONDITION, "etcdserver: role name already exists")
ROLE_NOT_FOUND: Final = (Code.FAILED_PRECONDITION, "etcdserver: role name not found")
ROLE_EMPTY: Final = (Code.INVALID_ARGUMENT, "etcdserver: role name is empty")
ROLE_NOT_GRANTED: Final = (Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user")
ROOT_MISSING: Final = (Code.FAILED_PRECONDITION, "etcdserver: root user does not exist")
AUTH_FAILED: Final = (Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")
PERMISSION_NOT_GIVEN: Final = (Code.INVALID_ARGUMENT, "etcdserver: permission not given")
PERMISSION_NOT_GRANTED: Final = (Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role")
PERMISSION_DENIED: Final = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
AUTH_NOT_ENABLED: Final = (Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
INVALID_TOKEN: Final = (Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
AUTH_OLD: Final = (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")
NO_LEADER: Final = (Code.UNAVAILABLE, "etcdserver: no leader")
LEADER_CHANGED: Final = (Code.UNAVAILABLE, "etcdserver: leader changed")
NOT_CAPABLE: Final = (Code.FAILED_PRECONDITION, "etcdserver: not capable")
OUTDATED: Final = (Code.UNAVAILABLE, "etcdserver: the users and roles of this member may be out of date")
LOG_IN_AGAIN: Final = (Code.UNAVAILABLE, "etcdserver: the credentials of this stream are no longer valid; log in again")
STOPPED: Final = (Code.UNAVAILABLE, "etcdserver: server stopped")
TIMED_OUT: Final = (Code.UNAVAILABLE, "etcdserver: request timed out")
CANCELLED: Final = (Code.CANCELLED, "etcdserver: request canceled")
CORRUPT: Final = (Code.DATA_LOSS, "etcdserver: corrupt cluster")
INTERNAL: Final = (Code.INTERNAL, "etcdserver: the server failed; see its log")

_OF_STORE: Final[dict[type[KvError], Status]] = {
    of_store.Unauthenticated: INVALID_TOKEN,
    of_store.Forbidden: PERMISSION_DENIED,
    of_store.LeaseNotFound: LEASE_NOT_FOUND,
    of_store.Compacted: COMPACTED,
    of_store.TooLarge: REQUEST_TOO_LARGE,
    of_store.KeyTooLong: REQUEST_TOO_LARGE,
    of_store.Overloaded: TOO_MANY_REQUESTS,
    of_store.TooManyTries: TOO_MANY_REQUESTS,
    of_store.Divergence: CORRUPT,
    of_store.Discarded: LEADER_CHANGED,
    of_store.UpgradeIncomplete: NOT_CAPABLE,
    of_store.AuthChanged: AUTH_OLD,
    of_store.NodeOutdated: OUTDATED,
    of_store.Unavailable: NO_LEADER,
    of_store.DeadlineExceeded: TIMED_OUT,
    of_store.StorageFull: NO_SPACE,
}
# Reversed, so that the first of several errors with one message wins.
_BY_TEXT: Final = {text: kind for kind, (_, text) in reversed(_OF_STORE.items())}
_WITH_DETAIL: Final[dict[type[KvError], Code]] = {
    of_store.BadRequest: Code.INVALID_ARGUMENT,
    of_store.MembershipRefused: Code.FAILED_PRECONDITION,
    of_store.WrongType: Code.FAILED_PRECONDITION,
    of_store.AuthRefused: Code.FAILED_PRECONDITION,
    of_store.AuthNotFound: Code.FAILED_PRECONDITION,
}


def of_error(error: KvError | EtcdError) -> EtcdError:
    """The etcd error for an error of the store."""
    error.__traceback__ = None  # its frames may reference the error, and the values of the write
    if isinstance(error, EtcdError):
        return error
    for kind in type(error).__mro__:
        if kind in _OF_STORE:
            return EtcdError(*_OF_STORE[kind])
        if kind in _WITH_DETAIL:
            return EtcdError(_WITH_DETAIL[kind], f"etcdserver: {error.detail}")
    return EtcdError(*INTERNAL)


def of_stream_error(error: KvError | EtcdError) -> EtcdError:
    """Like `of_error`, for a stream that began with valid credentials.

    If they have lapsed, it ends as Unavailable: only then does Go's client log in again and resume. A client that
    cannot log in is refused on its next stream.
    """
    failed = of_error(error)
    if (failed.code, failed.text) in (USER_EMPTY, INVALID_TOKEN, AUTH_OLD):
        return EtcdError(*LOG_IN_AGAIN)
    return failed


def to_store_error(text: str, *, read: bool) -> KvError | None:
    """The store's error for this message of etcd, or None. `read`: the request changed nothing."""
    kind = _BY_TEXT.get(text)
    return None if kind is None else kind(text, read=read)


def too_large(size: int, size_max: int) -> Status:
    """gRPC's status for a response that is too large."""
    return Code.RESOURCE_EXHAUSTED, f"grpc: trying to send message larger than max ({size} vs. {size_max})"


def unimplemented(what: str) -> EtcdError:
    """The error for an etcd feature that this store lacks."""
    return EtcdError(Code.UNIMPLEMENTED, f"etcdserver: {what}; see docs/guides/etcd.md")
