"""The directories and backups that are left of a cluster, and the log that they hold together. They are only read.

A backup counts as a survivor that has a snapshot and no log.

1. The log that ends with the highest term, and then the highest index, is chosen, as in an election (Raft 5.4.1). A log
   that lacks an entry which another survivor knows to be committed is never chosen.
2. A snapshot holds only committed entries, so the newest intact one of any survivor is a prefix of that log. That
   of a diverged member is used only if entries would be lost without it. So is a backup beside such a member,
   which may have made it.
3. An unreadable entry after the snapshot is taken from any survivor that is certain to have the same one.
4. Entries that conflict with the chosen log are dropped and reported. Only lost members may have known that they were
   committed (figure 8 of the Raft paper).
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby, permutations
from typing import Final, NamedTuple

from kvstore.encryption.envelope import Vault
from kvstore.errors import CorruptData, LocalError, NewerFormat
from kvstore.model import commands
from kvstore.model.membership import Configuration, Member
from kvstore.node.base.directory import DIVERGED_MARKER_PREFIX, IDENTITY_FILE, Identity, has_identity, read_identity
from kvstore.node.hinted.records import DIRECTORY as HINTS_DIRECTORY
from kvstore.node.recovery.end_markers import check_end_marker, writes_end_markers
from kvstore.node.snapshots.snapshot_origin import read_origin
from kvstore.storage.disk import Disk
from kvstore.storage.entry import REGULAR_ENTRY, EntryId, LogEntry
from kvstore.storage.read_errors import suppress_read_error
from kvstore.storage.salvage import FIRST_ENTRY, SalvagedLog, salvage_log
from kvstore.storage.segments import has_segments
from kvstore.storage.snapshots import SnapshotInfo, check_snapshot, snapshot_paths

UNKNOWN_IDENTITY: Final = Identity(cluster_id="unknown", name="unknown", identity="", incarnation=0)


class Unrecoverable(LocalError):
    """No cluster can be recovered from this set of directories."""

    exit_code = 7


class Survivor(NamedTuple):
    """The contents of a member's data directory, or of a backup.

    `snapshot` is its newest intact one. `damage` describes all its damaged files. `has_diverged` says that its state
    differed from that of a majority.
    """

    path: str
    identity: Identity
    initial: Configuration
    snapshot: SnapshotInfo | None
    log: SalvagedLog
    hints: SalvagedLog
    damage: tuple[str, ...]
    has_diverged: bool
    is_backup: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether it has nothing of the log, like a member that was started on a new disk."""
        return self.last == FIRST_ENTRY

    def is_directory_of(self, member: Member) -> bool:
        """Whether it holds what `member` has acknowledged. An emptied or replaced directory only has the same name."""
        if self.is_backup or self.is_empty:
            return False
        # A member's identity is empty until a leader has recorded it.
        return member.name == self.identity.name and member.identity in ("", self.identity.identity)

    @property
    def snapshot_end(self) -> EntryId:
        """The last entry that its snapshot covers."""
        return FIRST_ENTRY if self.snapshot is None else EntryId(self.snapshot.index, self.snapshot.term)

    @property
    def last(self) -> EntryId:
        """Its last entry."""
        # After a crash, the log may still be the one that a received snapshot was about to replace.
        return self.log.last if _reaches(self.log, self.snapshot_end) else self.snapshot_end

    @property
    def last_committed(self) -> EntryId:
        """The last readable entry that it knows to be committed."""
        highest_index = min(self.log.commit_index, self.log.last.index)
        for index in range(highest_index, self.snapshot_end.index, -1):
            if (term := self.log.term_at(index)) is not None:
                return EntryId(index, term)
        return self.snapshot_end

    def includes(self, committed: EntryId) -> bool:
        """Whether its snapshot or its log includes the entry `committed`, as far as their terms show."""
        if committed.index < self.snapshot_end.index:
            return committed.term <= self.snapshot_end.term
        return committed == self.snapshot_end or _reaches(self.log, committed)


