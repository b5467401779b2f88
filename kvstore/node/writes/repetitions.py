"""The response to a named write that has failed, although this node has applied an earlier attempt.

"Not applied" would be true of this attempt only, and its client might send the write again under a new name. "Unknown"
would withhold a result that this node has.
"""

from collections.abc import Sequence

from kvstore import write_failures
from kvstore.errors import BadRequest, KvError
from kvstore.model.commands import ENCODE_ERRORS, Op
from kvstore.model.membership import majority
from kvstore.model.primitives import Level
from kvstore.model.results import OpResult
from kvstore.node.base.context import NodeContext
from kvstore.node.store import Written
from kvstore.node.writes.large_results import EXPIRED_RESULT, LargeResults
from kvstore.node.writes.leader_writes import took_effect


def with_first_outcomes[T](
    context: NodeContext, results: LargeResults, ops: Sequence[Op], level: Level, outcomes: Sequence[T]
) -> list[T | Written | KvError]:
    """`outcomes`, in which the failure of each repetition is replaced by the outcome of its first attempt."""
    return [first_outcome(context, results, op, level, outcome) for op, outcome in zip(ops, outcomes, strict=True)]


def first_outcome[T](
    context: NodeContext, results: LargeResults, op: Op, level: Level, outcome: T
) -> T | Written | KvError:
    """The outcome of an earlier attempt of `op`, if `outcome` is a failure and this node knows one; else `outcome`."""
    if not _lacks_result(outcome):
        return outcome
    if context.fence.reason is not None:
        return outcome  # this node's state may be wrong

    try:
        result = results.first_result(op)
    except ENCODE_ERRORS:
        return outcome  # it was refused before the gate, and is too malformed to have a digest
    if result is None:
        return outcome

    missing = outcome.missing if isinstance(outcome, KvError) else ()
    return committed_outcome(context, op, level, result, missing)


def _lacks_result(outcome: object) -> bool:
    if isinstance(outcome, Written):
        return outcome.result == EXPIRED_RESULT  # the leader has not cached it, but this node may have
    if isinstance(outcome, KvError):
        return outcome.outcome in ("not_applied", "unknown") and not isinstance(outcome, BadRequest)
    return False


def committed_outcome(
    context: NodeContext, op: Op, level: Level, result: OpResult, missing: tuple[str, ...] = ()
) -> Written | KvError:
    """The outcome of `op`, which this node has applied with `result`. That proves only that a majority has it."""
    voters = len(context.engine.configuration.voters)
    if level is Level.ALL and took_effect(op, result):
        missing = missing or _unconfirmed_voters(context)
        return write_failures.error(
            write_failures.LEVEL_NOT_MET, required=voters, acked=majority(voters), missing=missing
        )
    return Written(result, majority(voters), majority(voters))


def _unconfirmed_voters(context: NodeContext) -> tuple[str, ...]:
    """The voters that may lack a write that this node has applied. Only the leader saw who confirmed it."""
    engine = context.engine
    others = sorted({*engine.configuration.voters} - {engine.name})
    followers = [name for name in others if name != engine.leader]  # a leader has every committed write
    return tuple(followers or others)
