"""Reads a project's dependencies from its lock file, and converts them to the lines of a requirements file."""

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from packaging.dependency_groups import resolve_dependency_groups

from kvfleet.build import installers, requirements_files
from kvfleet.build.installers import CannotInstall
from kvfleet.build.project import Project, read_text, read_toml
from kvstore.util.file_status import is_file

LOCK_FILE_NAMES: Final = ("uv.lock", "poetry.lock", "pylock.toml", "requirements.txt", "Pipfile.lock")

_GROUP_MARKER: Final = re.compile(r"""["']([^"']+)["']\s+(not\s+)?in\s+(dependency_groups|extras)""")
_EXTRA_MARKER: Final = re.compile(r"""extra\s*(?P<operator>==|!=)\s*["'][^"']*["']""")


class Dependencies(NamedTuple):
    """A project's dependencies, as requirement lines. Paths in them are relative to the project's root.

    `origin`: the name of the lock file, "" for none. `locked`: True if the lines pin every package, False if they still
        have to be resolved. Pinned packages have hashes, except those from a folder or from git.
    `requires_python`: the versions of Python that the file was locked for, "" for any.
    """

    origin: str
    lines: list[str]
    locked: bool
    requires_python: str = ""


async def read(project: Project, groups: Sequence[str] = ()) -> Dependencies:
    """Read the project's main dependencies, and those of the dependency groups `groups`. They come from the first file
    in LOCK_FILE_NAMES that exists. Raises CannotInstall.
    """
    # A member of a uv workspace uses only the workspace's uv.lock.
    candidates = LOCK_FILE_NAMES if project.root == project.folder else ("uv.lock",)
    name = next((candidate for candidate in candidates if is_file(project.root / candidate)), "")
    try:
        return await _read(project, name, groups)
    except (KeyError, TypeError, AttributeError, ValueError, ExceptionGroup) as error:
        remedy = ": lock the project again" if name.endswith((".lock", ".toml")) else ""
        raise CannotInstall(f"{name or 'pyproject.toml'} is not in the expected format ({error!r}){remedy}") from None


async def _read(project: Project, name: str, groups: Sequence[str]) -> Dependencies:
    path = project.root / name
    match name:
        case "uv.lock":
            lines = await _read_uv_lock(project, groups)
            python = read_toml(path).get("requires-python", "")
            return Dependencies(name, lines, locked=True, requires_python=python)
        case "poetry.lock":
            lock = read_toml(path)
            python = lock.get("metadata", {}).get("python-versions", "")
            return Dependencies(name, [*_read_poetry_lock(lock, groups)], locked=True, requires_python=python)
        case "pylock.toml":
            lock = read_toml(path)
            python = lock.get("requires-python", "")
            return Dependencies(name, [*_read_pylock(lock, groups)], locked=True, requires_python=python)
        case "Pipfile.lock":
            lock = json.loads(read_text(path))
            python = lock["_meta"].get("requires", {}).get("python_version", "")
            return Dependencies(name, [*_read_pipfile_lock(lock, groups)], locked=True, requires_python=python)
        case "requirements.txt":
            lines = requirements_files.read(path)
            hashed = any("--hash" in line for line in lines)
            if hashed and groups:
                raise CannotInstall(f"{name} is locked without groups: export it again with {groups[0]!r}")
            return Dependencies(name, [*lines, *_group_requirements(project, groups)], locked=hashed)

    _check_needs_no_lock_file(project)
    lines = [] if project.is_package else project.table("project").get("dependencies", [])
    return Dependencies("", [*lines, *_group_requirements(project, groups)], locked=False)


def _check_needs_no_lock_file(project: Project) -> None:
    """Raise CannotInstall if the project cannot be built correctly without a lock file: it would get no packages, or
    different packages than its own package manager installs.
    """
    if project.root != project.folder:
        raise CannotInstall(f"the project is a member of the uv workspace in {project.root}: run 'uv lock' there")
    if any(project.table("tool", "uv").get(key) for key in ("sources", "workspace", "index")):
        raise CannotInstall("[tool.uv] says where packages come from, but there is no uv.lock: run 'uv lock'")
    poetry_dependencies = project.table("tool", "poetry", "dependencies").keys() - {"python"}
    poetry_only = bool(poetry_dependencies) and not project.is_package
    if poetry_only or project.table("tool", "poetry").get("source"):
        raise CannotInstall("the project has dependencies for Poetry, but no poetry.lock: run 'poetry lock'")
    if is_file(project.folder / "Pipfile"):
        raise CannotInstall("the project has a Pipfile, but no Pipfile.lock: run 'pipenv lock'")
    if "dependencies" in project.table("project").get("dynamic", ()) and not project.is_package:
        raise CannotInstall("the project's dependencies are dynamic, but it has no [build-system] that computes them")


def _check_groups(groups: Sequence[str], known: Collection[str]) -> None:
    for group in groups:
        if group not in known:
            others = f", only {', '.join(sorted(known))}" if known else ""
            raise CannotInstall(f"the project has no dependency group {group!r}{others}")


def _group_requirements(project: Project, groups: Sequence[str]) -> Sequence[str]:
    """The requirements of `groups` in [dependency-groups] (PEP 735)."""
    declared = project.table("dependency-groups")
    _check_groups(groups, declared)
    return resolve_dependency_groups(declared, *groups)


