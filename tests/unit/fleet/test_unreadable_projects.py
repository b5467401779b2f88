"""A release is not built without a file that cannot be read, unless the release would leave that file out anyway."""

import asyncio
import os
from pathlib import Path

import pytest

from kvfleet.build.installers import CannotInstall
from kvfleet.build.project_files import clean_copy, included_files, refuse_untracked_sources, shipped_files
from tests.support.fleet.package_index import git
from tests.support.unreadable import make_unlistable, make_unreadable


def test_release_is_not_built_without_an_unreadable_file(tmp_path, monkeypatch):
    (tmp_path / "unreadable.html").touch()
    make_unreadable(tmp_path / "unreadable.html", monkeypatch)

    with pytest.raises(CannotInstall, match="unreadable.html"):
        asyncio.run(shipped_files(tmp_path))


def test_release_is_not_built_without_an_unreadable_folder(tmp_path, monkeypatch):
    (tmp_path / "pgdata").mkdir()
    make_unreadable(tmp_path / "pgdata", monkeypatch)

    with pytest.raises(CannotInstall, match="cannot read .*pgdata': Input/output error.* out of the project.*git"):
        asyncio.run(shipped_files(tmp_path))


@pytest.mark.parametrize("pattern", ["volume", "volume/*", "volume/**"])
def test_project_or_included_folder_may_be_the_root_of_a_file_system(tmp_path, monkeypatch, pattern):
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    (volume / "main.py").touch()
    make_unreadable(volume / "lost+found", monkeypatch)

    assert asyncio.run(shipped_files(volume)) == ["main.py"]
    assert set(included_files(tmp_path, [pattern])) == {"volume/main.py"}


@pytest.mark.parametrize("make", [make_unreadable, make_unlistable])
def test_unreadable_match_of_an_include_is_refused_with_advice(tmp_path, monkeypatch, make):
    (tmp_path / "volume/pgdata").mkdir(parents=True)
    make(tmp_path / "volume/pgdata", monkeypatch)

    with pytest.raises(CannotInstall, match="cannot read .*pgdata'.* keep it out of --include"):
        included_files(tmp_path, ["volume/*"])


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


def test_unreadable_tracked_file_stops_only_the_project_that_has_it(tmp_path, monkeypatch):
    repository = tmp_path / "repository"
    for name in ("database/pgdata/.gitkeep", "app/main.py"):
        (repository / name).parent.mkdir(parents=True)
        (repository / name).touch()
    git(repository, "init")
    git(repository, "add", ".")
    git(repository, "commit", "--message", "first")
    make_unreadable(repository / "database/pgdata", monkeypatch)

    copy = asyncio.run(clean_copy(repository / "app", repository, tmp_path / "copy"))
    assert os.listdir(copy) == ["main.py"]

    database = repository / "database"
    for build in (
        lambda: shipped_files(database),
        lambda: refuse_untracked_sources(database, ()),
        lambda: clean_copy(database, repository, tmp_path / "other-copy"),
    ):
        with pytest.raises(CannotInstall, match=r"cannot read .*\.gitkeep.*git rm --cached"):
            asyncio.run(build())


def test_unlistable_folder_above_a_member_stops_its_build(tmp_path, monkeypatch):
    (tmp_path / "workspace/packages/app").mkdir(parents=True)
    make_unlistable(tmp_path / "workspace/packages", monkeypatch)

    with pytest.raises(CannotInstall, match="cannot read .*packages': Input/output error$"):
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
