"""The source code of earlier versions, from the history of this checkout."""

import subprocess
from pathlib import Path

import pytest

from tests.support.commands import ROOT

RELEASE_0_11 = "0ce2338"
"""0.11.0, the first version with bundles: level 8."""
RELEASE_0_20 = "f38ace3"
"""0.20.0, the last version that cannot run beside this one: level 14."""
RELEASE_0_21 = "64ae2e7"
"""0.21.0, the previous release: level 15."""


def source_archive(commit: str) -> bytes:
    """The files of `commit` as a tar archive. Only long tests may use it.

    Fails if the checkout lacks that commit: a skip would let a release pass without its upgrade tests.
    """
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode:
        pytest.fail(f"this checkout lacks the commit {commit}. Use a full clone, or run 'git fetch --unshallow'.")
    return archive.stdout


def unpack_source(commit: str, folder: Path) -> Path:
    """Put the files of `commit` into the new `folder`, and return it."""
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=source_archive(commit), check=True)
    return folder