async def _read_uv_lock(project: Project, groups: Sequence[str]) -> list[str]:
    if (uv := installers.uv()) is None:
        raise CannotInstall("uv.lock can only be read by uv: install it where 'kv deploy' runs")
    options = ["--frozen", "--no-default-groups", "--no-emit-project", "--no-editable", "--quiet"]
    options += [f"--group={group}" for group in groups]
    exported = await installers.run([uv, "export", "--format", "requirements-txt", *options], project.folder)
    return requirements_files.logical_lines(exported)


def _read_poetry_lock(lock: Mapping[str, Any], groups: Sequence[str]) -> Iterator[str]:
    packages = lock.get("package", ())
    if any("groups" not in package for package in packages):  # development dependencies would look like the others
        raise CannotInstall("poetry.lock was written before Poetry 2: run 'poetry lock' with a current version")
    _check_groups(groups, {"main", *(group for package in packages for group in package["groups"])})

    for package in packages:
        selected = [group for group in package["groups"] if group in ("main", *groups)]
        if not selected:
            continue

        marker = package.get("markers", "")
        source = package.get("source", {})
        if isinstance(marker, dict):  # a marker for each group
            marker = _join_markers_with_or([marker.get(group, "") for group in selected])
        if package.get("optional") and selected == ["main"] and "extra" not in marker:
            continue  # only an extra needs it, and its marker would not exclude it
        # No extra is installed, so `extra == "x"` is false and `extra != "x"` is true.
        marker = _EXTRA_MARKER.sub(lambda test: _constant_marker(test["operator"] == "!="), marker)

        hashes = [file["hash"] for file in package.get("files", ())]
        if source.get("type") == "git":
            yield _requirement_line(
                _git_requirement(source["url"], source["resolved_reference"], source.get("subdirectory")), marker
            )
        elif source.get("type") in ("directory", "file"):
            yield _requirement_line(_path_requirement(source["url"]), marker)
        elif source.get("type") == "url":
            yield _requirement_line(f"{package['name']} @ {source['url']}", marker, hashes)
        else:
            yield _requirement_line(f"{package['name']}=={package['version']}", marker, hashes)


def _read_pylock(lock: Mapping[str, Any], groups: Sequence[str]) -> Iterator[str]:
    """Read pylock.toml (PEP 751). Markers that test for groups or extras are evaluated here, because installers do not
    understand them in requirements.
    """
    default = lock.get("default-groups", ())
    _check_groups(groups, [*default, *lock.get("dependency-groups", ())])

    def evaluate(test: re.Match[str]) -> str:
        name, negation, collection = test.groups()  # as in: "dev" not in dependency_groups
        is_selected = collection == "dependency_groups" and name in (*default, *groups)
        return _constant_marker(not is_selected if negation else is_selected)

    for package in lock["packages"]:
        marker = _GROUP_MARKER.sub(evaluate, package.get("marker", ""))
        archive = package.get("archive", {})
        files = [file for file in (*package.get("wheels", ()), package.get("sdist"), archive) if file]
        hashes = [f"sha256:{file['hashes']['sha256']}" for file in files]
        if vcs := package.get("vcs"):
            yield _requirement_line(_git_requirement(vcs["url"], vcs["commit-id"], vcs.get("subdirectory")), marker)
        elif path := package.get("directory", archive).get("path"):  # a local folder, or a local archive
            yield _requirement_line(_path_requirement(path), marker)
        elif archive:
            yield _requirement_line(f"{package['name']} @ {archive['url']}", marker, hashes)
        else:
            yield _requirement_line(f"{package['name']}=={package['version']}", marker, hashes)


def _read_pipfile_lock(lock: Mapping[str, Any], groups: Sequence[str]) -> Iterator[str]:
    """Read Pipfile.lock, treating its package categories as dependency groups. A package that is in several categories
    gets its version from the category "default".
    """
    _check_groups(groups, lock.keys() - {"_meta"})
    packages = {name: package for group in (*groups, "default") for name, package in lock.get(group, {}).items()}

    for name, package in packages.items():
        marker = package.get("markers", "")
        hashes = package.get("hashes", ())
        location = package.get("path") or package.get("file", "")
        if "git" in package:
            yield _requirement_line(
                _git_requirement(package["git"].removeprefix("git+"), package["ref"], package.get("subdirectory")),
                marker,
            )
        elif "://" in location:
            yield _requirement_line(f"{name} @ {location}", marker, hashes)
        elif location:
            yield _requirement_line(_path_requirement(location), marker)
        else:
            yield _requirement_line(f"{name}{package['version']}", marker, hashes)


def _join_markers_with_or(markers: Sequence[str]) -> str:
    """Join environment markers with "or". An empty marker is always true."""
    if not all(markers):
        return ""
    if len(markers) == 1:
        return markers[0]
    return " or ".join(f"({marker})" for marker in markers)


def _constant_marker(value: bool) -> str:
    """An environment marker that is always `value`; their syntax has no literal for that."""
    return f'python_version {">=" if value else "<"} "0"'


def _git_requirement(url: str, commit: str, subdirectory: str | None) -> str:
    url = re.sub(r"^([\w.-]+@[\w.-]+):", r"ssh://\1/", url)  # git@host:path
    return f"git+{url}@{commit}" + (f"#subdirectory={subdirectory}" if subdirectory else "")


def _path_requirement(path: str) -> str:
    return path if path.startswith((".", "/")) else f"./{path}"


def _requirement_line(requirement: str, marker: str, hashes: Iterable[str] = ()) -> str:
    marker_part = f" ; {marker}" if marker else ""
    return requirement + marker_part + "".join(f" --hash={digest}" for digest in hashes)
