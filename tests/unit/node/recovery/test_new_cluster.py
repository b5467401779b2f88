"""Restoring a cluster from a backup or from one member: what is kept, what is reset, and what is refused."""

import errno
import hashlib
import os
import random
from pathlib import Path

import msgspec
import pytest

from kvcli import main
from kvstore.errors import CorruptData, StorageFull
from kvstore.model import stream_actions
from kvstore.model.commands import Origin, consume, encode, encode_hints, grant, open_session, put, set_setting, stream
from kvstore.model.features import LEVEL, LINEAGE
from kvstore.model.lineage import RESTORED_MS
from kvstore.model.primitives import Stamp
from kvstore.model.streams import FIRST_ID, event_id, pack_fields, unpack_delivered
from kvstore.node.base.directory import (
    UNFINISHED_MARKER_FILE,
    Bootstrap,
    DataDirectory,
    UnfinishedDirectory,
    has_identity,
    open_directory,
)
from kvstore.node.recovery.log_replay import BadEntry, recover_state
from kvstore.node.recovery.new_cluster import NotEmpty, inspect, recover, restore, verify
from kvstore.node.recovery.survivors import Unrecoverable
from kvstore.state.effects.new_cluster import REVISIONS_SKIPPED
from kvstore.state.machine import Compacted, Machine
from kvstore.storage.backup_files import BackupDisk, BackupTrailer
from kvstore.storage.disk import OsDisk, OsFile
from kvstore.storage.entry import NOOP, REGULAR_ENTRY
from kvstore.storage.snapshots import SnapshotStore
from tests.support.cluster.cached_wheel import use_cached_wheel
from tests.support.long_cases import long_except
from tests.support.store.backups import busy_machine, write_backup
from tests.support.store.machines import apply, hint_put, load, new_machine
from tests.support.store.snapshot_files import save

MEMBERS = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}


def open_restored(directory: Path, name: str, members: dict[str, str] = MEMBERS) -> DataDirectory:
    opened = open_directory(OsDisk(), str(directory), Bootstrap(name, members, cluster_token="token"), random.Random(1))
    opened.hints.close()
    opened.journal.close()
    return opened


def complete_restore(state: Machine) -> None:
    """Apply the first leader's entry, with a clock of no use. Below LINEAGE the restore itself skips the counters."""
    if state.feature_level >= LINEAGE:
        apply(state, set_setting(RESTORED_MS, 1))


def restore_into(path: str, target: Path, name: str = "n1", seed: int = 1, token: str = "token") -> None:
    restore(OsDisk(), path, str(target), Bootstrap(name, MEMBERS, token), random.Random(seed))


def test_backup_describes_its_contents(tmp_path: Path) -> None:
    machine = busy_machine()
    path = write_backup(machine, tmp_path / "snapshots")

    backup, state = verify(OsDisk(), path)
    assert inspect(OsDisk(), path) == backup
    assert (backup.revision, backup.keys, backup.leases, backup.compacted) == (machine.revision, len(machine), 1, 12)
    assert backup.digest == machine.digest == state.digest
    assert backup.stamp_ms == 3_003
    assert (backup.snapshot.index, backup.snapshot.term) == (machine.applied_index, 4)


@pytest.mark.parametrize("more", range(0, 512, 73))
def test_backup_saved_by_etcdctl_is_accepted(tmp_path: Path, more: int) -> None:
    machine = busy_machine()
    apply(machine, put(b"long", random.Random(1).randbytes(more)), at=3_004)
    path = Path(write_backup(machine, tmp_path / "snapshots"))
    plain = inspect(BackupDisk(), str(path))

    backup = path.read_bytes()
    trailer = BackupTrailer(len(backup))
    trailer.add(backup)
    path.write_bytes(backup + trailer.finish())

    assert path.stat().st_size == len(backup) + trailer.size
    assert path.stat().st_size % 512 == 32
    assert path.read_bytes()[-32:] == hashlib.sha256(path.read_bytes()[:-32]).digest()
    assert verify(BackupDisk(), str(path))[0] == inspect(BackupDisk(), str(path)) == plain


@pytest.mark.parametrize("lost", ["identity.json", "snapshots/*.snap"])
def test_restored_directory_that_lost_a_file_before_its_first_start_is_refused(tmp_path: Path, lost: str) -> None:
    restore_into(write_backup(busy_machine(), tmp_path / "snapshots"), tmp_path / "new")
    (path,) = (tmp_path / "new").glob(lost)
    path.unlink()
    with pytest.raises(CorruptData, match="snapshot"):
        open_restored(tmp_path / "new", "n1")


