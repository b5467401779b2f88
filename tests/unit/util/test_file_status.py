"""A file that cannot be read raises OSError, and does not count as missing."""

import asyncio
import os
from pathlib import Path

import pytest

from kvfleet.build.installers import CannotInstall
from kvfleet.build.project_files import clean_copy, included_files, shipped_files
from kvstore.storage.disk import OsDisk
from kvstore.util.file_status import exists, is_dir, is_file
from tests.support.unreadable import make_unreadable


@pytest.fixture
def unreadable(tmp_path, monkeypatch):
    file = tmp_path / "unreadable.html"
    file.touch()
    make_unreadable(file, monkeypatch)
    return file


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
def test_error_is_raised(unreadable, check):
    with pytest.raises(OSError, match="Input/output error"):
        check(str(unreadable))


def test_release_is_not_built_without_an_unreadable_file(unreadable):
    with pytest.raises(CannotInstall, match="unreadable.html"):
        asyncio.run(shipped_files(unreadable.parent))


def test_release_is_not_built_without_an_unreadable_folder(tmp_path, monkeypatch):
    (tmp_path / "pgdata").mkdir()
    make_unreadable(tmp_path / "pgdata", monkeypatch)

    with pytest.raises(CannotInstall, match="cannot read .*pgdata': Input/output error.* out of the project.*git"):
        asyncio.run(shipped_files(tmp_path))


def test_project_or_included_folder_may_be_the_root_of_a_file_system(tmp_path, monkeypatch):
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    (volume / "main.py").touch()
    make_unreadable(volume / "lost+found", monkeypatch)

    assert asyncio.run(shipped_files(volume)) == ["main.py"]
    assert included_files(tmp_path, ["volume"]) == ["volume/main.py"]


@pytest.mark.parametrize("create", [Path.mkdir, Path.touch])
def test_unreadable_part_of_a_workspace_stops_only_the_build_of_its_member(tmp_path, monkeypatch, create):
    workspace = tmp_path / "workspace"
    (workspace / "database").mkdir(parents=True)
    create(workspace / "database/pgdata")
    (workspace / "app").mkdir()
    (workspace / "app/main.py").touch()
    make_unreadable(workspace / "database/pgdata", monkeypatch)

    copy = asyncio.run(clean_copy(workspace / "app", workspace, tmp_path / "copy"))
    assert os.listdir(copy) == ["main.py"]

    with pytest.raises(CannotInstall, match="cannot read .*pgdata"):
        asyncio.run(clean_copy(workspace / "database", workspace, tmp_path / "other-copy"))


def make_unlistable(folder, monkeypatch):
    """Makes it an error to list `folder`, while its files can still be examined by name, as with mode 0711."""
    real_stat = os.stat
    make_unreadable(folder, monkeypatch)
    monkeypatch.setattr(os, "stat", real_stat)


def test_unlistable_folder_above_a_member_stops_its_build(tmp_path, monkeypatch):
    (tmp_path / "workspace/packages/app").mkdir(parents=True)
    make_unlistable(tmp_path / "workspace/packages", monkeypatch)

    with pytest.raises(CannotInstall, match="cannot read .*packages'"):
        asyncio.run(clean_copy(tmp_path / "workspace/packages/app", tmp_path / "workspace", tmp_path / "copy"))


def test_virtual_environment_need_not_be_listable(tmp_path, monkeypatch):
    (tmp_path / "main.py").touch()
    (tmp_path / "env").mkdir()
    (tmp_path / "env/pyvenv.cfg").touch()
    make_unlistable(tmp_path / "env", monkeypatch)

    assert asyncio.run(shipped_files(tmp_path)) == ["main.py"]


def test_link_that_leaves_the_project_need_not_be_readable(tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    (project / "main.py").touch()
    (project / "link").symlink_to(tmp_path / "private/file")
    make_unreadable(project / "link", monkeypatch)

    assert asyncio.run(shipped_files(project)) == ["main.py"]