class MergedLog(NamedTuple):
    """The log of `chosen`: a snapshot, and the entries after it.

    `entries` lacks those that no survivor can supply. `losses` describes the damage that may have lost entries.
    `conflicts` describes the entries that rule 4 drops.
    """

    chosen: Survivor
    reason: str
    snapshot: SnapshotInfo | None
    entries: dict[int, LogEntry]
    losses: list[str]
    conflicts: list[str]


def read_survivor(disk: Disk, path: str, vault: Vault) -> Survivor:
    """Read a data directory. Raises Unrecoverable, WrongKey, and CorruptData for an unknown format."""
    journal = os.path.join(path, "journal")
    hint_log = os.path.join(path, HINTS_DIRECTORY)
    with suppress_read_error(path):  # reported below, for each part
        if not has_identity(disk, path) and not has_segments(disk, journal):
            # An empty directory is refused too: it may be the mount point of the disk with the newest writes.
            raise Unrecoverable(
                f"{path} is not the data directory of a node. Check the path, and that its disk is mounted. If that "
                "member has lost its data, leave it out"
            )

    damage: list[str] = []
    identity, initial, has_run = _salvage_identity(disk, os.path.join(path, IDENTITY_FILE), damage)
    snapshot = _newest_intact_snapshot(disk, os.path.join(path, "snapshots"), vault, damage)

    # Until its first start, a restored directory need not have journals.
    log = salvage_log(disk, journal, vault, must_exist=has_run)
    hints = salvage_log(disk, hint_log, vault, must_exist=has_run)

    if has_run and writes_end_markers(disk, os.path.join(path, IDENTITY_FILE)):
        check_end_marker(disk, journal, log)
        check_end_marker(disk, hint_log, hints)

    has_diverged = False
    with suppress_read_error(path, damage):
        has_diverged = any(name.startswith(DIVERGED_MARKER_PREFIX) for name in disk.list(path))
    return Survivor(path, identity, initial, snapshot, log, hints, (*damage, *log.damage, *hints.damage), has_diverged)


def backup_as_survivor(backup: SnapshotInfo) -> Survivor:
    """The survivor that stands for a verified backup."""
    return Survivor(
        path=backup.path,
        identity=UNKNOWN_IDENTITY,
        initial=backup.configuration,
        snapshot=backup,
        log=SalvagedLog(),
        hints=SalvagedLog(),
        damage=(),
        has_diverged=False,
        is_backup=True,
    )


def last_write_ms(disk: Disk, survivor: Survivor, vault: Vault) -> int:
    """The wall clock time of the last write in its log or snapshot; 0 if there is none that can be read."""
    latest_ms = 0
    for index in range(survivor.last.index, survivor.snapshot_end.index, -1):
        entry = survivor.log.entries.get(index)
        if entry is None or entry.command[:1] != REGULAR_ENTRY:
            continue
        with suppress(commands.UnknownCommand):
            command = commands.decode(entry.command[1:])
            latest_ms = max(latest_ms, command.stamp.ms)
            is_batch_of_hints = command.origin is not None
            if not is_batch_of_hints:  # hints may be older than the entries before them, so the search goes past those
                return latest_ms

    origin = None if survivor.snapshot is None else read_origin(disk, survivor.snapshot.path, vault)
    return latest_ms if origin is None else max(latest_ms, origin.last_write_ms)


def _salvage_identity(disk: Disk, path: str, damage: list[str]) -> tuple[Identity, Configuration, bool]:
    """Like `read_identity`. If the file is lost, the identity is unknown, and the node is assumed to have run."""
    try:
        with suppress_read_error(path, damage):
            return read_identity(disk, path)
    except CorruptData, FileNotFoundError:
        damage.append(f"{path}: unreadable or missing")
    return UNKNOWN_IDENTITY, Configuration(0, ()), True


