"""The gate before the log: an entry is appended only if it passes the check that every replica makes to apply it.

The check runs on the entry's own bytes, so a write is encoded once. Only after a failure are the operations checked one
by one, to find the requests to refuse. Such a refusal cannot name the field, so handlers validate their input first.
"""

from typing import Final

import structlog

from kvstore.errors import BadRequest, UnknownFeatureLevel
from kvstore.model import commands
from kvstore.model.commands import Command, Op, UnknownCommand
from kvstore.model.operations import OPERATIONS, check_command, within_limits
from kvstore.model.primitives import ZERO_STAMP

log = structlog.get_logger()

ERRORS: Final = (UnknownCommand, UnknownFeatureLevel, *commands.ENCODE_ERRORS)
"""What encoding and checking an invalid entry may raise."""


def check(entry: bytes) -> Command:
    """Decode `entry`. Raises one of ERRORS unless every replica can apply all of it."""
    command = commands.decode(entry)
    check_command(command)
    return command


def refusal(op: Op) -> BadRequest | None:
    """The error for `op` if it must not enter the log, otherwise None."""
    try:
        check(commands.encode([op], ZERO_STAMP))
    except ERRORS:
        return invalid_write(op)
    return None


def refusal_to_forward(op: Op) -> BadRequest | None:
    """Like `refusal`, but also for an operation beyond the limits that a leader sets for its peers."""
    return refusal(op) or (None if within_limits(op) else invalid_write(op))


def invalid_write(op: Op) -> BadRequest:
    """The error for an invalid operation. It is logged, because a handler should have refused the request earlier."""
    log.warning("invalid_write_refused", operation=OPERATIONS[type(commands.plain(op))].name)
    return BadRequest("an argument of this write is invalid or out of bounds")
