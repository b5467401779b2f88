"""After a power loss, each write that a node has acknowledged at level ONE is in its hint log or in its state.

A restart skips the hints up to the commit index of the hint log, and applies the Raft log up to its durable commit
index. The two logs are synced independently, so a hint may be released only when its entry is durably committed.
"""

from collections import deque

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.node.base.directory import DataDirectory
from kvstore.node.hinted.records import WriteRecord, decode_record, read_records
from kvstore.testing.cluster import SimCluster, SimProcess

_HintNumber = tuple[int, int]  # epoch and sequence


class HintRelease(Observer):
    """Before each sync, compares the newly released hints with the state that a restart would reach."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        self._hints = opened.hints
        self._checked_position = opened.hints.durable_commit

        self._applied_index = self.node.machine.applied_index
        self._applied: _HintNumber = self.node.machine.origins.hint_progress(self.node.name)
        self._durably_applied = self._applied
        # The applied hints whose entries may not be durably committed yet: (lowest possible log index, hint number).
        self._applied_in_memory: deque[tuple[int, _HintNumber]] = deque()
        process.before_sync.append(self._before_sync)

    def on_change(self) -> None:
        machine = self.node.machine
        if machine.applied_index == self._applied_index:
            return

        applied = machine.origins.hint_progress(self.node.name)
        if applied > self._applied:
            self._applied = applied
            self._applied_in_memory.append((self._applied_index + 1, applied))
        self._applied_index = machine.applied_index

    def _before_sync(self) -> None:
        released_position = self._hints.commit_index
        if released_position <= self._checked_position:
            return

        self.on_change()  # the running callback may have applied entries
        while self._applied_in_memory and self._applied_in_memory[0][0] <= self.journal.durable_commit:
            _, self._durably_applied = self._applied_in_memory.popleft()

        for entry in self._hints.entries[1:]:
            if self._checked_position < entry.index <= released_position:
                record = decode_record(entry)
                if isinstance(record, WriteRecord):
                    self._check_released(entry.index, record)
        self._checked_position = released_position

    def _check_released(self, position: int, hint: WriteRecord) -> None:
        if (hint.epoch, hint.sequence) <= self._durably_applied:
            return

        later = (record for record_position, record in read_records(self._hints) if record_position > position)
        if any(isinstance(record, WriteRecord) and record.op == hint.op for record in later):
            return  # it was moved to a new epoch, and its new record is checked in turn

        self.fail("durability", f"has released its hint for {hint.op.key!r}, which a restart would not apply")
