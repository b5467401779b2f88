"""Chooses the tests of the packages that have changed. It is a quick check, and no substitute for the whole run."""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

# Patterns in tests/, for each folder of the project. The innermost folder that is listed applies.
TESTS_BY_FOLDER: Final = {
    ".": "unit/project docs",
    "docs": "docs",
    "kvstore": "unit/server integration/server",
    "kvstore/auth": "unit/server integration/auth property/test_auth*",
    "kvstore/client": "unit/client integration/client sim/tables property/test_client*",
    "kvstore/encryption": "unit/storage sim/storage",
    "kvstore/etcd": "unit/etcd integration/etcd integration/auth",
    "kvstore/http": "unit/http integration/http integration/auth",
    "kvstore/model": "unit/state property/test_machine*",
    "kvstore/net": "unit/net integration/http integration/etcd",
    "kvstore/node": "unit/node sim/store sim/storage",
    "kvstore/raft": "unit/raft sim/raft",
    "kvstore/redis": "unit/redis integration/redis integration/auth sim/redis property/test_redis*",
    "kvstore/service": "unit/server integration/auth",
    "kvstore/state": "unit/state property/test_machine* property/test_collections*",
    "kvstore/storage": "unit/storage sim/storage property/test_journal*",
    "kvstore/testing": "sim/harness integration/client",
    "kvstore/tls": "integration/tls property/test_tls*",
    "kvstore/transport": "unit/net integration/server integration/tls",
    "kvstore/ui": "browser",
    "kvstore/util": "unit/util",
    "cli": "unit/cli integration/cli sim/tables",
    "cluster": "unit/cluster integration/cluster",
    "cluster/kvfleet": "unit/fleet integration/fleet sim/fleet",
    "jepsen-like": "unit/harness integration/harness sim/harness",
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
    if path.is_relative_to("tests") and path.suffix == ".py":
        package = ".".join(path.parent.parts)
        imports_it = re.compile(rf"{re.escape(package)}(\.| import .*\b){re.escape(path.stem)}\b")
        return [test for test in root.glob("tests/**/test_*.py") if imports_it.search(test.read_text(encoding="utf-8"))]
    patterns = next(TESTS_BY_FOLDER[str(folder)] for folder in path.parents if str(folder) in TESTS_BY_FOLDER)
    return [test for pattern in patterns.split() for test in root.glob(f"tests/{pattern}")]
