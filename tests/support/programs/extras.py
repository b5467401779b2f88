"""Installs other projects' programs with `cluster/install-extras.sh`."""

import fcntl
import os
import subprocess
from pathlib import Path

from tests.support.commands import ROOT


class MissingProgram(Exception):
    """A program that a test needs is not installed, and could not be."""


def install_extra(option: str, folder: Path, last_file: str) -> None:
    """Run the script's `option` for `folder`, unless that has `last_file`. Raises MissingProgram.

    Test processes that share the folder wait for each other.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(folder.parent, os.O_RDONLY)  # micromamba refuses a folder that exists
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / last_file).exists():
            command = [ROOT / "cluster/install-extras.sh", option, folder]
            done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
            if not (folder / last_file).exists():
                raise MissingProgram((done.stdout + done.stderr).strip().rpartition("\n")[2])
    finally:
        os.close(lock)
