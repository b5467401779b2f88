"""The response to a named write that is refused before the log, although an earlier attempt has been applied.

"Not applied" would be true of this attempt only, and its client might send the write again under a new name.
"""

from collections.abc import Sequence
from typing import TypeVar

from kvstore import write_failures
from kvstore.errors import BadRequest, KvError
from kvstore.model.commands import ENCODE_ERRORS, Op
from kvstore.model.membership import majority
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.node.base.context import NodeContext
from kvstore.node.store import Written
from kvstore.node.writes.leader_writes import took_effect

T = TypeVar("T")


def with_first_outcomes(
    context: NodeContext, ops: Sequence[Op], level: Level, attempts: Sequence[T]
) -> list[T | Written | KvError]:
    """`attempts`, in which the refusal of each repetition is replaced by the outcome of its first attempt."""
    return [
        first_outcome(context, op, level, attempt) if isinstance(attempt, KvError) else attempt
        for op, attempt in zip(ops, attempts, strict=True)
    ]


def first_outcome(context: NodeContext, op: Op, level: Level, error: KvError) -> Written | KvError:
    """The outcome of an earlier attempt of `op` if this node has applied one; otherwise `error`."""
    if error.outcome != "not_applied" or isinstance(error, BadRequest):
        return error
    if context.fence.reason is not None:
        return error  # this node's state may be wrong
    try:
        result = context.state.machine.kept_result(op)
    except ENCODE_ERRORS:
        return error  # it was refused before the gate, and is too malformed to have a digest
    if result is None:
        return error
    return committed_outcome(context, op, level, result, error.missing)


def committed_outcome(
    context: NodeContext, op: Op, level: Level, result: OpResult, missing: tuple[str, ...] = ()
) -> Written | KvError:
    """The outcome of `op`, which this node has applied with `result`. That proves only that a majority has it."""
    voters = len(context.engine.configuration.voters)
    if level is Level.ALL and took_effect(op, result):
        # Unless a refusal has named them, any other voter may lack it: only the leader saw who confirmed it.
        missing = missing or tuple(sorted({*context.engine.configuration.voters} - {context.engine.name}))
        return write_failures.error(
            write_failures.LEVEL_NOT_MET, required=voters, acked=majority(voters), missing=missing
        )
    return Written(result, majority(voters), majority(voters))
