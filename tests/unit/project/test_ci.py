"""`.ci/run` goes on after a part that fails, but not after Ctrl-C."""

import shutil
import subprocess

import pytest

from tests.support.commands import ROOT

CATCHES_CTRL_C = "trap 'exit 130' INT; kill -INT 0"  # as the runner does


@pytest.mark.parametrize(
    ("first_part", "status", "later_parts"),
    [("exit 0", 0, 2), ("exit 1", 1, 2), (CATCHES_CTRL_C, 130, 0)],
    ids=["passes", "fails", "interrupted"],
)
def test_only_an_interrupt_stops_the_later_parts(tmp_path, first_part, status, later_parts):
    scripts = {"cluster/install-extras.sh": "", "tests/run.sh": first_part, ".ci/as-user": "echo later part"}
    for name, script in scripts.items():
        path = tmp_path / name
        path.parent.mkdir()
        path.write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
        path.chmod(0o755)
    program = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")

    done = subprocess.run([program], start_new_session=True, capture_output=True, text=True, check=False)

    assert done.returncode == status
    assert done.stdout.count("later part") == later_parts
