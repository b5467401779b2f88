"""Converts between the types of the log and the plain tuples in which a test spells out or corrupts their format."""

from typing import Any

import msgpack
import msgspec

from kvstore.model import commands, operations

_DECODER = msgspec.msgpack.Decoder(commands.Op)


def as_tuples(part: Any) -> Any:
    """An operation, a hint or a step as the log holds it. Tuples may be mixed with them."""
    return msgpack.unpackb(msgspec.msgpack.encode(_trimmed(part)), use_list=False)


def _trimmed(part: Any) -> Any:
    if type(part) in operations.OPERATIONS:
        return commands.to_wire(part)
    return [*map(_trimmed, part)] if isinstance(part, tuple | list) else part


def typed(op: Any) -> commands.Op:
    """Decode an operation that is given as tuples. Raises UnknownCommand."""
    try:
        return _DECODER.decode(msgspec.msgpack.encode(as_tuples(op)))
    except msgspec.DecodeError as error:
        raise commands.UnknownCommand(f"malformed or unknown operation: {error}") from error


def is_accepted(op: Any) -> bool:
    """Whether a node would apply `op`, which may be anything."""
    try:
        return operations.is_well_formed(typed(op))
    except commands.UnknownCommand:
        return False


def entry(kind: Any, ops: Any, stamp: Any, session: Any = None, origin: Any = None, *clock: Any) -> bytes:
    """Encode a log entry from parts that may be malformed."""
    return msgspec.msgpack.encode(as_tuples((commands.ENVELOPE_VERSION, kind, ops, stamp, session, origin, *clock)))
