"""A Python project in a folder: its `pyproject.toml`, and the uv workspace that it belongs to."""

import tomllib
from pathlib import Path
from typing import Any, NamedTuple

from kvfleet.build.installers import CannotInstall
from kvstore.util.file_status import is_file
from kvstore.util.text_files import NotText, text_of


class Project(NamedTuple):
    """A Python project in `folder`. `root` is the folder that contains the lock files: the root of the project's uv
    workspace, or `folder` itself if there is no workspace.
    """

    folder: Path
    root: Path
    pyproject: dict[str, Any]

    @classmethod
    def load(cls, folder: Path) -> Project:
        """Load the project in `folder`, which must be an absolute path without symbolic links. Raises CannotInstall,
        OSError.
        """
        pyproject = _pyproject(folder)
        workspaces = (parent for parent in folder.parents if pyproject and _is_workspace_member(folder, parent))
        return cls(folder, next(workspaces, folder), pyproject)

    def table(self, *names: str) -> dict[str, Any]:
        """The TOML table of `pyproject.toml` at the path `names`; for example, ("tool", "uv") gives [tool.uv]. A
        missing table gives an empty dict.
        """
        return _table(self.pyproject, *names)

    @property
    def is_package(self) -> bool:
        """Whether the project itself is built and installed as a package, in addition to its dependencies."""
        declared = self.table("tool", "uv").get("package", self.table("tool", "poetry").get("package-mode"))
        if declared is not None:
            return bool(declared)
        return "build-system" in self.pyproject or is_file(self.folder / "setup.py")


def read_text(path: Path) -> str:
    """Read a text file. Raises CannotInstall, OSError."""
    try:
        return text_of(path.read_bytes())
    except NotText as error:
        raise CannotInstall(f"{path}: {error}") from None


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file. Raises CannotInstall, OSError."""
    try:
        return tomllib.loads(read_text(path))
    except tomllib.TOMLDecodeError as error:
        raise CannotInstall(f"{path}: {error}") from None


def _pyproject(folder: Path) -> dict[str, Any]:
    return read_toml(folder / "pyproject.toml") if is_file(folder / "pyproject.toml") else {}


def _table(document: dict[str, Any], *names: str) -> dict[str, Any]:
    for name in names:
        document = document.get(name, {})
        if not isinstance(document, dict):
            raise CannotInstall(f"pyproject.toml: {'.'.join(names)} is not a table")
    return document


def _is_workspace_member(folder: Path, root: Path) -> bool:
    workspace = _table(_pyproject(root), "tool", "uv", "workspace")

    def matches(key: str) -> bool:
        return any(path.resolve() == folder for pattern in workspace.get(key, ()) for path in _glob(root, pattern))

    return matches("members") and not matches("exclude")


def _glob(root: Path, pattern: str) -> list[Path]:
    return [*root.glob(pattern)] if "*" in pattern or "?" in pattern or "[" in pattern else [root / pattern]
