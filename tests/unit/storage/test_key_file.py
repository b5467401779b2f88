"""Editing a key file: no existing key is lost, whichever step fails."""

import errno
import json
import os
import threading
from pathlib import Path

import pytest

from kvcli.main import run
from kvstore.encryption import key_file
from kvstore.encryption.key_file import add_key, move_key
from kvstore.encryption.keys import BadKeys, KeySource
from tests.support.store.vaults import key, line


@pytest.fixture
def keys(tmp_path: Path) -> str:
    path = tmp_path / "keys"
    path.write_text(f"# ours\n{line(2)}{line(1).rstrip()}")
    path.chmod(0o600)
    return str(path)


def test_new_key_is_prepended_and_the_rest_is_kept(keys: str) -> None:
    old = Path(keys).read_text()
    ring = add_key(keys, 7)
    assert (ring.active, list(ring.keys)) == (7, [7, 2, 1])
    assert Path(keys).read_text().endswith(old + "\n")
    assert KeySource(keys).load().keys == ring.keys
    assert os.listdir(Path(keys).parent) == ["keys"]


def test_default_key_number_is_the_date_or_the_next_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.encryption.key_file.time.strftime", lambda _: "20270601")
    path = str(tmp_path / "keys")
    assert [add_key(path).active for _ in range(3)] == [20270601, 20270602, 20270603]
    assert os.stat(path).st_mode & 0o777 == 0o600
    assert len(set(KeySource(path).load().keys.values())) == 3


def test_editing_preserves_mode_owner_and_links(keys: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to("keys")
    Path(keys).chmod(0o400)
    given: list[tuple[int, int]] = []
    monkeypatch.setattr("kvstore.encryption.key_file.os.geteuid", lambda: 12345)
    monkeypatch.setattr("kvstore.encryption.key_file.os.fchown", lambda _file, *owner: given.append(owner))

    add_key(str(tmp_path / "link"))
    assert given == [(os.stat(keys).st_uid, os.stat(keys).st_gid)]
    assert os.stat(keys).st_mode & 0o777 == 0o400
    assert (tmp_path / "link").is_symlink()


def test_adding_a_key_turns_encryption_on_again(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text(f"plain\n{line(1)}")
    path.chmod(0o600)
    ring = add_key(str(path), 2)
    assert (ring.active, set(ring.keys)) == (2, {1, 2})


@pytest.mark.parametrize("step", ["open", "fchmod", "fsync", "replace"])
@pytest.mark.parametrize("interrupted", [False, True])
def test_failure_at_any_step_loses_no_key_and_retry_succeeds(
    step: str, interrupted: bool, keys: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = KeySource(keys).load().keys
    real = getattr(os, step)
    failing = True

    def fail_once(*arguments: object, **options: object) -> object:
        if failing and (step != "open" or str(arguments[0]).endswith(".partial")):
            raise KeyboardInterrupt if interrupted else OSError(errno.ENOSPC, "No space left on device")
        return real(*arguments, **options)

    monkeypatch.setattr(os, step, fail_once)
    with pytest.raises(KeyboardInterrupt if interrupted else BadKeys):
        add_key(keys, 3)
    assert KeySource(keys).load().keys == before
    with pytest.raises(KeyboardInterrupt if interrupted else BadKeys):
        move_key(keys, 1, keys + "-old")
    assert KeySource(keys).load().keys == before

    failing = False
    for leftover in (".new", ".0123abcd.partial"):
        Path(keys + leftover).write_text("half of")  # left by a killed process
    assert set(add_key(keys, 3).keys) == {3, 2, 1}
    assert set(move_key(keys, 1, keys + "-old").keys) == {3, 2}
    assert KeySource(keys + "-old").load().keys == {1: key(1)}


def test_key_is_removed_only_after_it_reaches_the_other_file(keys: str, monkeypatch: pytest.MonkeyPatch) -> None:
    old = keys + "-old"
    change = key_file._change
    monkeypatch.setattr(key_file, "_change", lambda path, how: None if path == keys else change(path, how))

    move_key(keys, 1, old)  # as if interrupted halfway: the key is in both files
    assert set(KeySource(keys).load().keys) == {1, 2}

    monkeypatch.undo()
    for _ in range(2):
        assert set(move_key(keys, 1, old).keys) == {2}
        assert KeySource(old).load().keys == {1: key(1)}

    for number, to in ((2, old), (9, old), (1, keys)):
        with pytest.raises(BadKeys):
            move_key(keys, number, to)

    Path(old).write_text(f"2 {line(5).split()[1]}\n")
    add_key(keys, 3)
    with pytest.raises(BadKeys, match="another key 2"):
        move_key(keys, 2, old)
    assert set(KeySource(keys).load().keys) == {2, 3}


def test_concurrent_additions_lose_no_key(keys: str) -> None:
    threads = [threading.Thread(target=add_key, args=(keys, 10 + number)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert set(KeySource(keys).load().keys) == {1, 2, *range(10, 18)}


def test_invalid_key_file_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_text("nonsense\n")
    path.chmod(0o600)
    with pytest.raises(BadKeys):
        add_key(str(path))
    assert path.read_text() == "nonsense\n"


def test_commands_print_key_numbers_but_never_keys(keys: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["keyring", "add", keys, "--number", "3", "-o", "json"]) == 0
    assert run(["keyring", "move", keys, "1", keys + "-old", "-o", "json"]) == 0
    assert run(["keyring", "move", keys, "3", keys + "-old"]) == 7

    captured = capfd.readouterr()
    assert [json.loads(each) for each in captured.out.splitlines()] == [
        {"file": keys, "active": 3, "others": [2, 1]},
        {"file": keys, "active": 3, "others": [2]},
    ]
    assert "add another one first" in captured.err
