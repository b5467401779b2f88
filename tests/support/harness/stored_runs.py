"""Simulated runs that begin with the data directories of an earlier release, as after an upgrade with a full stop.

No other run has entries of old feature levels. Here nodes replay them after each crash, send them to new members, take
snapshots of their state, raise the level and hand off an old version's pending writes, all under random faults.
"""

import json
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from itertools import count
from pathlib import Path, PurePosixPath
from random import Random
from unittest import mock

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.faults.upgrades import Hold
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.invariants import nodes
from kvjepsen.simulator.invariants.replay import CommittedLog
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import FOUNDED, Schedule
from kvjepsen.simulator.running.run import Result, Run
from kvjepsen.simulator.workloads.base import FinalLog, SimWorkload
from kvstore.model import commands
from kvstore.model.features import FEATURE_LEVEL, FLOOR
from kvstore.node.base import directory
from kvstore.node.base.directory import Bootstrap, cluster_id_of, open_directory
from kvstore.state.machine import Machine
from kvstore.storage.disk import make_durable_directory, write_file_atomically
from kvstore.testing import SimCluster, SimDisk, loop
from kvstore.testing.cluster import DATA_DIR, SIM_SEGMENT_BYTES, silence_logs
from tests.golden.releases.make import b64

DOWNTIMES_MS = (1_000, 20_000, 600_000)


class StoredCluster:
    """The data set `path` of tests/golden/releases: its disks, its committed log, and what the release recorded."""

    def __init__(self, path: Path) -> None:
        self.recorded = json.loads(path.with_name(f"{path.name}.json").read_bytes())
        self.disks = _read_disks(path.with_name(f"{path.name}.tar.xz"))

        directories = [
            open_directory(disk.copy(), DATA_DIR, Bootstrap(name, {}, ""), Random(0), segment_bytes=SIM_SEGMENT_BYTES)
            for name, disk in self.disks.items()
        ]
        journals = [each.journal for each in directories]
        furthest = max(journals, key=lambda journal: journal.commit_index)
        assert furthest.log.first_index == 1, "the checks replay the log from its beginning"
        self.committed = list(furthest.log[1 : furthest.commit_index])
        self.feature_level = CommittedLog(self.committed).final_state().feature_level
        self.cluster_id = directories[0].identity.cluster_id
        self.last_term = max(journal.term for journal in journals)
        self.has_restart_in_snapshot = any(each.machine.applied_term > 1 for each in directories)

    def expiring_keys(self) -> set[str]:
        """The keys with a lease or a deadline, and the pending writes with a time to live."""
        machine = CommittedLog(self.committed).final_state()
        keys = [key for _, key, _ in machine.deadlines.ascending()]
        keys += [key for lease in machine.leases for key in machine.lease_keys(lease)]
        return {key.decode() for key in keys} | self.recorded.get("pending_hours", {}).keys()


def _read_disks(archive_path: Path) -> dict[str, SimDisk]:
    """A disk for each node. Preallocated space is left out, because a simulated crash copies every byte."""
    disks = {}
    with tarfile.open(archive_path) as archive:
        for member in archive:
            name, *parts = PurePosixPath(member.name).parts
            disk = disks.setdefault(name, SimDisk())
            path = PurePosixPath(DATA_DIR, *parts)
            if member.isdir():
                make_durable_directory(disk, str(path))
            elif not path.name.startswith(("spare", "reserve", "last-")):  # the last one names a segment's size
                content = archive.extractfile(member).read()
                if path.suffix == ".seg":
                    content = content[: len(content.rstrip(b"\0")) + SIM_SEGMENT_BYTES]
                write_file_atomically(disk, str(path.parent), path.name, [content])
    return dict(sorted(disks.items()))


stored_cluster = cache(StoredCluster)


def plan_for(stored: StoredCluster, seed: int) -> Schedule:
    """The first plan from `seed` on that suits the stored members."""
    plans = (make_schedule(each, members=True) for each in count(seed))
    plan = next(plan for plan in plans if _suits(plan, stored))
    # A replay of the old log must give the state of the old snapshot. It would not with other default settings, or with
    # the limits on downtime that the workload of times to live lowers.
    return plan._replace(knobs={}, expiry=plan.expiry and not stored.has_restart_in_snapshot)


