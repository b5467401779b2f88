"""Exit codes and error messages of `kv`.

A message says what happened, whether it took effect, and what to do. The codes are those of kvstore/errors.py, plus the
conventional 2 (usage), 130 (interrupt) and 141 (broken pipe).
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Final

from kvcli.catalog import WRITE_NOTHING
from kvstore.errors import (
    BadRequest,
    CannotConnect,
    ConnectionLost,
    DeadlineExceeded,
    Divergence,
    KvError,
    LocalError,
    MembersUnreachable,
    NoQuorum,
    PreconditionFailed,
    Unauthenticated,
)


class Exit(IntEnum):
    """What a script may rely on; `kv help exit-codes` names the codes."""

    OK = 0
    ABSENT = 1
    USAGE = 2
    CANNOT_CONNECT = 3
    REFUSED = 4
    UNKNOWN = 5
    NOT_ALLOWED = 6
    INVALID = 7
    INTERNAL = 8
    INTERRUPTED = 130
    READER_GONE = 141


MEANINGS: Final[dict[Exit, str]] = {
    Exit.OK: "Done.",
    Exit.ABSENT: "The key does not exist, or a condition was not met.",
    Exit.USAGE: "Usage error: nothing was attempted.",
    Exit.CANNOT_CONNECT: "No node could be reached: nothing was sent.",
    Exit.REFUSED: "Refused, nothing was applied: no quorum, no leader, no space, or overload.",
    Exit.UNKNOWN: (
        "Unknown outcome: the write may have taken effect, or may still. Also: a lock or leadership was lost, "
        "a chaos run was vacuous, or a check reached no verdict in time."
    ),
    Exit.NOT_ALLOWED: "Authentication failed, or permission denied.",
    Exit.INVALID: "Invalid, too large, too old, or corrupt.",
    Exit.INTERNAL: "Internal error, unwritable output, or data that differs between nodes.",
    Exit.INTERRUPTED: "Interrupted. A write in progress may have taken effect.",
    Exit.READER_GONE: "Broken pipe: the reader closed the output.",
}

_UNKNOWN = "The write may have taken effect, or may still"
# How some of the nodes' messages say the same.
_UNKNOWN_IN_DETAIL: Final = re.compile(r"; (?:it|the write) may (?:still take|have taken) effect")
_NOT_APPLIED = "Nothing was applied."
_LOGIN = "Log in with --user NAME and KV_PASSWORD or the prompt, or with a token in KV_TOKEN."
_WRITE: Final = "kv_write"
_LASTING: Final = "kv_lasting"
# What shows whether a command took effect, by its path or else by its group.
_CHECKS: Final = {
    "auth": "kv auth status",
    "auth enable": "kv auth status, which needs credentials once auth is enabled",
    "lease": "kv lease list",
    "member": "kv member list",
    "role": "kv role list",
    "settings": "kv settings list",
    "user": "kv user list",
    "user passwd": "kv token, with the new password",
}


def exit_code(error: KvError | LocalError) -> int:
    """The exit code for an error."""
    return error.exit_code


def explain(error: KvError | LocalError) -> str:
    """A message for people, without the program's name before it."""
    if isinstance(error, Unauthenticated):
        return _explain_login(error)
    return " ".join([_explain(error), *notes(error)])


def explain_interrupt(interrupt: BaseException, path: str) -> str:
    """The message for Ctrl-C in the command `path`, which is empty if no command has begun."""
    may_write = path and WRITE_NOTHING.isdisjoint({path, path.partition(" ")[0]})
    warning = ["A write in progress may have taken effect, or may still."] if may_write else []
    return " ".join(["interrupted.", *warning, *notes(interrupt)])


def has_unknown_outcome(error: KvError | LocalError) -> bool:
    """Whether the write that failed with `error` may have taken effect."""
    return isinstance(error, ConnectionLost) or (isinstance(error, KvError) and error.outcome == "unknown")


@contextmanager
def advising_on_unknown_outcome(path: str) -> Iterator[None]:
    """If the command `path` ends with an unknown outcome and has no advice of its own, add what shows its effect."""
    try:
        yield
    except (KvError, LocalError) as error:
        check = _CHECKS.get(path) or _CHECKS.get(path.partition(" ")[0])
        if check and has_unknown_outcome(error) and not notes(error):
            error.add_note(f"Once it has, this shows it: {check}.")
        raise


def of_write(error: CannotConnect) -> None:
    """Mark the failed request as a write."""
    setattr(error, _WRITE, True)


def mark_lasting(error: BaseException) -> None:
    """Mark an error whose cause is known and does not pass by itself, so that its message suggests no retry."""
    setattr(error, _LASTING, True)


def notes(error: BaseException) -> list[str]:
    """The notes that were added to an error."""
    return list(getattr(error, "__notes__", []))


def _explain(error: KvError | LocalError) -> str:
    if isinstance(error, CannotConnect):
        # kvcli.help.connection_help adds the remedy.
        effect = ", so nothing was applied" if hasattr(error, _WRITE) else ""
        return f"cannot connect ({error}). Nothing was sent{effect}."
    if isinstance(error, ConnectionLost):
        return f"the connection was lost after the write had been sent ({error}). {_unknown(error)}"
    if isinstance(error, LocalError):
        return str(error)
    detail = _UNKNOWN_IN_DETAIL.sub("", error.detail) if error.outcome == "unknown" else error.detail
    return f"{_sentence(detail)} {_outcome(error)}".rstrip()


def _explain_login(error: Unauthenticated) -> str:
    """The options of `kv` replace the node's advice on a header, and the client's on its arguments."""
    from kvstore.client._retry.attempt import HOW_TO_AUTHENTICATE

    fact, _, _ = error.detail.partition("; send a token")
    other_notes = [note for note in notes(error) if note != HOW_TO_AUTHENTICATE]
    return " ".join(filter(None, [_sentence(fact), _outcome(error), _LOGIN, *other_notes]))


def _outcome(error: KvError) -> str:
    """The sentences that say whether the request took effect, and whether to retry. A read has no outcome."""
    if error.outcome == "committed":
        missing = f" Not yet confirmed by: {', '.join(error.missing)}." if error.missing else ""
        return f"The write took effect, but not at the requested level.{missing}"
    if error.outcome == "unknown":
        return _unknown(error)
    if isinstance(error, Divergence):
        return "No value is returned; 'kv doctor' shows the alarm."
    if isinstance(error, (NoQuorum, MembersUnreachable)) or hasattr(error, _LASTING):
        # Waiting does not help here; kvcli.help.cluster_diagnosis says what does.
        return "" if error.outcome is None else _NOT_APPLIED

    retry_advice = "Try again" + (f" in {error.retry_after_s:g} s." if error.retry_after_s else " in a moment.")
    if error.outcome is None:
        return retry_advice if error.retry_safe or isinstance(error, DeadlineExceeded) else ""
    if isinstance(error, PreconditionFailed):
        return "Nothing was changed."
    if isinstance(error, BadRequest) or not error.retry_safe:
        return _NOT_APPLIED
    return f"{_NOT_APPLIED} {retry_advice}"


def _unknown(error: KvError | LocalError) -> str:
    return _UNKNOWN + ("." if notes(error) else ", even if a read does not show it yet.")


def _sentence(text: str) -> str:
    return text if text.endswith((".", "!", "?")) else text + "."
