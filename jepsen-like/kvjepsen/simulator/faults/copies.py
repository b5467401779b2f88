"""A data directory is restored from an older copy, or runs twice."""

import random
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvjepsen.simulator.checks.history import DiskRollback
from kvjepsen.simulator.faults.base import FaultKind, SharedFaultState
from kvjepsen.simulator.faults.processes import Kill
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule
from kvstore.testing import SimCluster
from kvstore.testing.disk import SimDisk

DISK_COPY_INTERVAL_S: Final = 0.1

_Vote = tuple[int, str | None]  # a term, and the candidate that got the node's vote in it


class _DiskCopy(NamedTuple):
    """A copy of a data directory, made at `at_s`; `vote` is its durable term and vote."""

    at_s: float
    vote: _Vote
    disk: SimDisk


class _CopyFault(FaultKind):
    """A plan has one at most: if two of three disks lose writes, any entry could be lost."""

    @classmethod
    def fits(cls, plan: Schedule) -> bool:
        return len(plan.nodes) >= 3 and not (plan.spares or plan.expiry)

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        # Both kinds make the same choice, so they exclude each other.
        (chosen,) = plan.random("copies").choices((OldCopy, Twin, None), weights=(24, 12, 64))
        return [cls.draw_one(rng, plan)] if chosen is cls else []

    @classmethod
    def draw_nodes(cls, rng: random.Random, plan: Schedule) -> Iterable[str]:
        return [rng.choice(plan.nodes)]

    def _durable_vote(self, name: str) -> _Vote | None:
        """The term and vote on the disk of `name`; None until it has a log."""
        monitor = self.cluster.monitors.get(name)
        if monitor is None:
            return None
        term, voted_for, last_index, _ = monitor.durable()
        return (term, voted_for) if last_index > 1 else None  # every log begins with a no-op


class OldCopy(_CopyFault):
    """The data directory is copied early in the fault, and that copy is restored at its end."""

    name = "old-copy"
    duration_s = (0.2, 2.5)

    def __init__(self, cluster: SimCluster, shared: SharedFaultState) -> None:
        super().__init__(cluster, shared)
        self._copies: list[_DiskCopy] = []

    @classmethod
    def draw(cls, rng: random.Random, plan: Schedule) -> list[PlannedFault]:
        faults = super().draw(rng, plan)
        if not faults or rng.random() < 0.3:
            return faults

        # Random faults rarely lose entries. So some nodes are down until the restore, and then form a majority with the
        # old copy while the up-to-date nodes are down.
        (fault,) = faults
        others = [name for name in rng.sample(plan.nodes, len(plan.nodes)) if name not in fault.nodes]
        half = len(plan.nodes) // 2
        back_s = round(fault.until_s + rng.uniform(0.5, 2.5), 4)
        return [
            fault,
            PlannedFault(fault.at_s, fault.until_s, Kill.name, tuple(others[:half])),
            PlannedFault(fault.until_s, back_s, Kill.name, tuple(others[half:])),
        ]

    def inject(self, fault: PlannedFault) -> None:
        """Copy the node's data directory now and every DISK_COPY_INTERVAL_S until the fault ends."""
        (name,) = fault.nodes
        if (vote := self._durable_vote(name)) is not None:
            self._copies.append(_DiskCopy(self.cluster.time.now, vote, self.cluster.copy_disk(name)))
        if self.cluster.time.now + DISK_COPY_INTERVAL_S < fault.until_s:
            self.cluster.loop.call_later(DISK_COPY_INTERVAL_S, self.inject, fault)

    def heal(self, fault: PlannedFault) -> None:
        """Restore the node's data directory from the oldest copy that has its current term and vote.

        Restoring a copy from before that vote would let the node vote twice, and so allow two leaders in one term
        (docs/concepts/levels.md).
        """
        (name,) = fault.nodes
        cluster = self.cluster
        vote = self._durable_vote(name)
        copy = next((copy for copy in self._copies if copy.vote == vote), None)
        if copy is None:
            return

        self.shared.rollbacks.append(DiskRollback(name, copy.at_s, cluster.time.now))
        cluster.kill(name)
        cluster.restore_disk(name, copy.disk)
        self.shared.start_if_healed(name)


class Twin(_CopyFault):
    """A copy of a node runs alongside the original."""

    name = "twin"

    def inject(self, fault: PlannedFault) -> None:
        (name,) = fault.nodes
        if name in self.cluster.processes and self._durable_vote(name) is not None:
            self.cluster.start_copy(name)

    def heal(self, fault: PlannedFault) -> None:
        """End the fault in which a node and a copy of it both run, keeping the data directory of only one.

        If their votes differ, keep the one with the later vote, so that no term gets two leaders. Otherwise keep the
        copy, unless the cluster has fenced it off.
        """
        (name,) = fault.nodes
        cluster = self.cluster
        if name not in cluster.twins:
            return

        host = cluster.twins[name]
        copy = cluster.node(host)
        keep = copy is not None and copy.fence.reason is None
        original_vote = self._durable_vote(name)
        copy_vote = self._durable_vote(host)
        if original_vote != copy_vote:
            keep = _is_later_vote(copy_vote, original_vote)

        self.shared.rollbacks.append(DiskRollback(name, fault.at_s, cluster.time.now))
        cluster.end_copy(name, keep=keep)
        self.shared.start_if_healed(name)


def _is_later_vote(vote: _Vote | None, than: _Vote | None) -> bool:
    """Whether the (term, vote) pair `vote` is later than `than`. A node casts at most one vote per term."""
    if vote is None:
        return False
    if than is None:
        return True
    term, candidate = vote
    other_term, other_candidate = than
    return (term, candidate or "") > (other_term, other_candidate or "")


KINDS: Final = (OldCopy, Twin)
DISK_COPIES: Final = tuple(kind.name for kind in KINDS)
