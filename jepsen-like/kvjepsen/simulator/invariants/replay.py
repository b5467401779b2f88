"""Replays the committed log, for invariants that look at the state after each entry."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvstore import limits
from kvstore.model import commands
from kvstore.model.commands import AtomicBatch, Command, HintedWrite, PlainOp
from kvstore.model.results import Change, OpResult
from kvstore.model.steps import Step
from kvstore.state.base.records import record_of
from kvstore.state.machine import Machine
from kvstore.storage.entry import REGULAR_ENTRY, LogEntry


class AppliedEntry(NamedTuple):
    """An entry that has just been applied."""

    log_index: int
    revision_before: int
    command: Command
    results: list[OpResult]
    changes: list[Change]

    @property
    def steps(self) -> list[Step]:
        """The steps of its atomic batches."""
        batches = (op for op in map(commands.plain, self.command.ops) if isinstance(op, AtomicBatch))
        return [step for batch in batches for step in batch.steps]

    def operations(self) -> Iterator[tuple[PlainOp | HintedWrite, OpResult]]:
        """Each operation or hint with its result."""
        return zip((*map(commands.plain, self.command.ops), *self.command.hints), self.results, strict=True)


class CommittedLog(NamedTuple):
    """The committed entries from the first one on. Those up to `restored_index` are an earlier cluster's."""

    entries: Sequence[LogEntry]
    restored_index: int = 0

    def replay(self, machine: Machine) -> Iterator[AppliedEntry]:
        """Bring the new `machine` to the cluster's first state. The result applies and yields each later command."""
        restored_count = max(self.restored_index - 1, 0)
        if restored_count:
            list(self._apply(machine, self.entries[:restored_count]))
            machine.reset_for_new_cluster()
        return self._apply(machine, self.entries[restored_count:])

    @staticmethod
    def _apply(machine: Machine, entries: Sequence[LogEntry]) -> Iterator[AppliedEntry]:
        for data, index, term in entries:
            if data[:1] != REGULAR_ENTRY:
                machine.skip(index, term)
                continue

            command = commands.decode(data[1:])
            revision = machine.revision
            results = machine.apply(index, term, command)
            yield AppliedEntry(index, revision, command, results, _last_changes(machine, revision))

    def final_state(self) -> Machine:
        """The state after the last entry."""
        machine = Machine()
        for _ in self.replay(machine):
            pass
        return machine


def _last_changes(machine: Machine, revision_before: int) -> list[Change]:
    """The changes of the last entry, including those that it has also dropped from the history."""
    in_history = machine.changes(max(revision_before, machine.history.compacted), limits.REVISION_MAX)
    return [
        Change(revision, key, record_of(after) if after else None, record_of(before) if before else None)
        for revision, key, after, before, _ in (*machine.history.set_aside, *in_history)
    ]
