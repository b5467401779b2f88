"""What is shipped of a project: its files, and the versions in its lock file. Nothing here runs an installer."""

import io
import zipfile
from pathlib import Path

import pytest

from kvcli.fleet.deploy_request import parse
from kvfleet import limits
from kvfleet.build import bundles, installers, lock_files, python_versions
from kvfleet.build.environments import lock
from kvfleet.build.installers import CannotInstall
from kvfleet.build.project import Project
from kvfleet.deploy import projects, service_files
from kvfleet.deploy.releases import HostStatus, Release, ServiceSpec
from kvstore.errors import BadRequest
from tests.support.fleet import wheels
from tests.support.fleet.package_index import git, make_wheel, write

POETRY_LOCK = """
[[package]]
name = "django"
version = "5.2.1"
groups = ["main", "dev"]
files = [{file = "a.whl", hash = "sha256:aa"}, {file = "a.tar.gz", hash = "sha256:bb"}]
[[package]]
name = "tzdata"
version = "2025.2"
groups = ["main", "dev"]
markers = {main = 'sys_platform == "win32"', dev = 'os_name == "nt"'}
files = [{file = "t.whl", hash = "sha256:cc"}]
[[package]]
name = "pytest"
version = "8.0"
groups = ["dev"]
[[package]]
name = "orjson"
version = "3"
optional = true
groups = ["main"]
markers = 'extra == "fast"'
files = [{file = "o.whl", hash = "sha256:dd"}]
[[package]]
name = "ours"
version = "1"
groups = ["main"]
source = {type = "git", url = "git@git.example:team/ours.git", resolved_reference = "abc"}
"""
PIPFILE_LOCK = """{"_meta": {}, "develop": {"pytest": {"version": "==8"}}, "default": {
    "a": {"version": "==1", "hashes": ["sha256:aa"], "markers": "os_name == \\"posix\\""},
    "b": {"git": "https://git.example/b", "ref": "abc"},
    "c": {"path": "libs/c", "editable": true}}}"""
PYLOCK = """
default-groups = ["default"]
[[packages]]
name = "attrs"
version = "25.1"
marker = '"default" in dependency_groups'
wheels = [{url = "https://index.example/a.whl", hashes = {sha256 = "aa"}}]
[[packages]]
name = "pytest"
version = "8.0"
marker = '"dev" in dependency_groups'
sdist = {hashes = {sha256 = "bb"}}
[[packages]]
name = "ours"
directory = {path = "libs/ours"}
"""


def archived_names(code: projects.Code) -> list[str]:
    return zipfile.ZipFile(io.BytesIO(code.archive)).namelist()


