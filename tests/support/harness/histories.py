"""Histories written by hand: `op("write", 1, at=(0, 3))` is an operation from moment 0 to moment 3."""

from typing import Any

from kvjepsen.records import NEVER, History, Observation, Operation


def op(
    f: str,
    value: Any = None,
    at: tuple[int, int | None] = (0, 1),
    *,
    key: str = "x",
    process: int | str | None = None,
    fail: str | None = None,
    **fields: Any,
) -> Operation:
    """Build an operation. `value` is a read's result, or the argument of any other operation.

    `at` is the pair (invocation, completion); the completion is None if the outcome is unknown. Each number serves both
    as the index in the history and as the time in ms.
    """
    began, ended = at
    outcome = "info" if ended is None else "fail" if fail is not None else "ok"
    operation = Operation(began, began * 1_000_000, began if process is None else process, f, key)
    operation.value = None if f == "read" else value
    operation.shown = value
    operation.outcome = outcome
    operation.error = fail
    if ended is not None:
        operation.answered = ended
        operation.ended = ended
        operation.answered_ns = ended * 1_000_000
        operation.ended_ns = ended * 1_000_000

    for name, given in fields.items():
        assert hasattr(operation, name)
        setattr(operation, name, given)
    return operation


def history(*operations: Operation, observations: list[Observation] | None = None) -> History:
    """Build a history from the operations, in invocation order."""
    moments = [moment for operation in operations for moment in (operation.i, operation.ended) if moment != NEVER]
    assert len(set(moments)) == len(moments), "every moment belongs to one event"
    return History(sorted(operations, key=lambda operation: operation.i), [], observations or [])
