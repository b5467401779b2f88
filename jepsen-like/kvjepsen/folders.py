"""Keeps the harness from replacing or deleting a user's files in the folders that --out and --dir name."""

import os
from pathlib import Path

from kvstore.errors import LocalError


class BadFolder(LocalError):
    """The folder is in use, or holds a user's files, or results for other parameters or in another format."""

    exit_code = 2


def require_absent(folder: Path, *names: str) -> None:
    """Raise BadFolder if `folder` holds one of `names`."""
    for name in names:
        if os.path.lexists(folder / name):
            raise BadFolder(f"{folder / name} would be replaced; move it away, or give another folder")


def is_own_output(path: Path, signature: str) -> bool:
    """Whether `path` is the output of an earlier run, which every release has written with the text `signature`."""
    return path.is_file() and signature.encode() in path.read_bytes()
