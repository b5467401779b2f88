"""The version of Python that a project runs on."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from kvfleet.build import git, installers
from kvfleet.build.installers import PYTHON, CannotInstall
from kvfleet.build.project import read_text
from kvstore.util.file_status import is_file

_PINNED_VERSION: Final = re.compile(r"(?m)^[ \t]*[\w@-]*?(3\.\d+)")
_MINOR_VERSIONS: Final = range(8, 30)
_PATCH_VERSIONS: Final = range(40)


async def pinned_version(folder: Path) -> str:
    """The Python version in the nearest `.python-version` file; "" if there is none. The search goes from `folder`
    upwards, and stops at the root of the git repository.
    """
    work_tree = await git.work_tree_root(folder)
    for directory in (folder, *folder.parents):
        if is_file(file := directory / ".python-version"):
            match = _PINNED_VERSION.search(read_text(file))
            return match[1] if match else ""
        if directory == work_tree:
            break
    return ""


def choose(requested: str, constraints: Iterable[str]) -> str:
    """Choose a Python version, such as "3.12", that satisfies all `constraints`. Raises CannotInstall.

    If `requested` is given, that version is used. Otherwise the running version is preferred, then another installed
    version, then the oldest version that fits.
    """
    constraints = [*dict.fromkeys(filter(None, constraints))]
    candidates = [PYTHON, *installers.python_interpreters(), *(f"3.{minor}" for minor in _MINOR_VERSIONS)]
    fitting = (
        version for version in candidates if all(_constraint_allows(constraint, version) for constraint in constraints)
    )
    required = " and ".join(constraints)

    if requested and all(_constraint_allows(constraint, requested) for constraint in constraints):
        return requested
    if (version := next(fitting, None)) is None:
        raise CannotInstall(f"the project requires Python {required}, which no version satisfies")
    if requested:
        raise CannotInstall(f"the project requires Python {required}, not {requested}: deploy with --python {version}")
    return version


def _constraint_allows(constraint: str, version: str) -> bool:
    """Whether a patch release of `version` satisfies `constraint`, which is in the syntax of PEP 440 or of Poetry."""
    try:
        alternatives = [SpecifierSet(_to_pep_440(text)) for text in re.split(r"\|\|?", constraint)]
    except InvalidSpecifier:
        raise CannotInstall(f"the project requires Python {constraint!r}, which is not a range of versions") from None
    return any(specifier.contains(f"{version}.{patch}") for specifier in alternatives for patch in _PATCH_VERSIONS)


def _to_pep_440(constraint: str) -> str:
    """Translate a Poetry constraint (^3.12, ~3.12, 3.12 or *) to the syntax of PEP 440."""
    clauses = []
    for operator, version in re.findall(r"([<>=!~^]*)\s*([^\s,<>=!~^]+)", constraint):
        series = ".".join(version.removesuffix(".*").split(".")[:2])
        if operator == "^":
            clauses += [f">={version}", "<4"]
        elif operator in ("~", "") and version != "*":
            clauses += [f">={version.removesuffix('.*')}", f"=={series}.*"]
        elif operator:
            clauses.append(operator + version)
    return ",".join(clauses)
