"""Replays the committed log, for checks that look at the state after each entry."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvstore.model import commands
from kvstore.model.commands import AtomicBatch
from kvstore.model.steps import Step
from kvstore.state.machine import Machine
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry


class AppliedEntry(NamedTuple):
    """An entry that has just been applied, with the steps of its atomic batches."""

    log_index: int
    steps: list[Step]


def replay(machine: Machine, committed: Iterable[LogEntry]) -> Iterator[AppliedEntry]:
    """Apply `committed` to the new `machine`, and yield after each entry that carries a command."""
    for data, index, term in committed:
        if data[:1] != REGULAR_ENTRY:
            machine.skip(index, term)
            continue
        command = commands.decode(data[1:])
        machine.apply(index, term, command)
        batches = (op.steps for op in map(commands.plain, command.ops) if isinstance(op, AtomicBatch))
        yield AppliedEntry(index, [step for batch in batches for step in batch])
