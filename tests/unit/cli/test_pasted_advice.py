"""A command in an error works when it is pasted into a shell, also for a path with a space or shell syntax."""

import subprocess
from pathlib import Path

import pytest

from kvcli import main
from tests.support.commands import environment_with_kv

FOLDER = "my $(touch ran) file's"


@pytest.fixture
def follow_advice(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    Path(FOLDER).mkdir()

    def follow(command, advised):
        """Runs `command`, pastes its advice from the words `advised` on, and expects the command to work then."""
        assert main.run(command) != 0
        _, found, rest = capfd.readouterr().err.partition(advised)

        subprocess.run(["sh", "-c", found + rest.splitlines()[0]], env=environment_with_kv(tmp_path), check=True)

        assert main.run(command) == 0
        assert not Path("ran").exists()

    return follow


def test_missing_ca(follow_advice):
    follow_advice(["cert", "client", "app", "--dir", FOLDER], "kv cert ca")


def test_key_file_that_others_can_read(follow_advice):
    keys = f"{FOLDER}/keys"
    assert main.run(["keyring", "add", keys]) == 0
    Path(keys).chmod(0o644)

    follow_advice(["keyring", "add", keys], "chmod 600")
