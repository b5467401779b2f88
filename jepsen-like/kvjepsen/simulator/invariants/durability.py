"""What a node takes for durable is on its simulated disk, and it could restart after a power loss at any moment.

A real crash costs the run a process, so few of the moments between two syncs ever get one. This check crashes a copy of
the disk instead, and opens it as a start would.
"""

import random
from collections.abc import Mapping
from typing import Any, Final

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.errors import LocalError
from kvstore.node.base.directory import DataDirectory, bootstrap_of, open_directory
from kvstore.storage.journal import Journal
from kvstore.testing.cluster import SimCluster, SimProcess
from kvstore.testing.disk import LOST, SimDisk

_RULE: Final = "durability"
_CHANCE_PER_SYNC: Final = 0.004
# After these events, each of the next few syncs is checked with the given chance.
_CHANCE_AFTER: Final = {"snapshot_received": 0.5, "log_truncated": 0.5, "snapshot_taken": 0.02, "vote_granted": 0.02}
_SYNCS_AFTER_EVENT: Final = 6


class Durability(Observer):
    """Checks a copy of the disk just before some of its syncs."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        self._hints = opened.hints
        self._path = opened.path
        self._vault = opened.vault
        self._rng = random.Random(f"{cluster.seed} {process.name} {process.incarnation} durability")
        self._next_chances: list[float] = []
        process.before_sync.append(self._before_sync)

    def on_event(self, event: str, about: Mapping[str, Any]) -> None:
        if event in _CHANCE_AFTER:
            self._next_chances += [_CHANCE_AFTER[event]] * _SYNCS_AFTER_EVENT

    def _before_sync(self) -> None:
        chance = self._next_chances.pop() if self._next_chances else _CHANCE_PER_SYNC
        if self._rng.random() < chance:
            self._check_power_loss()

    def _check_power_loss(self) -> None:
        host = self.process.name
        disk = self.cluster.disks[host].after_crash(self._rng.choice((LOST, self._rng.randrange)))
        disk.capacity_bytes = SimDisk().capacity_bytes
        bootstrap = bootstrap_of(self.cluster.config(host))
        try:
            copy = open_directory(
                disk, self._path, bootstrap, self._rng, segment_bytes=self.journal.segment_bytes, vault=self._vault
            )
        except (LocalError, ValueError) as error:
            self.fail(_RULE, f"could not start after a power loss: {error}")
            return

        index = copy.machine.applied_index
        term = copy.machine.applied_term
        if copy.journal.log.term_at(index) != term:
            self.fail(_RULE, f"would start with a log that does not continue its snapshot at entry {index}")

        journal = self.journal
        has_vote = journal.durable_vote in (None, copy.journal.voted_for)
        if copy.journal.term < journal.durable_term or (copy.journal.term == journal.durable_term and not has_vote):
            self.fail(_RULE, f"would lose its term {journal.durable_term} or its vote, which was durable")

        # A received snapshot replaces a log that conflicts with it, and reaches the disk first.
        if journal.log.term_at(index) in (None, term):
            self._compare("log", journal, copy.journal)
        self._compare("hint log", self._hints, copy.hints)

    def _compare(self, name: str, journal: Journal, recovered: Journal) -> None:
        index = journal.durable_index
        if index >= recovered.log.first_index and recovered.log.term_at(index) != journal.log.term_at(index):
            self.fail(_RULE, f"would lose entry {index} of its {name}, which was durable")
        if recovered.commit_index < journal.durable_commit:
            self.fail(_RULE, f"would lose the commit index {journal.durable_commit} of its {name}, which was durable")
