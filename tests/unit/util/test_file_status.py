"""A file that cannot be read raises OSError, and does not count as missing."""

import pytest

from kvstore.storage.disk import OsDisk
from kvstore.util.file_status import exists, is_dir, is_file
from tests.support.unreadable import make_unreadable


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("file", (True, True, False)),
        ("link", (True, True, False)),
        (".", (True, False, True)),
        ("missing", (False, False, False)),
        ("file/below", (False, False, False)),
        ("loop", (False, False, False)),
        ("\0", (False, False, False)),
    ],
)
def test_each_kind_of_path_is_recognized(tmp_path, name, expected):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")

    path = tmp_path / name
    assert (exists(path), is_file(path), is_dir(path)) == expected


@pytest.mark.parametrize("check", [exists, is_file, is_dir, OsDisk().exists])
def test_error_is_raised(tmp_path, monkeypatch, check):
    unreadable = tmp_path / "unreadable.html"
    unreadable.touch()
    make_unreadable(unreadable, monkeypatch)

    with pytest.raises(OSError, match="Input/output error"):
        check(str(unreadable))