@pytest.mark.parametrize("level", [LINEAGE - 1, LEVEL])
def test_restored_cluster_keeps_the_state_and_skips_its_counters_ahead(tmp_path: Path, level: int) -> None:
    machine = busy_machine(level)
    restore_into(write_backup(machine, tmp_path / "snapshots"), tmp_path / "new")
    state = open_restored(tmp_path / "new", "n1").machine

    assert state.digest == machine.digest
    whole = machine.range(b"", None, limit=10_000, bytes_max=1 << 30)
    assert state.range(b"", None, limit=10_000, bytes_max=1 << 30) == whole
    assert (state.applied_index, state.applied_term) == (machine.applied_index, 4)
    assert state.last_stamp == machine.last_stamp

    complete_restore(state)
    assert state.revision == state.history.compacted == machine.revision + REVISIONS_SKIPPED
    with pytest.raises(Compacted):
        state.changes(machine.revision, 10)
    assert state.origins.hint_progress("n2") == (7, 1)
    assert state.origins.result("n2", 7, 1) == machine.origins.result("n2", 7, 1)
    assert b"name" in state.idempotency_keys


def test_streams_resume_at_their_positions(tmp_path: Path) -> None:
    machine = new_machine()
    apply(
        machine,
        stream(b"s", stream_actions.SetBounds(events=100, size=0, ms=0, discard=0)),
        stream(b"s", stream_actions.CreateGroup(b"g", FIRST_ID, read=-1, create_stream=1)),
    )
    add = stream(b"s", stream_actions.Add(b"", pack_fields([b"f", b"v"]), trim=None, must_exist=0))
    apply(machine, add, add, add, at=5)
    apply(machine, consume(b"s", stream_actions.ReadNew(b"g", b"a", count=2, bytes_max=1_000, no_ack=0)), at=6)
    apply(machine, stream(b"s", stream_actions.Ack(b"g", (event_id(5, 0),))))

    restore_into(write_backup(machine, tmp_path / "snapshots"), tmp_path / "new")
    state = open_restored(tmp_path / "new", "n1").machine
    complete_restore(state)

    assert state.digest == machine.digest
    restored_stream = state.streams.get(b"s")
    assert restored_stream is not None
    assert restored_stream.bounds.events == 100
    assert dict(restored_stream.groups[b"g"].pending) == {event_id(5, 1): (b"a", 6, 1)}

    claim = consume(
        b"s", stream_actions.ClaimIdle(b"g", b"b", idle_ms=0, start=FIRST_ID, count=10, ids_only=0, bytes_max=1_000)
    )
    read_new = consume(b"s", stream_actions.ReadNew(b"g", b"b", count=10, bytes_max=1_000, no_ack=0))
    added, claimed, new = apply(state, add, claim, read_new, at=7)
    assert [event.id for event in unpack_delivered(claimed.detail).events] == [event_id(5, 1)]
    assert [event.id for event in unpack_delivered(new.detail).events] == [event_id(5, 2), added.detail]
    assert unpack_delivered(new.detail).events[1].revision > machine.revision + REVISIONS_SKIPPED - 1


@pytest.mark.parametrize("level", [LINEAGE - 1, LEVEL])
def test_identifiers_issued_after_the_backup_are_never_reissued(tmp_path: Path, level: int) -> None:
    machine = busy_machine(level)
    path = write_backup(machine, tmp_path / "snapshots")
    later = load(machine.snapshot())
    lease, session = (result.revision for result in apply(later, grant(ttl_ms=1_000), open_session()))

    restore_into(path, tmp_path / "new")
    state = open_restored(tmp_path / "new", "n1").machine
    complete_restore(state)

    new_lease, new_session = (result.revision for result in apply(state, grant(ttl_ms=1_000), open_session()))
    assert new_lease > lease + 1_000_000
    assert new_session > session + 1_000_000


def test_restored_log_term_is_at_least_the_last_entry_term(tmp_path: Path) -> None:
    restore_into(write_backup(busy_machine(), tmp_path / "snapshots"), tmp_path / "new")
    journal = open_restored(tmp_path / "new", "n1").journal
    assert journal.term == journal.entries[-1][2] == 4
    assert journal.voted_for is None
    assert open_restored(tmp_path / "new", "n1").journal.term == 4


