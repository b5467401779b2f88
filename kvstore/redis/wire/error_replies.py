"""Error replies. The first word of each, after any LOADING, is stable, so that programs can branch on it.

The outcome takes precedence over the cause. A write whose outcome is unknown is UNKNOWNOUTCOME, whatever went wrong,
and one that is committed but missed its level is LEVELNOTMET. After any other error, the write was not applied.
"""

from typing import Final

from kvstore import limits
from kvstore.errors import (
    AuthChanged,
    AuthNotFound,
    AuthRefused,
    BadRequest,
    Compacted,
    DeadlineExceeded,
    Discarded,
    Divergence,
    EventIdLow,
    EventNotPending,
    Forbidden,
    GroupExists,
    IdempotencyConflict,
    IdempotencyExpired,
    InternalError,
    KeyTooLong,
    KvError,
    LeaseNotFound,
    MembershipRefused,
    MembersUnreachable,
    MethodNotAllowed,
    NodeOutdated,
    NoLeader,
    NoQuorum,
    NotAVoter,
    NotFound,
    Outcome,
    Overloaded,
    PreconditionFailed,
    RouteNotFound,
    StorageFull,
    StreamFull,
    StreamNotFound,
    TooLarge,
    TooManyTries,
    Unauthenticated,
    Unavailable,
    UpgradeIncomplete,
    WrongType,
)
from kvstore.model import steps
from kvstore.redis.wire.replies import Error, Reply, error
from kvstore.state.effects.steps import ELEMENTS_MAX, RENAMED_EVENTS_MAX, RESULTS_BYTES_MAX

UNKNOWN_OUTCOME: Final = "UNKNOWNOUTCOME"
LEVEL_NOT_MET: Final = "LEVELNOTMET"
LOADING: Final = "LOADING"
TOO_MANY_CLIENTS: Final = "ERR max number of clients reached"
"""Client libraries compare the whole text."""

# These errors go away without an operator. TooManyTries is left out, because retries would prolong the lockout.
_TRANSIENT: Final = frozenset(
    (Unavailable, NoQuorum, NoLeader, NodeOutdated, Discarded, AuthChanged, DeadlineExceeded, Overloaded)
)

PREFIXES: Final[dict[type[KvError], str]] = {
    BadRequest: "ERR",
    Unauthenticated: "WRONGPASS",
    Forbidden: "NOPERM",
    AuthNotFound: "ERR",
    AuthRefused: "ERR",
    AuthChanged: "AUTHCHANGED",
    TooManyTries: "OVERLOADED",
    NotFound: "ERR",
    RouteNotFound: "ERR",
    MethodNotAllowed: "ERR",
    MembershipRefused: "ERR",
    PreconditionFailed: "CONTENDED",
    IdempotencyConflict: "ERR",
    IdempotencyExpired: "ERR",
    LeaseNotFound: "LEASENOTFOUND",
    Compacted: "COMPACTED",
    StreamNotFound: "NOGROUP",
    StreamFull: "STREAMFULL",
    GroupExists: "BUSYGROUP",
    EventIdLow: "ERR",
    EventNotPending: "ERR",
    WrongType: "WRONGTYPE",
    TooLarge: "TOOLARGE",
    KeyTooLong: "TOOLARGE",
    Overloaded: "OVERLOADED",
    InternalError: "INTERNAL",
    Divergence: "DIVERGENCE",
    NoQuorum: "NOQUORUM",
    NoLeader: "NOLEADER",
    NodeOutdated: "NOLEADER",
    Unavailable: "NOLEADER",
    MembersUnreachable: "MEMBERSUNREACHABLE",
    Discarded: "DISCARDED",
    NotAVoter: "READONLY",
    UpgradeIncomplete: "UPGRADEINCOMPLETE",
    DeadlineExceeded: "TIMEOUT",
    StorageFull: "STORAGEFULL",
}

