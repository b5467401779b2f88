"""Witnesses: light clients that each test one promise of the manual, at every node and in every run.

A witness may look at a node to learn what it has applied, and to send a request at a critical moment.
"""

from collections import Counter
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.plan import DISK_COPY_FAULTS, Schedule
from kvjepsen.simulator.witnesses.backups import BackupWitness
from kvjepsen.simulator.witnesses.base import Witness
from kvjepsen.simulator.witnesses.leases import LeaseWitness
from kvjepsen.simulator.witnesses.permissions import PermissionWitness
from kvjepsen.simulator.witnesses.reads import ReadWitness
from kvjepsen.simulator.witnesses.removals import RemovalWitness
from kvjepsen.simulator.witnesses.repetitions import RepetitionWitness
from kvjepsen.simulator.witnesses.timeline import Timeline
from kvjepsen.simulator.witnesses.watches import WatchWitness
from kvstore.testing import SimCluster

WITNESSES: Final[tuple[type[Witness], ...]] = (
    ReadWitness,
    WatchWitness,
    LeaseWitness,
    PermissionWitness,
    RepetitionWitness,
    BackupWitness,
    RemovalWitness,
)


class Witnesses:
    """The witnesses of one run. A broken promise raises Violation."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        kinds = WITNESSES if schedule.witnesses else ()
        if schedule.has_random_requests:
            kinds = tuple(kind for kind in kinds if kind.TOLERATES_RANDOM_REQUESTS)
        self._witnesses = [kind(cluster, schedule) for kind in kinds]
        self._cluster = cluster
        self._faults = schedule.faults

    def start(self) -> None:
        """Call it before any node starts. The witnesses stop when a data directory is copied."""
        for witness in self._witnesses:
            witness.start()
            for fault in self._faults:
                if Excuse.COPY_LOAD.covers(fault.kind in DISK_COPY_FAULTS, fault):
                    self._cluster.loop.call_later(fault.at_s, witness.stop)

    async def finish(self) -> None:
        """Make the last requests. Call it once all faults have healed and the members no longer change."""
        active = [witness for witness in self._witnesses if witness.is_active]
        for witness in active:
            witness.stop()
        for witness in active:
            await witness.finish()

    def check(self, log: CommittedLog) -> None:
        """Compare the responses with the final log."""
        if self._witnesses:
            timeline = Timeline(log)
            for witness in self._witnesses:
                witness.check(timeline)

    def counts(self) -> Counter[str]:
        """How many responses each witness has checked."""
        return Counter({f"witnessed_{witness.NAME}": witness.checked for witness in self._witnesses})
