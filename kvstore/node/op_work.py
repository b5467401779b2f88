"""How many keys or elements an operation may change, so that expensive operations do not share a log entry.

An entry is applied without interruption. The estimate only decides how the leader groups operations, never a result.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.model import commands, steps, streams
from kvstore.model.commands import Op
from kvstore.state import work
from kvstore.state.collection_types import SortedSet, index_range
from kvstore.state.machine import Machine

_SEARCHING_STEPS: Final = (steps.LIST_REMOVE, steps.LIST_INSERT, steps.LIST_SET)


def estimate_changes(op: Op, machine: Machine) -> int:
    """A cheap estimate of how many keys or elements `op` changes; at least 1.

    `op` is an operation, or one step of a transaction.
    """
    kind = op[0]
    if kind <= commands.OP_DELETE:
        return 1
    match kind:
        case commands.OP_CHECKED:
            return estimate_changes(op[2], machine)
        case commands.OP_DELETE_RANGE:
            return 1 + machine.range(op[1], op[2], limit=0, bytes_max=0)[1]
        case commands.OP_REVOKE:
            return 1 + machine.leases.count(op[1])
        case commands.OP_CHECKPOINT:
            return 1 + 2 * len(op[2])  # each replaces a deadline, and then a timer
        case commands.OP_EXPIRE:
            return sum(1 + machine.leases.count(lease) for lease in op[2]) or 1
        case commands.OP_EXPIRE_KEYS:
            return 1 + min(int(op[1]), machine.deadlines.key_count)
        case commands.OP_TXN | commands.OP_LARGE_TXN:
            return 1 + max(sum(estimate_changes(step, machine) for step in branch) for branch in op[2:4])
        case commands.OP_STREAM:
            return 1 + _stream_changes(op[1], op[2], op[3], machine)
        case commands.OP_ATOMIC_BATCH:
            return 1 + sum(_step_changes(step, machine) for step in op[2])
    return 1


def _count_elements(arguments: Sequence[Any]) -> int:
    return sum(len(argument) for argument in arguments if type(argument) is tuple)


def _step_changes(step: steps.Step, machine: Machine) -> int:
    action, names, *arguments = step
    if action == steps.STREAM:
        return 1 + _stream_changes(arguments[0], names[0], arguments[1], machine)
    if action == steps.POP:
        return 1 + min(int(arguments[2]), max(len(machine.collections.get(name) or ()) for name in names))
    collection = machine.collections.get(names[0]) if names else None
    if collection is not None:
        if action in _SEARCHING_STEPS:
            return 1 + len(collection) // work.CHANGE_COST
        if action == steps.REMOVE_SCORES and isinstance(collection, SortedSet):
            return 1 + len(collection.ranks(*arguments))
        if action in (steps.LIST_TRIM, steps.REMOVE_RANKS):
            length = len(collection)
            selected = len(index_range(arguments[0], arguments[1], length))
            return 1 + (length - selected if action == steps.LIST_TRIM else selected)
    return max(1, _count_elements(arguments))


def _stream_changes(action: int, name: bytes, arguments: Sequence[Any], machine: Machine) -> int:
    if action not in (streams.STREAM_ADD, streams.STREAM_TRIM):
        return _count_elements(arguments)
    trim, stream = arguments[2 if action == streams.STREAM_ADD else 0], machine.streams.get(name)
    return 0 if trim is None or stream is None else stream.count_to_trim(trim)
