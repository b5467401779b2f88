"""A host installs the same packages as the project's own tool does."""

import importlib.metadata
import io
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from kvfleet.build import bundles, installers
from kvfleet.build.environments import Environment, Environments
from kvfleet.deploy import projects
from tests.support.commands import ROOT, with_authorities
from tests.support.fleet.package_index import git, index, package, serve, write
from tests.support.long_cases import long_except

__all__ = ["index"]

needs_uv = pytest.mark.skipif(installers.uv() is None, reason="uv is not installed")


def run(folder, *command, **variables):
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def installed_packages(environment: Path) -> dict[str, str]:
    folders = [str(path) for path in environment.glob("lib/python*/site-packages")]
    versions = {each.name: each.version for each in importlib.metadata.distributions(path=folders)}
    return {name: version for name, version in versions.items() if name not in ("pip", "setuptools")}


async def install_like_a_host(tmp_path, source, settings=None, **options) -> dict[str, str]:
    code = await projects.build(str(source), **options)
    bundles.unpack(code.archive, tmp_path / "release", None)
    environment = Environment(code.requirements, user=None)
    wheels = tmp_path / "release" / bundles.WHEELS_DIR
    commands = await Environments(tmp_path / "host").make(
        environment, wheels, installers.index_variables(settings or {})
    )
    return installed_packages(commands.parent)


def install_with_pip(tmp_path, folder) -> dict[str, str]:
    run(folder, sys.executable, "-m", "venv", "--without-pip", tmp_path / "pip")
    run(folder, *installers.pip(str(tmp_path / "pip/bin/python")), "install", "-r", "requirements.txt")
    return installed_packages(tmp_path / "pip")


@pytest.mark.long
@needs_uv
@pytest.mark.parametrize("from_git", [False, True])
async def test_workspace_member_is_installed_with_siblings_groups_and_locked_versions(tmp_path, index, from_git):
    more = '[tool.uv.sources]\ncommon = {workspace = true}\n[dependency-groups]\nprod = ["server"]\ndev = ["tester"]'
    files = package("packages/api", "api", "common", "tools", more=more) | package("packages/common", "common")
    root = write(tmp_path / "repository", files | {"pyproject.toml": '[tool.uv.workspace]\nmembers = ["packages/*"]'})
    for name in ("tools", "server", "tester"):
        index.add(name, "1.0")
    run(root, installers.uv(), "lock", "--python", sys.executable)
    index.add("tools", "2.0")
    index.add("common", "9.0")  # an unrelated project of the same name
    source = root / "packages/api"
    if from_git:
        for command in (["init"], ["add", "."], ["commit", "-m", "first"]):
            git(root, *command)
        source = f"git+{root.as_uri()}#subdirectory=packages/api"

    deployed = await install_like_a_host(tmp_path, source, groups=["prod"])
    run(root / "packages/api", installers.uv(), "sync", "--no-dev", "--group=prod", "--python", sys.executable)

    expected = {"api": "0.1", "common": "0.1", "tools": "1.0", "server": "1.0"}
    assert deployed == installed_packages(root / ".venv") == expected


@pytest.mark.long
@pytest.mark.parametrize("installer", [pytest.param("uv", marks=needs_uv), "pip"])
async def test_requirements_are_parsed_like_pip(tmp_path, index, monkeypatch, installer):
    if installer == "pip":
        monkeypatch.setattr(installers, "uv", lambda: None)
    for name in ("first", "second", "private"):
        index.add(name, "1.0")
    monkeypatch.setenv("TOKEN", "hunter2")
    private = index.url.replace("//", "//ci:${TOKEN}@") + "private/private-1.0-py3-none-any.whl"
    requirements = f"first==1.0\n# old==0.9 \\\nsecond==1.0\n-e libs/tools\nlibs/more\nprivate @ {private}\n"
    files = package("libs/tools", "tools") | package("libs/more", "more") | {"requirements.txt": requirements}
    folder = write(tmp_path / "shop", files)
    assert "hunter2" not in (await projects.build(str(folder))).requirements

    deployed = await install_like_a_host(tmp_path, folder)
    assert deployed == install_with_pip(tmp_path, folder)
    assert deployed.keys() == {"first", "second", "tools", "more", "private"}


