"""`kv member recover` on real directories: keys of several nodes, read errors, backups, and its report."""

import errno
import fcntl
import io
import os
import random
import shlex
import shutil
import tarfile
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from kvcli import main
from kvstore.encryption.combined import CombinedVault
from kvstore.encryption.envelope import NO_KEYS, Vault
from kvstore.encryption.key_file import add_key
from kvstore.encryption.keys import PLAIN, BadKeys, KeySource
from kvstore.model.commands import encode, put
from kvstore.model.primitives import Stamp
from kvstore.node.base.directory import Bootstrap, DirectoryInUse, lock_directory, open_directory
from kvstore.node.recovery import log_replay, new_cluster
from kvstore.storage.disk import OsDisk
from kvstore.storage.entry import REGULAR_ENTRY
from kvstore.storage.segments import SegmentFiles
from tests.support.cluster.cached_wheel import use_cached_wheel
from tests.support.store.backups import busy_machine, write_backup
from tests.support.store.vaults import line

MEMBERS = {f"n{number}": f"127.0.0.1:{number}" for number in range(1, 6)}
READ_ERROR = OSError(errno.EIO, "Input/output error")


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_member(name, keys, vault=NO_KEYS, term=1):
    bootstrap = Bootstrap(name, MEMBERS, "token")
    opened = open_directory(OsDisk(), name, bootstrap, random.Random(name), segment_bytes=64 << 10, vault=vault)
    with closing(opened.journal) as journal, closing(opened.hints):
        journal.set_term(term, None)
        for index, key in enumerate(keys, 2):
            journal.append(REGULAR_ENTRY + encode([put(key.encode(), b"v")], Stamp(1_000, 0, "n1", 0)), index, term)
            journal.sync()
        journal.sync()


def key_file(text):
    Path("all.keys").touch(0o600)
    Path("all.keys").write_text(text)
    return "all.keys"


def recover(*arguments):
    return main.run(["member", "recover", *arguments, "--data-dir=new", "--yes"])


def recovered_keys(vault=NO_KEYS):
    _, machine = new_cluster.verify(OsDisk(), new_cluster.backup_path(OsDisk(), "new"), vault)
    return b"".join(machine.contents.names(b"", None)).decode()


def test_survivors_with_different_keys_of_one_number_are_combined(capfd, monkeypatch):
    first = Vault(add_key("n1.keys", 7))
    write_member("n1", "a", first)
    write_member("n2", "ab", Vault(add_key("n2.keys", 7)))
    assert recover("n1", "n2", "--encryption-key-file=n1.keys", "--skip-bad-entries") == 7
    assert "another key 7" in capfd.readouterr().err

    flag = "--encryption-key-file=" + key_file(Path("n1.keys").read_text() + Path("n2.keys").read_text())
    assert recover("n1", "n2", flag) == 0
    assert recovered_keys(first) == "ab"
    use_cached_wheel(monkeypatch)
    assert main.run(["cluster", "init", "kv1", "kv2", "kv3"]) == 0
    assert main.run(["cluster", "restore", "new", flag]) == 0


@pytest.mark.parametrize(("head", "active"), [("# n1\n\n", 2), ("# n1\nplain\n", PLAIN)])
def test_first_of_the_concatenated_key_files_decides_the_active_key(head, active):
    vault = CombinedVault(KeySource(key_file(head + line(2) + "plain\n" + line(1) + line(2))))
    assert (vault.active, vault.numbers) == (active, (1, 2))


@pytest.mark.parametrize(("text", "problem"), [("", "no key"), ("plain\n", "no key"), ("\n1 short\n", "line 2")])
def test_invalid_key_file_is_refused(text, problem):
    with pytest.raises(BadKeys, match=problem):
        CombinedVault(KeySource(key_file(text)))


def test_read_error_in_unused_space_is_reported_and_passed_over(monkeypatch, capfd):
    def failing_pread(fd, size, offset, pread=os.pread):
        if offset <= 30_000 < min(offset + size, os.fstat(fd).st_size):
            raise READ_ERROR
        return pread(fd, size, offset)

    write_member("n1", "ab")
    monkeypatch.setattr(os, "pread", failing_pread)

    assert recover("n1") == 0
    report = capfd.readouterr().err
    assert f"passed over n1/journal/{1:016d}.seg: Input/output error" in report
    assert "power cut" not in report
    assert recovered_keys() == "ab"


def test_snapshot_that_fails_after_its_check_is_named(capfd):
    write_member("n1", "a")
    assert recover("n1") == 0
    os.rename("new", "old")
    with mock.patch.object(log_replay, "read_snapshot", side_effect=READ_ERROR):
        assert recover("old") == 7
    assert ".snap has just become unreadable" in capfd.readouterr().err


def test_report_names_the_entries_that_a_conflict_drops(capfd):
    write_member("n1", "ab", term=2)
    write_member("n2", "x", term=3)
    assert recover("n1", "n2") == 0
    assert "dropped for a conflict with this log: log entries 2 to 3 of term 2 in n1" in capfd.readouterr().err
    assert recovered_keys() == "x"