def test_members_restored_together_form_the_same_new_cluster(tmp_path: Path) -> None:
    path = write_backup(busy_machine(), tmp_path / "snapshots")
    for number, name in enumerate(MEMBERS):
        restore_into(path, tmp_path / name, name, seed=number)

    restored = [open_restored(tmp_path / name, name) for name in MEMBERS]
    fresh = open_restored(tmp_path / "fresh", "n1")
    assert len({each.identity.cluster_id for each in restored}) == 1
    assert len({each.identity.identity for each in restored}) == 3
    assert restored[0].identity.cluster_id != fresh.identity.cluster_id
    for each in restored:
        assert each.journal.configuration.voters == ("n1", "n2", "n3")
        assert [member.identity for member in each.journal.configuration.members] == ["", "", ""]

    restore_into(path, tmp_path / "other", token="another")
    assert open_restored(tmp_path / "other", "n1").identity.cluster_id != restored[0].identity.cluster_id


def test_nonempty_directory_is_left_alone(tmp_path: Path) -> None:
    path = write_backup(busy_machine(), tmp_path / "snapshots")
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "mine").write_text("precious")

    for _ in range(2):
        with pytest.raises(NotEmpty, match="is not empty"):
            restore_into(path, tmp_path / "new")
        (tmp_path / "new" / "unfinished").touch()
    (tmp_path / "new" / "unfinished").unlink()
    assert [entry.name for entry in (tmp_path / "new").iterdir()] == ["mine"]


def test_empty_volume_is_a_valid_restore_target(tmp_path: Path) -> None:
    path = write_backup(busy_machine(), tmp_path / "snapshots")
    (tmp_path / "empty" / "lost+found").mkdir(parents=True)
    inode = (tmp_path / "empty").stat().st_ino

    restore_into(path, tmp_path / "empty")
    assert len(open_restored(tmp_path / "empty", "n1").machine) == len(busy_machine())
    assert (tmp_path / "empty").stat().st_ino == inode, "a volume cannot be put in the place of another"


class FullDisk(OsDisk):
    """A disk with space for a limited number of new files."""

    def __init__(self, room: int) -> None:
        super().__init__()
        self.room = room

    def open(self, path: str, *, create: bool = False) -> OsFile:
        self.room -= create
        if self.room < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        return super().open(path, create=create)


def test_incomplete_restore_blocks_startup_and_can_be_resumed(tmp_path: Path) -> None:
    machine = busy_machine()
    path = write_backup(machine, tmp_path / "snapshots")
    new = tmp_path / "new"
    bootstrap = Bootstrap("n1", MEMBERS, cluster_token="token")

    attempts = 0
    while True:
        try:
            restore(FullDisk(attempts), path, str(new), bootstrap, random.Random(1))
            break
        except OSError, StorageFull:
            attempts += 1
        if attempts > 1:
            with pytest.raises(UnfinishedDirectory, match="same command again"):
                open_restored(new, "n1")

    assert attempts == 3, "the mark, the state and the identity are written"
    assert open_restored(new, "n1").machine.digest == machine.digest