@pytest.mark.long
@pytest.mark.parametrize("hashed", [False, True])
async def test_extra_index_does_not_hide_the_main_one(tmp_path, index, hashed):
    with serve(tmp_path / "extra") as extra:
        extra.add("tools", "1.0")
        pins = [index.add("tools", "2.0"), extra.add("special", "1.0")]
        lines = [f"--extra-index-url {extra.url}", *(pins if hashed else ["tools", "special"])]
        folder = write(tmp_path / "shop", {"requirements.txt": "\n".join(lines)})
        deployed = await install_like_a_host(tmp_path, folder, {"PIP_EXTRA_INDEX_URL": extra.url})
        assert deployed == install_with_pip(tmp_path, folder) == {"tools": "2.0", "special": "1.0"}


@pytest.mark.parametrize("repository", long_except([False, True], [True]))
async def test_build_is_clean_and_leaves_the_folder_untouched(tmp_path, index, repository):
    files = {"build/lib/old_migration.py": "", ".gitignore": "*.js", "src/app.js": "", "uv.toml": ""}
    folder = write(tmp_path / "shop", package(".", "shop") | files)
    if repository:
        git(folder, "init")
        git(folder, "add", ".")
    before = sorted(folder.rglob("*"))

    bundle = zipfile.ZipFile(io.BytesIO((await projects.build(str(folder), include=["src/*.js"])).archive))
    wheel = zipfile.ZipFile(bundle.open("wheels/shop-0.1-py3-none-any.whl"))

    assert sorted(name for name in wheel.namelist() if "/" not in name) == ["app.js", "shop.py"]
    assert sorted(folder.rglob("*")) == before


@pytest.fixture(scope="module")
def project_tools(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("tools")
    command = [ROOT / "cluster/install-extras.sh", "--project-tools", folder]
    done = subprocess.run(command, env=with_authorities(os.environ), capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"Poetry and Pipenv could not be installed: {done.stderr[-200:]}")
    return folder / "bin"


@pytest.mark.long
@pytest.mark.parametrize("tool", ["poetry", "pipenv"])
async def test_poetry_and_pipenv_projects_get_their_locked_packages(project_tools, tmp_path, index, tool):
    for name, *requires in (["web", "tools"], ["tools"], ["server"], ["tester"]):
        index.add(name, "1.0", *requires)

    if tool == "poetry":
        groups = (
            '[tool.poetry.group.prod.dependencies]\nserver = "*"\n[tool.poetry.group.dev.dependencies]\ntester = "*"'
        )
        text = '[tool.poetry]\npackage-mode = false\n[tool.poetry.dependencies]\npython = "^3.11"\nweb = "*"\n'
        files = {"pyproject.toml": f'{text}{groups}\n[[tool.poetry.source]]\nname = "own"\nurl = "{index.url}"'}
        install = ["install", "--only", "main,prod"]
    else:
        text = '[packages]\nweb = "*"\n[prod]\nserver = "*"\n[dev-packages]\ntester = "*"'
        files = {"Pipfile": f'[[source]]\nname = "own"\nurl = "{index.url}"\nverify_ssl = false\n{text}'}
        install = ["sync", "--categories", "packages prod"]

    folder = write(tmp_path / "shop", files)
    run(folder, sys.executable, "-m", "venv", "--without-pip", tmp_path / "own")
    active = {"VIRTUAL_ENV": str(tmp_path / "own"), "POETRY_KEYRING_ENABLED": "false"}
    run(folder, project_tools / tool, "lock", **active)
    index.add("tools", "2.0")

    deployed = await install_like_a_host(tmp_path, folder, groups=["prod"])
    run(folder, project_tools / tool, *install, **active)
    assert deployed == installed_packages(tmp_path / "own") == {"web": "1.0", "tools": "1.0", "server": "1.0"}