@pytest.mark.parametrize(
    ("files", "lines", "locked"),
    [
        pytest.param(
            {"poetry.lock": POETRY_LOCK, "requirements.txt": "ignored"},
            [
                "django==5.2.1 --hash=sha256:aa --hash=sha256:bb",
                'tzdata==2025.2 ; sys_platform == "win32" --hash=sha256:cc',
                'orjson==3 ; python_version < "0" --hash=sha256:dd',
                "git+ssh://git@git.example/team/ours.git@abc",
            ],
            True,
            id="poetry",
        ),
        pytest.param(
            {"pylock.toml": PYLOCK},
            [
                'attrs==25.1 ; python_version >= "0" --hash=sha256:aa',
                'pytest==8.0 ; python_version < "0" --hash=sha256:bb',
                "./libs/ours",
            ],
            True,
            id="pylock",
        ),
        pytest.param(
            {"requirements.txt": "a==1 \\\r\n  --hash=sha256:aa\r\n  # via b\r\n"},
            ["a==1 --hash=sha256:aa"],
            True,
            id="requirements with hashes",
        ),
        pytest.param(
            {"requirements.txt": "a==1\n# old==1 \\\nb==2\n"}, ["a==1", "b==2"], False, id="requirements with a comment"
        ),
        pytest.param(
            {"Pipfile.lock": PIPFILE_LOCK},
            ['a==1 ; os_name == "posix" --hash=sha256:aa', "git+https://git.example/b@abc", "./libs/c"],
            True,
            id="pipfile",
        ),
        pytest.param(
            {"requirements.txt": "-r more/base.txt\nb>=2  # why", "more/base.txt": "a==1"},
            ["a==1", "b>=2"],
            False,
            id="included requirements",
        ),
    ],
)
async def test_a_lock_file_is_read(tmp_path: Path, files: dict[str, str], lines: list[str], locked: bool) -> None:
    project = Project.load(write(tmp_path, files))
    lock_file_name = next(iter(files))
    assert await lock_files.read(project) == (lock_file_name, lines, locked, "")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("poetry.lock", '[[package]]\nname = "a"', "written before Poetry 2"),
        ("pylock.toml", "packages = [1]", "is not in the expected format"),
        ("pylock.toml", "[", "pylock.toml: "),
        ("Pipfile.lock", "{", "lock the project again"),
        ("Pipfile", "[packages]", "run 'pipenv lock'"),
        ("pyproject.toml", '[tool.poetry.dependencies]\ndjango = "*"', "run 'poetry lock'"),
        ("pyproject.toml", "[tool.uv.sources]\ncommon = {workspace = true}", "run 'uv lock'"),
        ("pyproject.toml", 'project.dynamic = ["dependencies"]', "dependencies are dynamic"),
        ("pyproject.toml", 'project.requires-python = "new"', "not a range of versions"),
        ("pyproject.toml", "tool = 1", "is not a table"),
        ("requirements.txt", "-e libs/missing", "does not exist"),
        ("requirements.txt", "-r requirements.txt", "includes itself"),
        ("requirements.txt", "a @ https://ann:hunter2@x.example/a.whl --hash=sha256:aa", r"https://\*\*\*@x.example"),
    ],
)
async def test_a_lock_file_that_cannot_be_used_is_refused(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(CannotInstall, match=message):
        await projects.build(str(write(tmp_path, {name: text})))


async def test_groups_are_added_to_the_main_dependencies(tmp_path: Path) -> None:
    project = Project.load(write(tmp_path / "poetry", {"poetry.lock": POETRY_LOCK}))
    lines = (await lock_files.read(project, ["dev"])).lines
    assert lines[1:3] == [
        'tzdata==2025.2 ; (sys_platform == "win32") or (os_name == "nt") --hash=sha256:cc',
        "pytest==8.0",
    ]

    with pytest.raises(CannotInstall, match="no dependency group 'prod', only dev, main"):
        await lock_files.read(project, ["prod"])

    text = 'project.dependencies = ["a"]\n[dependency-groups]\nbase = ["b"]\nprod = ["c", {include-group = "base"}]'
    project = Project.load(write(tmp_path / "plain", {"pyproject.toml": text}))
    assert (await lock_files.read(project, ["prod"])).lines == ["a", "c", "b"]


@pytest.mark.parametrize(
    ("constraint", "version"),
    [(">=3.9", "3.11"), (">=3.11.4,<4", "3.11"), (">= 3.12", "3.13"), ("^3.12", "3.13"), ("~3.12", "3.12"),
     ("*", "3.11"), ("3.12", "3.12"), ("==3.12.*", "3.12"), ("~=3.12.1", "3.12"), ("3.9 || 3.13.*", "3.13"),
     (">=3.14", "3.14")],
)  # fmt: skip
def test_python_choice_prefers_current_then_installed_then_oldest_compatible(constraint, version, monkeypatch) -> None:
    monkeypatch.setattr(python_versions, "PYTHON", "3.11")
    monkeypatch.setattr(installers, "python_interpreters", lambda: {"3.11": "python3.11", "3.13": "python3.13"})
    assert python_versions.choose("", [constraint]) == version


async def test_python_version_file_is_found_in_a_parent_and_checked_against_the_project(tmp_path: Path) -> None:
    folder = write(tmp_path, {".python-version": "\ufeff3.12\r\n", "web/main.py": ""}) / "web"
    assert (await projects.build(str(folder))).python == "3.12"

    write(folder, {"pyproject.toml": 'project.requires-python = "==3.13.*"'})
    with pytest.raises(CannotInstall, match=r"requires Python ==3.13.\*, not 3.12: deploy with --python 3.13"):
        await projects.build(str(folder))

    git(folder, "init")  # a file outside the repository is not the project's
    git(folder, "add", ".")
    assert (await projects.build(str(folder))).python == "3.13"

    with pytest.raises(CannotInstall, match="--python 3.13"):
        await projects.build(str(tmp_path / make_wheel(tmp_path, "shop", "1", python="==3.13.*")), "3.12")


async def test_include_ships_ignored_files_but_no_secrets(tmp_path: Path) -> None:
    folder = write(tmp_path, {".gitignore": "dist", "dist/js/app.js": "", "dist/.env": "", "dist/index.html": ""})
    git(folder, "init")
    git(folder, "add", ".")

    code = await projects.build(str(folder), include=["dist"])
    assert archived_names(code) == ["app/.gitignore", "app/dist/index.html", "app/dist/js/app.js"]
    assert code.bundle.include == ("dist",)

    for pattern, message in (
        ("out/*", "matches no file"),
        ("dist/.env", "matches no file"),
        ("../x", "not a path inside"),
    ):
        with pytest.raises(CannotInstall, match=message):
            await projects.build(str(folder), include=[pattern])

    with pytest.raises(BadRequest, match="'include' must be a list"):
        service_files.read(write(folder, {"shop.toml": '[service.shop]\ninclude = "dist"'}) / "shop.toml")


async def test_a_folder_is_shipped_with_its_local_wheels_and_without_its_secrets(tmp_path: Path) -> None:
    files = {"manage.py": "", ".env": "A=b", ".env.production": "", "env/pyvenv.cfg": "", "db.sqlite3": ""}
    requirements = "--index-url https://ann:hunter2@x.example\na==1 --hash=sha256:aa\n../shop-1.0-py3-none-any.whl"
    folder = write(tmp_path / "My_Site", files | {".python-version": "3.12.4\n", "requirements.txt": requirements})
    wheels.shop(tmp_path, "1.0")

    code = await projects.build(str(folder))

    assert archived_names(code) == [
        "app/.python-version",
        "app/manage.py",
        "app/requirements.txt",
        "wheels/shop-1.0-py3-none-any.whl",
    ]
    assert code.requirements.startswith("a==1 --hash=sha256:aa\nshop @ bundle:shop-1.0-py3-none-any.whl --hash=sha256:")
    assert (code.python, code.bundle.label[:8]) == ("3.12", "my-site@")
    assert (await projects.build(str(folder))).bundle == code.bundle


async def test_repository_is_shipped_at_its_git_ref_without_ignored_files(tmp_path: Path) -> None:
    folder = write(tmp_path / "shop", {".gitignore": "*.key", "web/first.py": "", "tls.key": ""})
    for command in (["init"], ["add", "."], ["commit", "-m", "first"], ["tag", "v1"]):
        git(folder, *command)

    write(folder, {"web/second.py": ""})
    git(folder, "add", ".")
    dirty = await projects.build(str(folder))
    assert archived_names(dirty) == ["app/.gitignore", "app/web/first.py", "app/web/second.py"]
    assert dirty.bundle.label.endswith("+dirty")

    git(folder, "commit", "-m", "second")
    tagged = await projects.build(f"git+{folder.as_uri()}@v1#subdirectory=web")
    assert (archived_names(tagged), f"{tagged.bundle.label}+dirty") == (["app/first.py"], dirty.bundle.label)

    (folder / "link").symlink_to(write(tmp_path, {"outside": ""}) / "outside")
    with pytest.raises(CannotInstall, match="'link' is a link that leads out of the project"):
        await projects.build(str(folder))


async def test_a_project_that_is_too_large_names_its_largest_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FLEET_BUNDLE_UNPACKED_BYTES_MAX", 4096)
    with pytest.raises(CannotInstall, match=r"its largest files are 'dump.sql' \(8 KiB\), 'a.py'"):
        await projects.build(str(write(tmp_path, {"a.py": "", "dump.sql": "x" * 8192})))


@pytest.mark.parametrize("name", ["../x", "app/../../x", "/app/x", "ready", "app"])
def test_a_bundle_is_unpacked_only_into_its_folders(tmp_path: Path, name: str) -> None:
    archive = bundles.pack({name: write(tmp_path, {"file": ""}) / "file"})
    with pytest.raises(CannotInstall, match="outside its folders"):
        bundles.unpack(archive, tmp_path / "release", None)


async def test_errors_never_reveal_package_index_credentials() -> None:
    with pytest.raises(CannotInstall, match=r"^error: https://\*\*\*@index.example/simple$"):
        await installers.run(["sh", "-c", "echo error: https://ann:hunter2@index.example/simple >&2; exit 1"])

    for package, message in (("git+https://x.example/a", "--from"), ("a @ https://u:p@x.example/a.whl", "credentials")):
        with pytest.raises(CannotInstall, match=message):
            await lock(package)

    assert installers.index_variables({"PIP_INDEX_URL": "u", "PASSWORD": "p"}) == {
        "PIP_INDEX_URL": "u",
        "UV_DEFAULT_INDEX": "u",
    }


def test_a_host_without_the_wanted_python_names_those_that_it_has() -> None:
    release = Release(ServiceSpec(), created_at_ms=0, python="3.13")
    without_uv = HostStatus(("*",), pythons=("3.11", "3.12"))
    assert without_uv.refuses("a", "shop", release) == "has Python 3.11, 3.12, not 3.13"
    assert not HostStatus(("*",), pythons=("3.11",), uv=True).refuses("a", "shop", release)


def test_the_services_of_an_application_inherit_from_its_table(tmp_path: Path) -> None:
    text = '[app]\nfrom = "."\nenv = {A = "1"}\n[service.shop]\nenv = {B = "2"}\n[service.worker]\n'
    path = write(tmp_path, {"app.toml": text}) / "app.toml"
    source = str(tmp_path.resolve())

    assert service_files.read(path).tables == {
        "shop": {"from": source, "env": {"A": "1", "B": "2"}},
        "worker": {"from": source, "env": {"A": "1"}},
    }
    assert parse(None, str(path), None, {})[::3] == ("shop", True)


@pytest.mark.parametrize(
    ("what", "name", "key"),
    [
        ("git+https://git.example/team/My_Shop.git@v1", "my-shop", "from"),
        ("dist/my_shop-1.0-py3-none-any.whl", "my-shop", "from"),
        ("my.shop[fast]>=1", "my-shop", "package"),
    ],
)
def test_the_argument_of_deploy_names_the_service(what: str, name: str, key: str) -> None:
    assert parse(what, None, None, {})[:2] == (name, {key: what})
