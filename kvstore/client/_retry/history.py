"""Whether a failed operation may be retried, and which error it ends with. The rules are in failover.py."""

from typing import Final

from kvstore import limits
from kvstore.client.transport import AttemptFailed, Broken, NotSent, QueueTimedOut
from kvstore.errors import (
    CannotConnect,
    ConnectionLost,
    DeadlineExceeded,
    IdempotencyExpired,
    InternalError,
    KvError,
    LocalError,
    MembersUnreachable,
    NoQuorum,
    NotAVoter,
    Overloaded,
    RouteNotFound,
    StorageFull,
    UpgradeIncomplete,
)

_SETTLED: Final = (NotSent, NoQuorum, MembersUnreachable, StorageFull, NotAVoter, UpgradeIncomplete)
"""The failures that waiting will not change (rule 7)."""
_FOREIGN: Final = (InternalError,)
"""The failures of an endpoint that is not a working node, such as a proxy."""
_ONLY_ENDPOINT_TRIES: Final = 3

NO_SESSION: Final = "no session could be opened"
"""The beginning of the client's own error for an opening that has timed out or lost its connection."""


class History:
    """The failed attempts of one operation, and the error that describes them best.

    A write is `named` if it has a session sequence or an idempotency key: it is applied once, however often it is sent.
    """

    __slots__ = ("_endpoints", "_named", "_problem", "_seen", "_settled_count", "_unknown", "_write")

    def __init__(self, endpoints: tuple[str, ...], *, write: bool, named: bool) -> None:
        self._endpoints = endpoints
        self._write = write
        self._named = named
        self._settled_count = 0  # consecutive failures that waiting will not change
        self._seen: dict[str, AttemptFailed] = {}  # by endpoint, if its last attempt got no response
        self._problem: KvError | None = None  # the last error that was received
        self._unknown: KvError | ConnectionLost | None = None  # the last failure that left the outcome unknown

    @property
    def outcome_unknown(self) -> bool:
        """Whether an attempt of this write may have taken effect, or may still."""
        return self._unknown is not None

    def record(self, endpoint: str, failure: KvError | AttemptFailed) -> None:
        """Records the failure if another attempt is allowed, and raises otherwise (rules 1 to 5)."""
        if isinstance(failure, KvError):
            self._seen.pop(endpoint, None)
            self._record_error(failure)
            return

        self._seen[endpoint] = failure
        if not self._write or isinstance(failure, NotSent):
            return

        if isinstance(failure, Broken):
            self._unknown = ConnectionLost(f"{endpoint}: {failure}")
        else:
            self._unknown = DeadlineExceeded(f"{endpoint} did not respond before the deadline")
        if not self._named:
            raise self._unknown from failure

    def _record_error(self, failure: KvError) -> None:
        """Record an error response. Returns if another attempt is allowed, and raises the final error otherwise."""
        if self._problem is None or not failure.detail.startswith(NO_SESSION):  # a node's refusal says more
            self._problem = failure
        if isinstance(failure, IdempotencyExpired):
            if not self.outcome_unknown:
                failure.outcome = "not_applied"
            raise failure
        if failure.retry_safe:
            return
        if isinstance(failure, _FOREIGN) and failure.outcome in (None, "not_applied"):
            return  # it had no effect, and another endpoint may be a working node

        if failure.outcome == "unknown":
            self._unknown = failure
            if self._named:
                return  # a retry cannot apply it twice (rule 2)
        elif self._unknown is not None and failure.outcome != "committed" and not is_result(failure):
            # The refusal of a retry says nothing about the earlier attempt (rule 4).
            raise self._unknown from failure
        raise failure

    def settled(self, failure: KvError | AttemptFailed) -> bool:
        """Count this failure, and return whether waiting will no longer change the result (rule 7)."""
        if isinstance(failure, KvError) and (failure.retry_after_s or 0) > limits.TIMEOUT_MS_MAX / 1000:
            return True
        if names_are_full(failure) and not self.outcome_unknown:
            return True

        final_types = _FOREIGN if self.outcome_unknown else _SETTLED + _FOREIGN
        is_final = isinstance(failure, final_types) and not isinstance(failure, QueueTimedOut)
        self._settled_count = self._settled_count + 1 if is_final else 0
        return self._settled_count >= limits.RETRY_SETTLED_ROUNDS_MAX * round_length(self._endpoints)

    def final_error(self) -> KvError | LocalError:
        """The error to raise when no further attempt is allowed: a node's error, or else the connection failures."""
        if self._unknown is not None:
            if self._problem is not None and self._problem is not self._unknown:
                self._unknown.add_note(f"A retry failed with: {self._problem.detail}.")
            return self._unknown
        if self._problem is not None:
            return self._problem

        unresponsive = [endpoint for endpoint in self._endpoints if endpoint in self._seen]
        reasons = "; ".join(f"{endpoint}: {self._seen[endpoint]}" for endpoint in unresponsive)
        if all(isinstance(failure, NotSent) for failure in self._seen.values()):
            return CannotConnect(reasons)
        return DeadlineExceeded(f"no endpoint responded before the deadline ({reasons})", read=True)


def round_length(endpoints: tuple[str, ...]) -> int:
    """The attempts of one round (rule 6). Behind an only endpoint, each new connection may reach another node."""
    return len(endpoints) if len(endpoints) > 1 else _ONLY_ENDPOINT_TRIES


def is_result(error: KvError) -> bool:
    """Whether `error` is about the stored data: absent, conflicting, gone, or not as the condition requires. It then
    comes from the state machine, which gives every attempt of a named write the same result (rule 4).
    """
    return error.status in (404, 409, 410, 412) and not isinstance(error, RouteNotFound)


def names_are_full(failure: object) -> bool:
    """Whether the write would be accepted without its idempotency key (rule 9)."""
    return isinstance(failure, Overloaded) and failure.names_full