def test_read_only_source_can_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates a read-only file system, because root can write to any other."""
    path = write_backup(busy_machine(), tmp_path / "snapshots")
    write_old_member(tmp_path / "old")
    originals = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    real_open = os.open

    def read_only_open(file: str, flags: int, *rest: int, **more: int) -> int:
        if Path(file) in originals and flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), file)
        return real_open(file, flags, *rest, **more)

    monkeypatch.setattr(os, "open", read_only_open)
    assert verify(BackupDisk(), path)[0] == inspect(BackupDisk(), path)
    restore_into(path, tmp_path / "new")

    alone = Bootstrap("n1", {"n1": "127.0.0.1:7"}, cluster_token="")
    old_files = set((tmp_path / "old").rglob("*"))
    command = ["member", "recover", f"{tmp_path}/old", "--name=n1", f"--data-dir={tmp_path}/recovered", "--yes"]
    assert main.run(command) == 0
    assert set((tmp_path / "old").rglob("*")) == old_files
    assert {file: file.read_bytes() for file in originals} == originals
    assert open_restored(tmp_path / "recovered", "n1", alone.members).machine.get(b"b").value == b"perhaps"


@pytest.mark.parametrize("damage", ["flip", "cut", "empty", "text"])
@pytest.mark.parametrize("stride", long_except([997, 97], [997]))
def test_damaged_backup_is_refused_and_nothing_is_created(tmp_path: Path, damage: str, stride: int) -> None:
    path = Path(write_backup(busy_machine(), tmp_path / "snapshots"))
    data = bytearray(path.read_bytes())
    for offset in range(0, len(data), stride) if damage == "flip" else [len(data) // 2]:
        broken = bytearray(data)
        broken[offset] ^= 0x10
        contents = {"flip": broken, "cut": data[:offset], "empty": b"", "text": b"not a backup, but long enough " * 9}
        path.write_bytes(contents[damage])

        for read_backup in (inspect, verify):
            with pytest.raises(CorruptData, match="cannot be used"):
                read_backup(OsDisk(), str(path))
        with pytest.raises(CorruptData):
            restore_into(str(path), tmp_path / "new")
        assert not (tmp_path / "new").exists()


def write_old_member(directory: Path) -> None:
    """Writes the directory of one of three voters.

    The last entry of its log is not known to be committed. Of its two writes at level ONE, only the first is applied.
    """
    opened = open_directory(OsDisk(), str(directory), Bootstrap("n1", MEMBERS, cluster_token="token"), random.Random(1))
    journal = opened.journal
    journal.set_term(3, "n1")
    journal.append(NOOP, 2, 3)
    journal.append(REGULAR_ENTRY + encode([put(b"a", b"committed")], Stamp(1_000, 0, "n1", 0)), 3, 3)

    origin = Origin("n1", epoch=5, previous_epoch=0, first_sequence=1, wall_ms=1_001)
    applied = encode_hints([hint_put(b"one", b"applied", ms=1_001)], Stamp(1_001, 0, "n1", 0), origin)
    journal.append(REGULAR_ENTRY + applied, 4, 3)
    journal.set_commit(4)

    journal.append(REGULAR_ENTRY + encode([put(b"b", b"perhaps")], Stamp(1_002, 0, "n1", 0)), 5, 3)
    journal.sync(force_commit=True)

    opened.hints.append(msgspec.msgpack.encode((5, 1, hint_put(b"one", b"applied", ms=1_001))), 2, 1)
    opened.hints.append(msgspec.msgpack.encode((5, 2, hint_put(b"two", b"pending", ms=1_003))), 3, 1)
    opened.hints.sync()
    opened.hints.close()
    journal.close()


def test_surviving_member_is_inspected_and_recovered_with_all_its_data(tmp_path: Path) -> None:
    write_old_member(tmp_path / "old")
    alone = Bootstrap("n1", {"n1": "127.0.0.1:7"}, cluster_token="")

    recovered = recover_state(OsDisk(), [str(tmp_path / "old")], wall_ms=2_000)
    assert (recovered.log.chosen.last, recovered.uncommitted, len(recovered.pending)) == ((5, 3), 1, 1)
    assert (recovered.revision, recovered.lost_voters) == (3, ["n2", "n3"])

    recover(OsDisk(), recovered, str(tmp_path / "new"), alone, random.Random(2))
    opened = open_restored(tmp_path / "new", "n1", {"n1": "127.0.0.1:7"})
    assert opened.identity.cluster_id != recovered.log.chosen.identity.cluster_id
    assert opened.identity.incarnation > recovered.log.chosen.identity.incarnation
    assert opened.journal.configuration.voters == ("n1",)
    assert opened.journal.configuration.members[0].peer == "127.0.0.1:7"

    state = opened.machine
    assert [state.get(key).value for key in (b"a", b"b", b"one")] == [b"committed", b"perhaps", b"applied"]
    assert state.get(b"two").value == b"pending"
    assert state.revision == 4 + REVISIONS_SKIPPED
    assert state.origins.hint_progress("n1") == (5, 2)


def test_recovered_directory_serves_as_a_backup_until_it_is_started(tmp_path, monkeypatch, capfd) -> None:
    monkeypatch.chdir(tmp_path)
    write_old_member(tmp_path / "old")
    assert main.run(["member", "recover", "old/", "./old", "--name=r", "--data-dir=recovered", "--yes"]) == 0
    report = capfd.readouterr().err
    assert "using the log of old, because it is the only one" in report
    assert "pending writes at level one of n1 that will be added: 1" in report
    assert "only n2, n3 held will be lost" in report

    assert main.run(["snapshot", "restore", "recovered", "--name=n1", "--data-dir=new"]) == 0
    assert open_restored(tmp_path / "new", "n1").machine.get(b"two").value == b"pending"
    use_cached_wheel(monkeypatch)
    assert main.run(["cluster", "init", "kv1", "kv2", "kv3"]) == 0
    assert main.run(["cluster", "restore", "recovered"]) == 0
    assert verify(BackupDisk(), "kv-production/restore.kvsnap")[0].keys == 4

    open_restored(tmp_path / "recovered", "r")
    for directory in ("old", "recovered"):
        assert main.run(["cluster", "restore", directory]) == 2
        assert f"kv member recover {directory} " in capfd.readouterr().err


@pytest.mark.parametrize(
    "bad",
    long_except([{3: b"a"}, {4: b"one"}, {3: b"a", 5: b"b"}, {6: b"two"}], [{3: b"a", 5: b"b"}, {6: b"two"}]),
    ids=["write", "hint", "two", "pending"],
)
def test_recovery_names_entries_that_it_cannot_apply_and_skips_them_on_request(tmp_path, monkeypatch, bad) -> None:
    def apply_and_fail(machine, index, term, command, apply=Machine.apply):
        apply(machine, index, term, command)
        assert index not in bad

    monkeypatch.setattr(Machine, "apply", apply_and_fail)
    write_old_member(tmp_path / "old")
    with pytest.raises(BadEntry, match=rf"(?s)entry {min(bad)} of term 3: AssertionError.*--skip-bad-entries"):
        recover_state(OsDisk(), [str(tmp_path / "old")], wall_ms=2_000)

    recovered = recover_state(OsDisk(), [str(tmp_path / "old")], wall_ms=2_000, skip_bad_entries=True)
    assert [each.partition(":")[0] for each in recovered.losses] == [f"log entry {index} of term 3" for index in bad]
    assert set(recovered.machine.contents.names(b"", None)) == {b"a", b"b", b"one", b"two"} - set(bad.values())


def test_failed_recovery_changes_nothing(tmp_path: Path) -> None:
    with pytest.raises(Unrecoverable, match="not the data directory of a node"):
        recover_state(OsDisk(), [str(tmp_path)], wall_ms=2_000)
    assert main.run(["member", "recover", str(tmp_path), f"--data-dir={tmp_path}/new", "--yes"]) == 7
    assert list(tmp_path.iterdir()) == []


def test_a_backup_is_read_without_being_restored(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    path = write_backup(busy_machine(), tmp_path / "snapshots")

    def kv(*arguments: str) -> tuple[int, bytes, bytes]:
        code = main.run(["snapshot", "get", path, *arguments])
        return code, *capfdbinary.readouterr()

    assert kv("0042") == (0, b"v42", b"")
    assert kv("0003")[:2] == (1, b"")
    listed = kv("0", "--prefix")[1].splitlines()
    assert (len(listed), listed[0], listed[-1]) == (699, b"0000\tv0", b"0699\tv699")


def test_interrupted_restore_can_be_repeated_and_keeps_nothing_of_the_earlier_attempt(tmp_path, monkeypatch):
    def fail(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "no space")

    machine = busy_machine()
    target = tmp_path / "new"
    earlier = write_backup(machine, tmp_path / "earlier")
    apply(machine, put(b"later", b""), at=3_004)
    restore_into(write_backup(machine, tmp_path / "later"), target, "n2")
    (target / UNFINISHED_MARKER_FILE).touch()  # interrupted before its last step

    with monkeypatch.context() as patch:
        patch.setattr("kvstore.node.recovery.new_cluster.write_identity", fail)
        with pytest.raises(OSError, match="no space"):
            restore_into(earlier, target)
    assert not has_identity(OsDisk(), str(target))

    restore_into(earlier, target)
    restored = open_restored(target, "n1").machine
    assert (len(restored), restored.get(b"later")) == (len(machine) - 1, None)


def test_backup_with_right_checksums_and_a_missing_frame_fails_its_inspection(tmp_path):
    frames = list(busy_machine().snapshot())
    path = save(SnapshotStore(OsDisk(), str(tmp_path)), 7, frames[:-1]).path
    with pytest.raises(CorruptData, match="the header says"):
        inspect(OsDisk(), path)
