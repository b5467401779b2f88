"""The calls in which a follower forwards writes to the leader: their names, bodies, responses and errors."""

from contextlib import suppress
from typing import Any, Final

from kvstore import limits, write_failures
from kvstore.errors import (
    BadRequest,
    KvError,
    from_problem,
)
from kvstore.model.commands import Op, UnknownCommand, ops_from_wire
from kvstore.model.operations import LEADER_ONLY_KINDS, is_well_formed, within_limits
from kvstore.model.primitives import Level
from kvstore.model.results import (
    OpResult,
)
from kvstore.node.store import Written

CALL_WRITE: Final = "write"
"""Forwards a single operation; only the earliest releases send it."""

CALL_WRITES: Final = "writes"


Attempt = Written | KvError | None
"""The outcome of one operation; None if it was not proposed anywhere."""


def encode_written(written: Written) -> list[Any]:
    """A successful write as it is sent to a peer."""
    return [*written.result, written.required, written.acked]


def decode_written(wire: Any) -> Written | None:
    """The inverse of `encode_written`. Returns None if `wire` does not have that format."""
    match wire:
        case [int(), int(), int(), bytes(), int(required), int(acked)]:
            return Written(OpResult(*wire[:4]), required, acked)
    return None


def encode_attempt(attempt: Attempt) -> list[Any] | dict[str, Any] | None:
    """The outcome of one operation as it is sent to the follower."""
    if isinstance(attempt, Written):
        return encode_written(attempt)
    return None if attempt is None else attempt.to_problem()


def decode_attempt(leader: str, wire: Any) -> Attempt:
    """The inverse of `encode_attempt`, for a response from `leader`."""
    if wire is None:
        return None
    if isinstance(wire, dict):
        return from_problem(wire)
    return decode_written(wire) or unknown_format_error(leader)


def parse_write_call(body: list[Any]) -> tuple[list[Op], Level, int]:
    """Parse a call that forwards one write into ([operation], level, timeout in milliseconds). Raises BadRequest."""
    match body:
        case [[*_] as op, name, timeout_ms]:
            return parse_writes_call([[op], name, timeout_ms])
    raise BadRequest("a forwarded write is malformed")


def parse_writes_call(body: list[Any]) -> tuple[list[Op], Level, int]:
    """The operations, level and timeout in milliseconds of forwarded writes. Raises BadRequest."""
    match body:
        case [[*items], str(name), int(timeout_ms)] if 0 < len(items) <= limits.BATCH_PART_OPS_MAX:
            ops = _parse_forwarded_ops(items)
        case _:
            raise BadRequest("forwarded writes are malformed")
    if name not in (Level.QUORUM, Level.ALL) or not 0 < timeout_ms <= limits.TIMEOUT_MS_MAX:
        raise BadRequest("forwarded writes have an invalid level or timeout")
    return ops, Level(name), timeout_ms


def _parse_forwarded_ops(items: list[Any]) -> list[Op]:
    with suppress(UnknownCommand):
        ops = ops_from_wire(items)
        if all(is_well_formed(op) and type(op) not in LEADER_ONLY_KINDS and within_limits(op) for op in ops):
            return list(ops)
    raise BadRequest("a forwarded write is malformed or out of bounds")


def leader_lost_error(leader: str) -> KvError:
    """The error of a write that was in flight when the connection to `leader` ended."""
    return write_failures.error(
        write_failures.LEADER_GONE,
        f"the connection to the leader {leader} ended before its response arrived; the write may have taken effect",
    )


def final_error(error: KvError, lost_leader: str | None) -> KvError:
    """The error to report to the client after the last attempt of a write has failed with `error`.

    `lost_leader` names a leader that was lost during an earlier attempt, or is None. That leader may have proposed the
    write, so the error must then report an unknown outcome.
    """
    return leader_lost_error(lost_leader) if lost_leader is not None and error.outcome == "not_applied" else error


def unknown_format_error(leader: str) -> KvError:
    """The error of a write whose response from `leader` this build cannot parse."""
    return write_failures.error(write_failures.LEADER_GONE, f"the leader {leader} sent a response in an unknown format")
