"""Atomic replacement of files: contents, modes and links."""

import os
import stat

import pytest

from kvstore.util.atomic_file import replacing, write_atomically


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def strict_umask():
    previous = os.umask(0o027)
    yield
    os.umask(previous)


def test_new_file_follows_the_umask_unless_a_mode_is_given(tmp_path, strict_umask):
    write_atomically(tmp_path / "default", "a")
    write_atomically(tmp_path / "exact", "a", mode=0o644)
    assert (mode_of(tmp_path / "default"), mode_of(tmp_path / "exact")) == (0o640, 0o644)


def test_replaced_file_keeps_its_mode_and_its_links(tmp_path):
    write_atomically(tmp_path / "file", "old", mode=0o604)
    (tmp_path / "link").symlink_to("file")

    write_atomically(tmp_path / "link", "n\u00e9w")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "file").read_bytes() == b"n\xc3\xa9w"
    assert mode_of(tmp_path / "file") == 0o604


def test_failure_keeps_the_old_contents_and_leaves_no_temporary_file(tmp_path):
    write_atomically(tmp_path / "file", "old")

    def write_half():
        with replacing(tmp_path / "file") as file:
            file.write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write_half()
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("file", "old")]
