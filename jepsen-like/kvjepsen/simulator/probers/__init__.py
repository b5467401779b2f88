"""Probers: light clients that each test one promise of the manual, at every node and in every run.

A prober may look at a node to learn what it has applied, and to send a request at a critical moment.
"""

from collections import Counter
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.faults.own_entries import OwnEntry, follow_own_entries
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.backups import BackupProber
from kvjepsen.simulator.probers.base import Prober
from kvjepsen.simulator.probers.feature_level import FeatureLevelProber
from kvjepsen.simulator.probers.leases import LeaseProber
from kvjepsen.simulator.probers.permissions import PermissionProber
from kvjepsen.simulator.probers.races import RaceProber
from kvjepsen.simulator.probers.reads import ReadProber
from kvjepsen.simulator.probers.removals import RemovalProber
from kvjepsen.simulator.probers.repetitions import RepetitionProber
from kvjepsen.simulator.probers.timeline import Timeline
from kvjepsen.simulator.probers.watches import WatchProber
from kvjepsen.simulator.workloads.base import FinalLog, SimWorkload
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimProcess

PROBERS: Final[tuple[type[Prober], ...]] = (
    ReadProber,
    WatchProber,
    LeaseProber,
    PermissionProber,
    RepetitionProber,
    BackupProber,
    RemovalProber,
    RaceProber,
    FeatureLevelProber,
)


class Probers(SimWorkload):
    """The probers of one run. A broken promise raises Violation."""

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        kinds = PROBERS
        if schedule.has_random_requests:
            kinds = tuple(kind for kind in kinds if kind.TOLERATES_RANDOM_REQUESTS)
        self._probers = [kind(cluster, schedule) for kind in kinds]
        self._cluster = cluster
        self._faults = schedule.faults

    def start(self) -> None:
        """Start the probers. They stop when a data directory is copied."""
        self._cluster.on_boot.append(self._follow_own_entries)
        for prober in self._probers:
            prober.start()
            for fault in self._faults:
                if Excuse.COPY_LOAD.covers(fault.kind in DISK_COPIES, fault):
                    self._cluster.loop.call_later(fault.at_s, prober.stop)

    def _follow_own_entries(self, process: SimProcess, _opened: object) -> None:
        follow_own_entries(process, lambda entry: self._cluster.loop.call_soon(self._on_own_entry, entry))

    def _on_own_entry(self, entry: OwnEntry) -> None:
        for prober in self._probers:
            if prober.is_active:
                prober.on_own_entry(entry)

    async def on_members_settled(self) -> None:
        """Make the last requests."""
        active = [prober for prober in self._probers if prober.is_active]
        for prober in active:
            prober.stop()
        for prober in active:
            await prober.finish()

    def check_log(self, log: FinalLog) -> None:
        timeline = Timeline(log.entries)
        for prober in self._probers:
            prober.check(timeline)

    def counts(self) -> Counter[str]:
        """How many responses each prober has checked."""
        return Counter({f"probed_{prober.NAME}": prober.checked for prober in self._probers})
