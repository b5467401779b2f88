"""Chooses the tests for changed files: those of their packages, and all that import them.

It errs toward more, but is no substitute for the whole run.
"""

import re
import subprocess
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

# Patterns in tests/, for each folder of the project. The innermost folder that is listed applies.
TESTS_BY_FOLDER: Final = {
    ".": "unit/project docs e2e/manual/test_readme.py",
    "docs": "docs e2e/manual",
    "kvstore": "unit integration sim e2e",
    "kvstore/auth": "unit/server integration/auth property/test_auth* e2e/security",
    "kvstore/availability": "unit/availability unit/harness sim/harness e2e/harness/test_odds.py",
    "kvstore/client": "unit/client integration/client sim/client sim/tables property/test_client* e2e/store",
    "kvstore/config": "unit/server unit/project unit/cli integration/server",
    "kvstore/encryption": "unit/storage sim/storage e2e/security",
    "kvstore/etcd": "unit/etcd integration/etcd integration/auth e2e/etcd",
    "kvstore/http": "unit/http integration/http integration/auth sim/tables e2e/store e2e/cli",
    "kvstore/model": "unit/state unit/node sim property/test_machine*",
    "kvstore/net": "unit/net integration/http integration/etcd",
    "kvstore/node": "unit/node sim integration/server e2e/store e2e/operations e2e/cli",
    "kvstore/raft": "unit/raft sim e2e/store",
    "kvstore/redis": "unit/redis integration/redis integration/auth sim/redis property/test_redis* e2e/redis",
    "kvstore/runtime": "unit/server integration/server sim/raft e2e/operations",
    "kvstore/schema": "unit/http unit/cli integration/http sim/tables",
    "kvstore/service": "unit/server integration/auth",
    "kvstore/state": "unit/state unit/node sim integration/server property",
    "kvstore/storage": "unit/storage sim property/test_journal* e2e/operations",
    "kvstore/telemetry": "unit/server integration/server integration/http",
    "kvstore/testing": "sim integration/client",
    "kvstore/tls": "integration/tls property/test_tls* e2e/security",
    "kvstore/transport": "unit/net integration/server integration/tls sim/raft e2e/store",
    "kvstore/ui": "browser",
    "kvstore/util": "unit sim",
    "kvstore/workers": "unit/server integration/server sim/store sim/levels sim/redis e2e/store/test_workers.py",
    "cli": "unit/cli integration/cli e2e/cli e2e/manual/test_quickstart.py sim/tables",
    "cluster": "unit/cluster integration/cluster e2e/cli e2e/manual/test_quickstart.py",
    "cluster/kvfleet": "unit/fleet integration/fleet sim/fleet e2e/fleet",
    "jepsen-like": "unit/harness integration/harness sim/harness e2e/harness",
    "tests/golden/cli": "unit/cli integration/cli",
    "tests/golden/http": "integration/http",
    "tests/golden/releases": "integration/server",
}


def changed_files(root: Path, commit: str) -> list[Path]:
    """The files in which the work tree differs from `commit`, including new ones. Raises CalledProcessError."""
    commands = (("diff", "-z", "--name-only", "--no-renames", commit, "--"), ("ls-files", "-zo", "--exclude-standard"))
    output = "".join(subprocess.check_output(["git", *command], cwd=root, text=True) for command in commands)
    return [Path(name) for name in output.split("\0") if name]


def related_tests(root: Path, changed: Iterable[Path]) -> list[str]:
    """The test files and folders for the `changed` files. All paths are relative to `root`."""
    found = {test for path in changed for test in _tests_of(root, path) if test.exists()}
    return sorted(str(test.relative_to(root)) for test in found if found.isdisjoint(test.parents))


def _tests_of(root: Path, path: Path) -> list[Path]:
    if path.match("test_*.py"):
        return [root / path]
    if path.name == "conftest.py":
        return [root / path.parent]

    importers = _importing_tests(root, path) if path.suffix == ".py" else []
    if path.is_relative_to("tests") and path.suffix == ".py":
        return importers

    patterns = next(TESTS_BY_FOLDER[str(folder)] for folder in path.parents if str(folder) in TESTS_BY_FOLDER)
    of_package = [test for pattern in patterns.split() for test in root.glob(f"tests/{pattern}")]
    return of_package + importers


def _importing_tests(root: Path, path: Path) -> list[Path]:
    """The tests that import the module `path`, also through the helpers and fixtures in tests/."""
    sources = _test_sources(root)
    importers: set[Path] = set()
    unvisited = [path]
    while unvisited:
        pattern = _import_of(unvisited.pop())
        found = {source for source, text in sources.items() if pattern.search(text)} - importers
        importers |= found
        unvisited += [each for each in found if not each.match("test_*.py")]

    files = [root / each for each in importers if each.match("test_*.py")]
    folders = [root / each.parent for each in importers if each.name == "conftest.py"]
    return files + folders


@cache
def _test_sources(root: Path) -> dict[Path, str]:
    return {path.relative_to(root): path.read_text(encoding="utf-8") for path in root.glob("tests/**/*.py")}


def _import_of(path: Path) -> re.Pattern[str]:
    """Matches an import of the module `path`."""
    module = path.parent if path.name == "__init__.py" else path.with_suffix("")
    package = re.sub(r"^(cli|cluster|jepsen-like)\.", "", ".".join(module.parent.parts))
    return re.compile(rf"{re.escape(package)}(\.| import .*\b){re.escape(module.name)}\b")