def _newest_intact_snapshot(disk: Disk, directory: str, vault: Vault, damage: list[str]) -> SnapshotInfo | None:
    paths = []
    with suppress_read_error(directory, damage):
        paths = snapshot_paths(disk, directory)

    for path in reversed(paths):
        try:
            with suppress_read_error(path, damage):
                return check_snapshot(disk, path, vault)
        except NewerFormat:
            raise
        except CorruptData as error:
            damage.append(f"{error.path}: {error.problem} at offset {error.offset}")
    return None


def merge_logs(survivors: Sequence[Survivor]) -> MergedLog:
    """The most complete log of the members of one cluster. Raises Unrecoverable."""
    _check_committed_entries_agree(survivors)
    chosen, reason = choose_log(survivors)
    base = _choose_snapshot(survivors, chosen)

    entries: dict[int, LogEntry] = {}
    missing: list[int] = []
    for index, entry in _entries_newest_first(survivors, chosen.last, after=base.snapshot_end.index):
        if entry is not None:
            entries[index] = entry
        # Without a snapshot, the log must begin at its very start: not after a compaction or a restore.
        elif base.snapshot is None and index <= max(chosen.log.compacted_index, chosen.initial.index):
            raise Unrecoverable(_lost_snapshot_message(chosen))
        else:
            missing.append(index)
    if base.snapshot is None and chosen.last.index < chosen.initial.index:
        raise Unrecoverable(_lost_snapshot_message(chosen))

    losses = _describe_losses(survivors, chosen, missing)
    # Where no survivor has a certain entry, a doubtful one of the chosen log fills the gap. It still counts as a loss.
    entries |= {index: chosen.log.doubtful[index] for index in missing if index in chosen.log.doubtful}

    conflicts = list(_describe_conflicts(survivors, chosen, entries))
    return MergedLog(chosen, reason, base.snapshot, entries, losses, conflicts)


def _describe_losses(survivors: Sequence[Survivor], chosen: Survivor, missing: list[int]) -> list[str]:
    """What damage may have lost. `missing` has the indexes that no survivor can supply, highest first."""
    losses = [
        f"any entries at the end of the log of {survivor.path}"
        for survivor in survivors
        if _may_be_ahead(survivor, chosen)
    ]
    if len(missing) == 1:
        losses.append(f"log entry {missing[0]}")
    elif missing:
        losses.append(f"{len(missing):,} log entries from {missing[-1]} to {missing[0]}")
    return losses


def choose_log(survivors: Sequence[Survivor]) -> tuple[Survivor, str]:
    """The survivor with the most complete log (rule 1), and the reason for that choice."""
    committed = max(survivor.last_committed for survivor in survivors)
    ranked = sorted(survivors, key=lambda survivor: (survivor.last.term, survivor.last.index), reverse=True)
    chosen = next(survivor for survivor in ranked if survivor.includes(committed))

    others = [survivor.last for survivor in ranked if survivor is not chosen and not survivor.is_empty]
    if not others:
        return chosen, "it is the only one"
    if chosen is not ranked[0]:
        return chosen, f"{ranked[0].path} lacks the committed entry {committed.index}"

    runner_up = others[0]
    if chosen.last.term > runner_up.term:
        return chosen, "it ends with the highest term"
    if chosen.last.index > runner_up.index:
        return chosen, "it is the longest of the highest term"
    return chosen, "no other is newer"


def _choose_snapshot(survivors: Sequence[Survivor], chosen: Survivor) -> Survivor:
    """The survivor from whose snapshot the log of `chosen` continues (rule 2)."""
    newest = max(survivors, key=lambda survivor: survivor.snapshot_end)
    if not any(survivor.has_diverged for survivor in survivors):
        return newest

    def loses_entries(base: Survivor) -> bool:
        """Whether starting from `base` needs an unreadable entry that the newest snapshot covers."""
        entries = _entries_newest_first(survivors, chosen.last, after=base.snapshot_end.index)
        return any(entry is None and index <= newest.snapshot_end.index for index, entry in entries)

    # Directories come before backups, and newer snapshots before older ones.
    candidates = [survivor for survivor in survivors if not survivor.has_diverged]
    candidates.sort(key=lambda survivor: (not survivor.is_backup, survivor.snapshot_end), reverse=True)
    for candidate in candidates:
        if not loses_entries(candidate):
            return candidate
    return newest


