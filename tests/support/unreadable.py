"""Simulates a file or folder that cannot be read. `chmod` would not do, because root ignores permissions."""

import errno
import os
from functools import partial
from pathlib import Path

import pytest


def make_unreadable(unreadable: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes it an I/O error to examine or list `unreadable`, or anything below it."""
    top = os.path.abspath(unreadable)

    def failing(real_call, path=".", **options):
        is_descriptor = isinstance(path, int)
        if not is_descriptor and Path(os.path.abspath(os.fsdecode(path))).is_relative_to(top):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return real_call(path, **options)

    for name in ("stat", "listdir", "scandir"):
        monkeypatch.setattr(os, name, partial(failing, getattr(os, name)))


def make_unlistable(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes it an error to list `folder`, while its files can still be examined by name, as with mode 0711."""
    real_stat = os.stat
    make_unreadable(folder, monkeypatch)
    monkeypatch.setattr(os, "stat", real_stat)