# What each prefix tells a client, in the order of the page (docs/reference/redis-commands.md).
MEANINGS: Final = {
    "ERR": "the command is unknown, not supported, malformed or out of bounds; nothing was applied",
    UNKNOWN_OUTCOME: "the write may or may not have taken effect, or may yet, even if a read does not show it",
    LEVEL_NOT_MET: "at level `all`: the write is committed and stays, but is not known to be on every voter",
    "NOQUORUM": "a majority of the voters cannot be reached; nothing was applied",
    "NOLEADER": "there is no leader at the moment; nothing was applied",
    "MEMBERSUNREACHABLE": "level `all`, and a voter cannot be reached; nothing was applied",
    "DISCARDED": "another leader's entry took the write's place in the log; nothing was applied, nor will it be",
    "TIMEOUT": "a read was not confirmed in time",
    "READONLY": "a removed or fenced node, or level `one` at a non-voter: try another node",
    "LEVELONE": "the command, or one of its options, needs a majority, and the connection is at level `one`: send "
    "`KV.LEVEL quorum`",
    "CONTENDED": "other nodes' clients kept changing the same keys, or a key was busy for too long; nothing "
    "was applied",
    "OVERLOADED": "the bound that the error names was reached; nothing was applied; try again in a moment",
    "TOOLARGE": "a key, value, command, transaction or answer is above its bound; nothing was applied",
    "WRONGTYPE": "the key holds a value of another type; nothing was applied",
    "NOGROUP": "there is no such stream, or it has no such group",
    "BUSYGROUP": "the stream has a group of this name already",
    "STREAMFULL": "a stream is full while a group still needs its oldest event, or all events together take too much "
    "room; nothing was applied",
    "STORAGEFULL": "the store or the database is full, in memory or on disk; reads still work, and usually deletes",
    "LEASENOTFOUND": "the time to live ended while it was being set; nothing was applied",
    "UPGRADEINCOMPLETE": "the operation needs a higher feature level; nothing was applied",
    "COMPACTED": "the requested revision is older than the history that is kept",
    "DIVERGENCE": "replicas hold different content: an alarm is raised, no answer is given",
    "INTERNAL": "an internal server error; a write was not applied",
    "NOAUTH": "auth is enabled, and this connection has not authenticated, or its token has expired",
    "WRONGPASS": "the user, the password or the token is invalid",
    "NOPERM": "the user may not do this with this key; nothing was applied",
    "AUTHCHANGED": "users or roles changed while the command ran; nothing was applied",
    "NOSCRIPT": "this node does not have the script: send it with `EVAL` or `SCRIPT LOAD`",
    "EXECABORT": "`EXEC` of a transaction in which a command was refused; nothing was applied",
    "NOPROTO": "`HELLO` with another protocol than 2 or 3",
    LOADING: "precedes a [transient error](redis.md#errors); nothing was applied",
}

# The error class for each prefix: the first in PREFIXES that has it, or one named here.
_CLASS_BY_PREFIX: Final[dict[str, type[KvError]]] = {
    **{prefix: error for error, prefix in reversed(PREFIXES.items())},
    UNKNOWN_OUTCOME: DeadlineExceeded,
    LEVEL_NOT_MET: DeadlineExceeded,
    "LEVELONE": BadRequest,
    "CONTENDED": Overloaded,
    "NOAUTH": Unauthenticated,
    "NOSCRIPT": BadRequest,
    "EXECABORT": BadRequest,
    "NOPROTO": BadRequest,
    LOADING: NoLeader,
}


class CommandError(Exception):
    """A command that is refused by the Redis server itself: nothing was applied."""

    def __init__(self, text: str, prefix: str = "ERR", cause: type[Exception] | None = None) -> None:
        super().__init__(text)
        self.reply = error(prefix, text, cause)


def wrong_number(command: str) -> CommandError:
    """Redis' error for a wrong number of arguments."""
    return CommandError(f"wrong number of arguments for '{command}' command")


def syntax_error() -> CommandError:
    """Redis' error for invalid options."""
    return CommandError("syntax error")


def too_large(text: str) -> CommandError:
    """The error for something that exceeds a limit."""
    return CommandError(text, "TOOLARGE")


def reply_too_large() -> CommandError:
    """The error for a reply above its bound."""
    return too_large(f"the values of one answer have {limits.REDIS_REPLY_BYTES_MAX:,} bytes at most")


def above_budget() -> CommandError:
    """The error for a range of events that does not fit into the clients' memory budget."""
    return too_large("the events do not fit into the memory for clients (buffer_bytes_max); read them with COUNT")


class TooMuchWork(CommandError):
    """A transaction or script would keep the nodes busy for too long (`kvstore.state.effects.work`)."""

    def __init__(self) -> None:
        super().__init__(
            "the transaction or script changes or searches too many elements; nothing was applied; send its commands "
            "in smaller transactions",
            "TOOLARGE",
        )


def code_of(reply: Error) -> str:
    """The first word of an error, for metrics and the audit log. ERR for one that a script has made up."""
    if reply.cause is NodeOutdated:
        return LOADING  # its prefix is NOLEADER, but `is_refusal` must recognize it
    word = reply.split(b" ", 1)[0].decode("ascii", "replace")
    return word if word in MEANINGS else "ERR"


