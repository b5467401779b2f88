"""Every way in which a write can go unacknowledged, with the outcome to report and the reason for it.

`python -m kvstore.write_failures` prints them. docs/reference/http-api.md has a row for each response.
"""

from typing import Any, Final, NamedTuple

from kvstore.errors import (
    AuthChanged,
    DeadlineExceeded,
    Discarded,
    InternalError,
    KvError,
    MembersUnreachable,
    NoLeader,
    NoQuorum,
    NotAVoter,
    Outcome,
    Overloaded,
    StorageFull,
    UpgradeIncomplete,
)


class WriteFailure(NamedTuple):
    """One such way: the error to raise, the outcome, what happened, and why that is the outcome."""

    error: type[KvError]
    outcome: Outcome
    what: str
    why: str


# Known before anything was proposed.
NO_QUORUM: Final = WriteFailure(
    NoQuorum, "not_applied", "a majority of the voters cannot be reached", "no leader appended it"
)
NO_LEADER: Final = WriteFailure(
    NoLeader, "not_applied", "there is no leader, or the leader has stepped down", "no node appended it"
)
NOT_DRAINED: Final = WriteFailure(
    MembersUnreachable,
    "not_applied",
    "level all, and a voter cannot be reached or still has writes at level one to hand over",
    "it is proposed only after every voter has answered",
)
STORAGE_FULL: Final = WriteFailure(
    StorageFull, "not_applied", "a majority of the voters has no room on disk", "it is refused before it is appended"
)
DATA_FULL: Final = WriteFailure(
    StorageFull,
    "not_applied",
    "stored data has reached its bound, or a voter is low on memory",
    "it is refused before it is appended",
)
NO_ROOM_FOR_HINT: Final = WriteFailure(
    StorageFull, "not_applied", "level one, and the node has no room on disk", "it is refused before it is stored"
)
QUEUE_FULL: Final = WriteFailure(
    Overloaded,
    "not_applied",
    "too many writes are waiting at the node; at level one, for a leader",
    "it is refused before it is queued",
)
NOT_TAKEN: Final = WriteFailure(
    Overloaded,
    "not_applied",
    "the leader did not take it into its log in time",
    "it was withdrawn before any leader appended it",
)
LEVEL_TOO_LOW: Final = WriteFailure(
    UpgradeIncomplete,
    "not_applied",
    "it needs a higher feature level, and a member is too old, holds the level or cannot be reached",
    "it is refused before it is appended",
)
NOT_A_VOTER: Final = WriteFailure(
    NotAVoter,
    "not_applied",
    "the node was removed or is fenced; or level one, and it is a learner or has had no contact with its peers yet",
    "it is refused before it is stored",
)

# Appended to the hint log.
NOT_SYNCED: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "level one, and the node's disk did not sync the write in time; it may still take effect",
    "it is handed over once the sync ends",
)

# Appended by a leader.
AUTH_CHANGED: Final = WriteFailure(
    AuthChanged,
    "not_applied",
    "users or roles kept changing, or auth was enabled meanwhile",
    "every member skips a write that was authorized by outdated permissions",
)
REPLACED: Final = WriteFailure(
    Discarded,
    "not_applied",
    "another leader's entry was committed in its place",
    "an index holds one entry for ever (State Machine Safety, Raft 5.4.3), and a write is proposed at one index only",
)
OVERWRITTEN: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "another entry took its place in this node's log, and is not committed",
    "a member that still holds the old entry may lead next",
)
COVERED: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "a snapshot took the place of the entry",
    "the snapshot may hold its effect or not; the entry that would show it is gone",
)
LEADERSHIP_LOST: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "leadership was lost before the write was committed",
    "the next leader may or may not have the entry",
)
STOPPED: Final = WriteFailure(
    DeadlineExceeded, "unknown", "this node has stopped", "others may have the entry and commit it"
)
NOT_IN_TIME: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "the write was not committed in time; it may still take effect",
    "it is in the leader's log",
)

# Forwarded to the leader by another node.
NOT_REPEATED: Final = WriteFailure(
    Discarded,
    "not_applied",
    "the write was lost on its way into the log, and it is too late to send it again",
    "no leader accepted it, or the committed log shows that it never will be applied",
)
LEADER_SILENT: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "the leader did not answer in time; the write may still take effect",
    "the leader may have appended it",
)
LEADER_GONE: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "the connection to the leader ended before its response arrived; the write may have taken effect",
    "the leader may have appended it before",
)

# Passed to the main process of a node by a worker.
MAIN_SILENT: Final = WriteFailure(
    DeadlineExceeded,
    "unknown",
    "the node's main process did not respond to its worker; the write may still take effect",
    "the main process may have received it",
)
FAULT: Final = WriteFailure(
    InternalError,
    "unknown",
    "the node failed while the write was in flight; see its log",
    "it may have been appended by then",
)

# Committed.
LEVEL_NOT_MET: Final = WriteFailure(
    DeadlineExceeded,
    "committed",
    "the write is committed, but not known to be on every voter",
    "a majority has it, so it stays; a voter that has not confirmed it may or may not have it",
)

FAILURES: Final = (
    NO_QUORUM,
    NO_LEADER,
    NOT_DRAINED,
    STORAGE_FULL,
    DATA_FULL,
    NO_ROOM_FOR_HINT,
    QUEUE_FULL,
    NOT_TAKEN,
    LEVEL_TOO_LOW,
    NOT_A_VOTER,
    NOT_SYNCED,
    AUTH_CHANGED,
    REPLACED,
    OVERWRITTEN,
    COVERED,
    LEADERSHIP_LOST,
    STOPPED,
    NOT_IN_TIME,
    NOT_REPEATED,
    LEADER_SILENT,
    LEADER_GONE,
    MAIN_SILENT,
    FAULT,
    LEVEL_NOT_MET,
)


def error(failure: WriteFailure, detail: str | None = None, **fields: Any) -> KvError:
    """The error for `failure`. `detail` replaces the table's text; `fields` are passed on to the error."""
    return failure.error(detail or failure.what, outcome=failure.outcome, **fields)


def table() -> str:
    """The table in Markdown."""
    rows = [
        f"| {failure.error.status} `{failure.error.code}` | `{failure.outcome}` | {failure.what} | {failure.why} |"
        for failure in FAILURES
    ]
    return "\n".join(["| response | outcome | what happened | reason for this outcome |", "|---|---|---|---|", *rows])


if __name__ == "__main__":
    print(table())
