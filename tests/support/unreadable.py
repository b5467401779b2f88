"""A file on a failing disk. A mode cannot stand in for that, because it would not stop root."""

import errno
import os
from pathlib import Path

import pytest


def make_unreadable(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `os.stat` of `file` fail with an I/O error."""
    real_stat = os.stat

    def stat(path, **options):
        if str(path) == str(file):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