def is_refusal(reply: Reply) -> bool:
    """Whether `reply` is an error for lack of credentials or of a permission."""
    return type(reply) is Error and code_of(reply) in ("NOAUTH", "NOPERM", "WRONGPASS", LOADING)


def is_transient(reply: Reply) -> bool:
    """Whether `reply` refuses a command that had no effect, and may soon succeed here or at another node."""
    return type(reply) is Error and reply.cause in _TRANSIENT


def wrong_type() -> CommandError:
    """Redis' error for a command on a key of another type."""
    return step_error(steps.WRONG_KIND)


def step_error(code: int) -> CommandError:
    """Redis' error for a step that has failed (`kvstore.model.steps`)."""
    return CommandError(*_STEP_ERRORS[code])


_STEP_ERRORS: Final = {
    steps.WRONG_KIND: ("Operation against a key holding the wrong kind of value", "WRONGTYPE"),
    steps.NO_SUCH_KEY: ("no such key", "ERR"),
    steps.OUT_OF_RANGE: ("index out of range", "ERR"),
    steps.NOT_AN_INTEGER: ("hash value is not an integer", "ERR"),
    steps.NOT_A_COUNTER: ("value is not an integer or out of range", "ERR"),
    steps.OVERFLOW: ("increment or decrement would overflow", "ERR"),
    steps.NOT_A_NUMBER: ("resulting score is not a number (NaN)", "ERR"),
    steps.COLLECTION_FULL: (f"a list, hash, set or sorted set may have at most {ELEMENTS_MAX:,} elements", "TOOLARGE"),
    steps.RESULT_TOO_LARGE: (
        f"one command or transaction pops {RESULTS_BYTES_MAX:,} bytes at most, and RENAME moves a stream of "
        f"{RENAMED_EVENTS_MAX:,} events at most",
        "TOOLARGE",
    ),
}

LAGGED: Final = error("LAGGED", "this subscriber was too slow and has missed messages")


def error_reply(failure: KvError, *, read: bool = False) -> Error:
    """The reply for `failure`. `read`: it is known that nothing was to be changed."""
    failure.__traceback__ = None  # frees its frames, which may hold the error itself and the values of the write
    had_no_effect = read or failure.outcome in (None, "not_applied")
    cause = type(failure) if had_no_effect else None  # without a cause, `is_transient` is false
    return error(prefix_of(failure, read=read), _text(failure), cause)


def prefix_of(failure: KvError, *, read: bool = False) -> str:
    """The first word of the reply for `failure`."""
    if read:
        return PREFIXES.get(type(failure), "INTERNAL")
    if failure.outcome == "unknown":
        return UNKNOWN_OUTCOME
    if failure.outcome == "committed":
        return LEVEL_NOT_MET
    return PREFIXES.get(type(failure), "INTERNAL")


def _text(failure: KvError) -> str:
    fields = {
        "level": failure.level,
        "leader": failure.leader,
        "required": failure.required,
        "acked": failure.acked,
        "missing": ",".join(failure.missing) or None,
    }
    details = [f"{name} {value}" for name, value in fields.items() if value is not None]
    return f"{failure.detail} ({', '.join(details)})" if details else failure.detail


def status_of(prefix: str) -> int:
    """The HTTP status of errors with this prefix. Those that scripts make up are errors of the client."""
    return _CLASS_BY_PREFIX.get(prefix, BadRequest).status


def parse_error(text: str, *, read: bool = False) -> KvError:
    """The exception for an error reply. With `read`, the command changes nothing, and so has no outcome.

    A prefix that is not known says nothing about what became of a write: its outcome is unknown.
    """
    if text == TOO_MANY_CLIENTS:
        return Overloaded(text, read=read)

    prefix, _, rest = text.partition(" ")
    second_word, _, _ = rest.partition(" ")
    if prefix == LOADING and second_word in _CLASS_BY_PREFIX:  # as in "LOADING NOQUORUM ..."
        prefix = second_word
    kind = _CLASS_BY_PREFIX.get(prefix)
    if kind is None:
        return InternalError(text, read=read)

    outcome: Outcome = "not_applied"
    if prefix == UNKNOWN_OUTCOME:
        outcome = "unknown"
    elif prefix == LEVEL_NOT_MET:
        outcome = "committed"
    return kind(text, read=read, outcome=outcome)
