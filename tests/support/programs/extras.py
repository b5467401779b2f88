"""Installs other projects' programs with `cluster/install-extras.sh`."""

import fcntl
import os
import subprocess
from pathlib import Path

from tests.support.commands import ROOT


class MissingProgram(Exception):
    """A program that a test needs is not installed, and could not be."""


def install_extra(option: str, folder: Path, last_file: str) -> None:
    """Run `install-extras.sh OPTION FOLDER`, unless it has run already. Raises MissingProgram.

    `last_file` is the path within `folder` that shows a complete installation. Test processes that share the folder
    wait for each other.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(folder.parent, os.O_RDONLY)  # not `folder`, which micromamba must create itself
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / last_file).exists():
            command = [ROOT / "cluster/install-extras.sh", option, folder]
            done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
            if not (folder / last_file).exists():
                raise MissingProgram((done.stdout + done.stderr).strip().rpartition("\n")[2])
    finally:
        os.close(lock)