def _describe_conflicts(survivors: Sequence[Survivor], chosen: Survivor, entries: dict[int, LogEntry]) -> Iterator[str]:
    """The entries that the merged log drops, by survivor and term (rule 4).

    Where it is compacted, there is nothing to compare. That part is committed, so no other entry was acknowledged.
    """
    merged = entries
    if _reaches(chosen.log, chosen.snapshot_end):  # otherwise a received snapshot was about to replace that log
        merged = chosen.log.entries | entries
    last_index = chosen.last.index

    def is_dropped(index: int, entry: LogEntry) -> bool:
        if index > last_index:
            return True
        return index in merged and merged[index].term != entry.term

    for survivor in survivors:
        own_entries = survivor.log.doubtful | survivor.log.entries
        dropped = [entry for index, entry in sorted(own_entries.items()) if is_dropped(index, entry)]
        for term, run in groupby(dropped, key=lambda entry: entry.term):
            first, *others = (entry.index for entry in run)
            span = f"entries {first} to {others[-1]}" if others else f"entry {first}"
            yield f"log {span} of term {term} in {survivor.path}"


def _reaches(log: SalvagedLog, entry: EntryId) -> bool:
    """Whether `log` extends to `entry`, and has no other entry in its place."""
    is_long_enough = log.last.index >= entry.index and log.last.term >= entry.term
    return is_long_enough and log.term_at(entry.index) in (entry.term, None)


def _check_committed_entries_agree(survivors: Sequence[Survivor]) -> None:
    for behind, ahead in permutations(survivors, 2):
        committed = behind.last_committed
        if committed.index <= ahead.last_committed.index and not ahead.includes(committed):
            raise Unrecoverable(
                f"{behind.path} and {ahead.path} have committed different entries at index {committed.index}. Name "
                "only the one whose writes you want to keep: see docs/runbooks/diverged-member.md"
            )


def _entries_newest_first(
    survivors: Sequence[Survivor], last: EntryId, *, after: int
) -> Iterator[tuple[int, LogEntry | None]]:
    """Each index of the log that ends with `last`, and its entry if a survivor can supply it (rule 3)."""
    following = last
    for index in range(last.index, after, -1):
        entry = _find_entry(survivors, index, following)
        yield index, entry
        if entry is not None:
            following = entry.id


def _find_entry(survivors: Sequence[Survivor], index: int, following: EntryId) -> LogEntry | None:
    """The entry at `index` of the log that also holds `following`, by Log Matching (Raft 5.3)."""
    for survivor in survivors:
        log = survivor.log
        entry = log.entries.get(index)
        if entry is None:
            continue

        is_committed = index <= log.commit_index
        is_from_same_leader = entry.term == following.term
        if is_committed or is_from_same_leader or log.term_at(following.index) == following.term:
            return entry
    return None


def _may_be_ahead(survivor: Survivor, chosen: Survivor) -> bool:
    """Whether the unreadable end of a survivor's log may hold entries that the chosen log lacks."""
    log = survivor.log
    last_index_max = log.last.index + log.unreadable_tail_max
    if not log.unreadable_tail_max or last_index_max <= chosen.last_committed.index:
        return False
    return last_index_max > chosen.last.index or log.term > chosen.last.term


def _lost_snapshot_message(survivor: Survivor) -> str:
    details = "".join(f"; {problem}" for problem in survivor.damage)
    return (
        f"the log of {survivor.path} continues from a snapshot that is damaged or missing{details}. Add the directory "
        "of another member, or a backup"
    )