def test_directory_on_nfs_is_read_unless_its_node_runs(monkeypatch, capfd):
    def nfs_flock(file, mode, flock=fcntl.flock):
        if mode & fcntl.LOCK_EX and not file.writable():
            raise OSError(errno.EBADF, "Bad file descriptor")
        flock(file, mode)

    monkeypatch.setattr(fcntl, "flock", nfs_flock)
    monkeypatch.setattr("kvstore.node.base.directory._LOCK_WAIT_S", 0)
    write_member("n1", "a")
    with lock_directory("n1"):
        assert recover("n1") == 7
    assert "used by another process" in capfd.readouterr().err

    assert recover("n1") == 0
    with new_cluster.lock_for_reading(["n1"]), pytest.raises(DirectoryInUse):
        lock_directory("n1")


def test_emptied_member_does_not_count_as_a_survivor(capfd):
    write_member("n1", "")
    write_member("n2", "a")
    assert recover("n1", "n2") == 0
    report = capfd.readouterr().err
    assert "its log is empty" in report
    assert "its last write is from 1970-01-01 00:00:01 UTC" in report
    assert "only n1, n3, n4, n5 held will be lost" in report
    assert "last segment" not in report


def test_backup_is_taken_beside_an_emptied_member(tmp_path, capfd):
    write_member("n1", "")
    assert recover("n1", write_backup(busy_machine(), tmp_path / "backups")) == 0
    assert "its last write is from 1970-01-01 00:00:03 UTC" in capfd.readouterr().err
    assert "leased" in recovered_keys()


def test_damaged_backup_is_refused(tmp_path, capfd):
    backup = write_backup(busy_machine(), tmp_path / "backups")
    os.truncate(backup, os.path.getsize(backup) - 1)
    assert recover(backup) == 7
    assert "Take an older one" in capfd.readouterr().err
    assert not Path("new").exists()


def test_question_that_nobody_answers_creates_nothing(monkeypatch):
    write_member("n1", "a")
    monkeypatch.setattr("sys.stdin", io.StringIO(""))

    assert main.run(["member", "recover", "n1", "--data-dir=new"]) != 0
    assert not Path("new").exists()


def test_advice_keeps_an_odd_path_one_word(capfd):
    write_member("n1", "a")

    assert main.run(["member", "recover", "n1", "--data-dir", "new $(data)", "--yes"]) == 0

    advice = [line for line in capfd.readouterr().err.splitlines() if ": kv " in line]
    assert [shlex.split(line)[-2] for line in advice] == ["new $(data)"] * 2


def end_marker(folder="journal"):
    (marker,) = Path("n1", folder).glob("last-*")
    return marker


@pytest.mark.parametrize("folder", ["journal", "intents"])
def test_copy_without_its_end_marker_is_recovered_only_if_the_loss_is_accepted(capfd, folder):
    write_member("n1", "a")
    end_marker(folder).unlink()

    assert recover("n1") == 7
    assert f"n1/{folder}: the last segment may be missing" in capfd.readouterr().err
    assert not Path("new").exists()

    assert recover("n1", "--skip-bad-entries") == 0
    assert recovered_keys() == "a"


@pytest.mark.parametrize("identity", [None, "{"], ids=["missing", "damaged"])
def test_copy_of_an_unknown_release_needs_its_end_marker(identity):
    write_member("n1", "a")
    end_marker().unlink()
    Path("n1/identity.json").unlink()
    if identity:
        Path("n1/identity.json").write_text(identity)

    assert recover("n1") == 7


def test_directory_of_a_release_without_end_markers_is_recovered():
    with tarfile.open(Path(__file__).parents[3] / "golden/releases/0.12.0/journal.tar.xz") as archive:
        archive.extractall("old")
    (identity,) = Path("old").rglob("identity.json")
    assert not list(Path("old").rglob("last-*"))

    assert recover(str(identity.parent)) == 0


@pytest.mark.parametrize("header", [b"", b"\xff"], ids=["intact", "damaged header"])
def test_interrupted_copy_over_an_older_one_is_refused(header):
    write_member("n1", [f"{number:04}" * 500 for number in range(100)])
    *_, before_last, last = sorted(Path("n1/journal").glob("*.seg"))
    last.unlink()
    with before_last.open("r+b") as segment:
        segment.write(header)
    end_marker().rename(f"n1/journal/last-{int(before_last.stem) - 1}-{64 << 10}")

    assert recover("n1") == 7


def test_crash_before_the_end_marker_names_a_new_segment_loses_nothing():
    set_end_marker = SegmentFiles.set_end_marker

    def crash_at_second_segment(files, sequence, size):
        if sequence == 2:
            shutil.copytree("n1", "crashed")
        set_end_marker(files, sequence, size)

    with mock.patch.object(SegmentFiles, "set_end_marker", crash_at_second_segment):
        write_member("n1", [f"{number:04}" * 500 for number in range(40)])

    assert recover("crashed") == 0
