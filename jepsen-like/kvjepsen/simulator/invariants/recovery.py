"""Recovery from a lost majority, tried on copies that are taken of the nodes' disks during a run.

1. Every committed entry that a survivor holds is recovered, or is reported as a conflict between the logs.
   Intact survivors may be refused only if they hold nothing.
2. With a damaged file, recovery gives the same entries and pending writes, or is refused.
3. If it is then forced, it reports a loss unless nothing is missing.
"""

import random
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvstore.encryption.envelope import Vault
from kvstore.node.base.directory import IDENTITY_FILE, Bootstrap, DataDirectory, open_directory
from kvstore.node.hinted.records import WriteRecord, read_records
from kvstore.node.recovery.log_replay import RecoveredState, recover_state
from kvstore.node.recovery.survivors import Unrecoverable
from kvstore.storage.entry import LogEntry
from kvstore.storage.salvage import FIRST_ENTRY
from kvstore.testing.cluster import DATA_DIR, SIM_SEGMENT_BYTES, SimCluster, SimProcess
from kvstore.testing.disk import KEPT, SimDisk

_COPIES_UNTIL_S: Final = 6.0
_RECOVERIES: Final = 2
_DAMAGES_PER_RECOVERY: Final = 4


class Recoveries:
    """Copies each node's disk at its start and once later. `check` recovers from some of these copies."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{cluster.seed} recoveries")
        self._copies: defaultdict[str, list[SimDisk]] = defaultdict(list)
        self._wall_ms = 0
        cluster.on_boot.append(self._on_boot)

    def _on_boot(self, process: SimProcess, _opened: DataDirectory) -> None:
        if self._cluster.starts[process.name] > 1:  # its log may end with entries that a new leader will replace
            self._copy_disk(process)
        process.loop.call_later(self._rng.uniform(0.0, _COPIES_UNTIL_S), self._copy_disk, process)

    def _copy_disk(self, process: SimProcess) -> None:
        cluster = self._cluster
        if cluster.lost_disks or cluster.twins:
            return  # the name may now stand for another data directory
        self._copies[process.name].append(cluster.disks[process.name].after_crash(self._rng.randrange))
        self._wall_ms = process.clock.wall_ms()

    def check(self, vault: Vault) -> None:
        """Call it at the end of the run, with the keys of all nodes. Raises Violation."""
        if not self._copies:
            return
        for _ in range(_RECOVERIES):
            names = self._rng.sample([*self._copies], self._rng.randint(1, min(len(self._copies), 3)))
            self._check_survivors(names, vault)

    def _check_survivors(self, names: Sequence[str], vault: Vault) -> None:
        disk = SimDisk()
        for name in names:
            _copy_tree(self._rng.choice(self._copies[name]), DATA_DIR, disk, name)
        try:
            intact = recover_state(disk, names, self._wall_ms, vault)
        except Unrecoverable:
            if any(self._holds_data(disk, name, vault) for name in names):
                raise
            return

        committed = set(self._cluster.invariants.committed)
        for name in names:
            for entry in _missing_entries(intact, self._log_after_restart(disk, name, vault)):
                is_reported = any(
                    conflict.endswith(f"of term {entry.term} in {name}") for conflict in intact.log.conflicts
                )
                if entry in committed and not is_reported:
                    raise Violation(f"a recovery has lost a committed entry: {entry.index} of {name}, from {names}")

        # The restarts above must come first: until then, damage to the last write looks like a torn write.
        for _ in range(_DAMAGES_PER_RECOVERY):
            self._check_damaged_copy(disk.after_crash(KEPT), names, vault, intact)

    def _restart(self, disk: SimDisk, name: str, vault: Vault) -> DataDirectory:
        bootstrap = Bootstrap(name, {}, "")
        return open_directory(disk, name, bootstrap, self._rng, segment_bytes=SIM_SEGMENT_BYTES, vault=vault)

    def _holds_data(self, disk: SimDisk, name: str, vault: Vault) -> bool:
        opened = self._restart(disk, name, vault)
        with closing(opened.journal) as journal, closing(opened.hints):
            has_hints = any(isinstance(record, WriteRecord) for _, record in read_records(opened.hints))
            return has_hints or journal.last_index > FIRST_ENTRY.index

    def _log_after_restart(self, disk: SimDisk, name: str, vault: Vault) -> list[LogEntry]:
        opened = self._restart(disk, name, vault)
        with closing(opened.journal) as journal, closing(opened.hints):
            return journal.log[1:]

    def _check_damaged_copy(self, disk: SimDisk, names: Sequence[str], vault: Vault, intact: RecoveredState) -> None:
        damage = self._damage_a_file(disk, self._rng.choice(names))
        # Rules 2 and 3: force the recovery only if it is refused.
        for is_forced in (False, True):
            with suppress(Unrecoverable):
                state = recover_state(disk, names, self._wall_ms, vault, skip_bad_entries=is_forced)
                is_reported = is_forced and bool(state.losses)
                if not is_reported and not _includes(state, intact):
                    raise Violation(f"a recovery has lost writes without saying so: {damage}, from {names}")
                return

    def _damage_a_file(self, disk: SimDisk, directory: str) -> str:
        """Damage the identity, or the newest file of one folder. Returns a description."""
        rng = self._rng
        folder = f"{directory}/{rng.choice(('journal', 'journal', 'intents', 'snapshots'))}"
        files = [name for name in disk.list(folder) if name.endswith((".seg", ".snap"))]
        if not files or rng.random() < 0.1:
            disk.remove(f"{directory}/{IDENTITY_FILE}")
            return f"{directory} has no identity"

        path = f"{folder}/{files[-1]}"
        written_bytes = len(disk.read(path).rstrip(b"\0"))
        offset = rng.randrange(rng.choice((50, written_bytes, written_bytes, written_bytes)))
        damage = rng.choice((disk.flip, disk.flip, disk.cut))
        damage(path, offset)
        return f"{damage.__name__} of {path} at offset {offset}"


def _missing_entries(state: RecoveredState, entries: Iterable[LogEntry]) -> list[LogEntry]:
    log = state.log
    snapshot_index = 0 if log.snapshot is None else log.snapshot.index
    return [entry for entry in entries if entry.index > snapshot_index and log.entries.get(entry.index) != entry]


def _includes(state: RecoveredState, other: RecoveredState) -> bool:
    """Whether `state` has all entries and pending writes of `other`."""
    if state.revision < other.revision or _missing_entries(state, other.log.entries.values()):
        return False
    return {write.op for write in state.pending} >= {write.op for write in other.pending}


def _copy_tree(source: SimDisk, source_path: str, target: SimDisk, target_path: str) -> None:
    try:
        names = source.list(source_path)
    except NotADirectoryError:
        with closing(target.open(target_path, create=True)) as file:
            file.pwrite(source.read(source_path), 0)
            file.sync()
        return

    target.mkdir(target_path)
    for name in names:
        _copy_tree(source, f"{source_path}/{name}", target, f"{target_path}/{name}")
