"""The dependencies of a project, from whichever lock file it has, as lines of a requirements file."""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvfleet.build import installers
from kvfleet.build.installers import CannotInstall
from kvstore.util.text_files import NotText, text_of

NAMES: Final = ("uv.lock", "poetry.lock", "pylock.toml", "requirements.txt")

_INCLUDE: Final = re.compile(r"(-r|--requirement|-c|--constraint)[\s=]*(\S.*)")
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_SELECTION: Final = re.compile(r"""["']([^"']+)["']\s+(not\s+)?in\s+(dependency_groups|extras)""")


class Dependencies(NamedTuple):
    """`origin`: the name of the file, "" for none. `locked`: the lines name every package, with its hashes unless it
    comes from a folder or from git; otherwise they still have to be resolved.
    """

    origin: str
    lines: list[str]
    locked: bool


async def read(folder: Path) -> Dependencies:
    """From the first of NAMES that exists, without development dependencies and extras. Raises CannotInstall."""
    name = next((each for each in NAMES if (folder / each).is_file()), "")
    try:
        if name == "uv.lock":
            return Dependencies(name, await _uv_lock(folder), True)
        if name == "poetry.lock":
            return Dependencies(name, [*_poetry_lock(toml(folder / name))], True)
        if name == "pylock.toml":
            return Dependencies(name, [*_pylock(toml(folder / name))], True)
    except (KeyError, TypeError, AttributeError, ValueError) as wrong:
        raise CannotInstall(f"{name} is not in the expected format ({wrong!r}): lock the project again") from None
    if not name:
        return Dependencies("", [], False)
    lines = _requirements(folder / name, ())
    return Dependencies(name, lines, any("--hash" in line for line in lines))


def toml(path: Path) -> dict[str, Any]:
    """Raises CannotInstall, OSError."""
    try:
        return tomllib.loads(_text(path))
    except tomllib.TOMLDecodeError as wrong:
        raise CannotInstall(f"{path}: {wrong}") from None


def logical_lines(text: str) -> list[str]:
    """The lines of a requirements file, with continuations joined and without comments."""
    lines = (_COMMENT.sub("", line) for line in re.sub(r"\\\r?\n", " ", text).splitlines())
    return [" ".join(line.split()) for line in lines if line.strip()]


def _text(path: Path) -> str:
    try:
        return text_of(path.read_bytes())
    except NotText as wrong:
        raise CannotInstall(f"{path}: {wrong}") from None


async def _uv_lock(folder: Path) -> list[str]:
    if (uv := installers.uv()) is None:
        raise CannotInstall("uv.lock can only be read by uv: install it where 'kv deploy' runs")
    options = ["--frozen", "--no-default-groups", "--no-emit-project", "--no-editable", "--quiet"]
    return logical_lines(await installers.run([uv, "export", "--format", "requirements-txt", *options], folder))


def _poetry_lock(lock: Mapping[str, Any]) -> Iterator[str]:
    for package in lock.get("package", ()):
        if "groups" not in package:  # nothing would tell development dependencies, or those for Windows, from others
            raise CannotInstall("poetry.lock was written before Poetry 2: run 'poetry lock' with a current version")
        if "main" not in package["groups"]:
            continue
        marker, source = package.get("markers", ""), package.get("source", {})
        marker = marker.get("main", "") if isinstance(marker, dict) else marker
        if package.get("optional") and "extra" not in marker:
            continue
        marker = re.sub(r"""extra\s*([=!])=\s*["'][^"']*["']""", lambda test: _constant(test[1] == "!"), marker)
        hashes = [each["hash"] for each in package.get("files", ())]
        if source.get("type") == "git":
            yield _line(_git(source["url"], source["resolved_reference"], source.get("subdirectory")), marker)
        elif source.get("type") in ("directory", "file"):
            yield _line(_path(source["url"]), marker)
        elif source.get("type") == "url":
            yield _line(f"{package['name']} @ {source['url']}", marker, hashes)
        else:
            yield _line(f"{package['name']}=={package['version']}", marker, hashes)


def _pylock(lock: Mapping[str, Any]) -> Iterator[str]:
    """PEP 751. Its markers may test for groups and extras, which installers do not understand in requirements."""

    def selected(test: re.Match[str]) -> str:
        default = test[3] == "dependency_groups" and test[1] in lock.get("default-groups", ())
        return _constant(default != bool(test[2]))

    for package in lock["packages"]:
        marker, archive = _SELECTION.sub(selected, package.get("marker", "")), package.get("archive", {})
        files = [each for each in (*package.get("wheels", ()), package.get("sdist"), archive) if each]
        hashes = [f"sha256:{each['hashes']['sha256']}" for each in files]
        if vcs := package.get("vcs"):
            yield _line(_git(vcs["url"], vcs["commit-id"], vcs.get("subdirectory")), marker)
        elif path := package.get("directory", archive).get("path"):
            yield _line(_path(path), marker)
        elif archive:
            yield _line(f"{package['name']} @ {archive['url']}", marker, hashes)
        else:
            yield _line(f"{package['name']}=={package['version']}", marker, hashes)


def _requirements(path: Path, including: tuple[Path, ...]) -> list[str]:
    """With the files that it includes; files of constraints are named by their absolute paths."""
    if path.resolve() in including:
        raise CannotInstall(f"{path} includes itself")
    lines: list[str] = []
    for line in logical_lines(_text(path)):
        if (include := _INCLUDE.fullmatch(line)) is None or "://" in include[2]:
            lines.append(line)
        elif include[1] in ("-r", "--requirement"):
            lines += _requirements(path.parent / include[2], (*including, path.resolve()))
        else:
            lines.append(f"-c {(path.parent / include[2]).resolve()}")
    return lines


def _constant(value: bool) -> str:
    return f'python_version {">=" if value else "<"} "0"'


def _git(url: str, commit: str, subdirectory: str | None) -> str:
    url = re.sub(r"^([\w.-]+@[\w.-]+):", r"ssh://\1/", url)  # git@host:path
    return f"git+{url}@{commit}" + (f"#subdirectory={subdirectory}" if subdirectory else "")


def _path(path: str) -> str:
    return path if path.startswith((".", "/")) else f"./{path}"


def _line(requirement: str, marker: str, hashes: Iterable[str] = ()) -> str:
    return " ".join([requirement, *([f"; {marker}"] if marker else []), *(f"--hash={each}" for each in hashes)])
