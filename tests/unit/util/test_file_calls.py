"""Syncs and allocations with the calls of macOS."""

import errno
import fcntl
import os
from unittest.mock import Mock

import pytest

from kvstore.storage.disk import OsDisk, write_file_atomically
from kvstore.util import file_calls
from kvstore.util.atomic_file import write_atomically


@pytest.fixture(autouse=True)
def _macos(monkeypatch):
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock())
    monkeypatch.setattr(os, "fsync", Mock())


def test_files_and_directories_get_a_full_sync(tmp_path):
    write_atomically(tmp_path / "a", "text")
    write_file_atomically(OsDisk(), str(tmp_path), "b", [b"text"])
    assert [call.args[1] for call in fcntl.fcntl.call_args_list] == [fcntl.F_FULLFSYNC] * 4
    os.fsync.assert_not_called()


def test_fsync_replaces_an_unsupported_full_sync_but_not_a_failed_one():
    fcntl.fcntl.side_effect = [OSError(errno.ENOTSUP, "unsupported"), OSError(errno.EIO, "failed")]
    file_calls.sync_data(3)
    with pytest.raises(OSError, match="failed"):
        file_calls.sync_data(4)
    os.fsync.assert_called_once_with(3)


def test_allocation_keeps_the_contents_and_appends_zeros(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(b"abc")
    with path.open("r+b") as file:
        file_calls.allocate(file.fileno(), 2_500_000)
    assert path.read_bytes() == b"abc".ljust(2_500_000, b"\0")