def _suits(plan: Schedule, stored: StoredCluster) -> bool:
    has_stored_members = plan.shape.origin == FOUNDED and plan.founders == tuple(stored.disks)
    may_lose_data = plan.has_random_requests or plan.has_fault(*DISK_COPIES)
    holds_too_late = plan.has_fault(Hold.name) and stored.feature_level > FLOOR
    return has_stored_members and not (may_lose_data or holds_too_late or plan.small_disks)


class _StoredData(SimWorkload):
    """Puts the stored directories on the hosts, and checks in the end that nothing of them was lost."""

    def __init__(self, cluster: SimCluster, plan: Schedule, stored: StoredCluster) -> None:
        self._cluster = cluster
        self._stored = stored
        # Clocks that are wrong by years may end even these times to live. Other workloads check when that is allowed.
        self._may_expire = stored.expiring_keys() if plan.has_fault(*WRONG_CLOCKS) else set()

    def start(self) -> None:
        self._cluster.disks |= {name: disk.copy() for name, disk in self._stored.disks.items()}
        self._cluster.invariants.committed += self._stored.committed

    def check_log(self, log: FinalLog) -> None:
        self._check_rise_comes_first(log)

        recorded = self._stored.recorded
        pending = {key: (value, receipt) for key, value, receipt in recorded.get("pending", ())}  # the last of each key
        for key, (value, receipt) in pending.items():
            record = log.replay.machine.get(key.encode())
            has_value = key in self._may_expire or value == (record and b64(record.value))
            is_applied = log.replay.has_hint(receipt) and has_value
            holder, _, _ = receipt.partition(".")
            if not is_applied and holder not in self._cluster.wiped_at_s:
                raise Violation(f"a pending write of the earlier release was lost: {key}")

        for expected in recorded.get("contents", {}).get("records", ()):
            key = expected.get("key")
            if key is None or key in pending or key in self._may_expire:
                continue
            record = log.replay.machine.get(key.encode())
            if record is None or record.mod_revision != expected["mod_revision"]:
                raise Violation(f"the earlier release has stored {expected}, and the cluster has {record}")

    def _check_rise_comes_first(self, log: FinalLog) -> None:
        """This version may propose nothing under the rules of an old level, except the rise and a step of log time."""
        machine = Machine()
        level = machine.feature_level
        for entry in log.entries.replay(machine):
            is_new = machine.applied_term > self._stored.last_term
            first = next((op for op, _ in entry.operations()), None)
            is_rise = isinstance(first, commands.SetSetting) and first.name == FEATURE_LEVEL
            if is_new and level < FLOOR and first is not None and not is_rise:
                raise Violation(f"entry {entry.log_index} has {first} at feature level {level}")
            level = machine.feature_level


class StoredRun(Run):
    """A run of `schedule` whose founders start from `stored`."""

    def __init__(self, schedule: Schedule, stored: StoredCluster, trace=None) -> None:
        super().__init__(schedule, trace)
        self._stored = stored
        self.workloads.insert(0, _StoredData(self.cluster, schedule, stored))

    @contextmanager
    def _environment(self) -> Iterator[None]:
        """Begin virtual time soon after the release has stopped."""
        now_ms = self._stored.recorded["now_ms"] + self.schedule.random("downtime").choice(DOWNTIMES_MS)
        with (
            mock.patch.object(loop, "EPOCH_MS", now_ms),
            mock.patch.object(nodes, "EPOCH_MS", now_ms),
            mock.patch.object(directory, "cluster_id_of", self._cluster_id_of),
            super()._environment(),
        ):
            yield

    def _cluster_id_of(self, bootstrap: Bootstrap, rng: Random) -> str:
        """A wiped founder computes the id from the founders' addresses, which were others when the data was stored."""
        is_founder = len(bootstrap.members) > 1 and bootstrap.members.keys() == self._stored.disks.keys()
        return self._stored.cluster_id if is_founder else cluster_id_of(bootstrap, rng)

    def _unexpired(self) -> list[int | bytes]:
        """Leave out the stored times to live, which last for hours or months."""
        node = self._leader_node()
        if node is None:
            return []
        machine = node.machine
        leases = {lease for lease in machine.leases if (machine.leases.ttl_ms(lease) or 0) > 600_000}
        keys = {key for due_ms, key, _ in machine.deadlines.ascending() if due_ms > node.clock_ms() + 600_000}
        return [item for item in super()._unexpired() if item not in leases | keys]


def simulate_stored(path: Path, seed: int, trace=None) -> Result:
    """Run the data set `path` with a plan that `seed` determines."""
    silence_logs()
    stored = stored_cluster(path)
    return StoredRun(plan_for(stored, seed), stored, trace).execute()
