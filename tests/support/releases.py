"""The source code of earlier versions, from the history of this checkout."""

import subprocess
from pathlib import Path

import pytest

from tests.support.commands import ROOT

RELEASE_0_1 = "f48df7f"
"""0.1.0, in which sessions and idempotency keys were shared by all users: level 3."""
RELEASE_0_2 = "6e77323"
"""The commit of version 0.2.0, which has feature level 5 and no streams."""
RELEASE_0_6 = "d8b525a9"
"""0.6.0, which has no collections: level 6."""
RELEASE_0_10 = "e9e411e"
"""0.10.0, which sends no keepalives and has no deadlines: level 7."""
RELEASE_0_11 = "0ce2338"
"""0.11.0, the last version that raises the feature level only at its first use, and has no hold: level 8."""
RELEASE_0_12 = "091c97a"
"""0.12.0, whose journals have no end marker: level 9."""
RELEASE_0_13 = "ec9eb46"
"""0.13.0: level 10."""
RELEASE_0_14 = "24af68a"
"""0.14.0, the last version with level 10."""
RELEASE_0_15 = "481d3e2"
"""0.15.0: level 11."""
RELEASE_0_16 = "7e3c205"
"""0.16.0: level 12."""
RELEASE_0_17 = "6c9137f"
"""0.17.0: level 13."""
RELEASE_0_18 = "12079e2"
"""0.18.0: level 13."""
RELEASE_0_19 = "481d0ef"
"""0.19.0, the last version with level 13."""
RELEASE_0_20 = "f38ace3"
"""0.20.0: level 14."""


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
