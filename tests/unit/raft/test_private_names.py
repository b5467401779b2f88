"""The adapter relies on the library's private names: each must still exist and keep its signature."""

import inspect
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import SyncObj, SyncObjConf, syncobj
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from kvstore.raft import core
from tests.support.commands import ROOT

MANGLING_PREFIX = "_SyncObj"
# These are not name-mangled, but they are not public API either.
UNMANGLED_NAMES = ("_onTick", "_checkCommandsToApply", "_poller", "conf")
GLOBALS = ("monotonicTime", "PIPE_NOTIFIER_ENABLED")
METHODS = [f"{MANGLING_PREFIX}{name}" for name in core.PRIVATE_METHODS] + ["_checkCommandsToApply"]
OVERRIDDEN_METHODS = [name for name in METHODS if name in vars(core.Core)]

FAILURE_ADVICE = """
PySyncObj is not the version that kvstore/raft/core.py was written for. Do not adapt the name and go on.
1. Keep `pysyncobj==` in pyproject.toml where it was, unless there is a reason to change it.
2. Read what changed in syncobj.py between the two versions: every handler that core.py replaces or calls, every
   attribute that it reads or sets, and whether a quorum, an index or a deadline is computed in another way.
3. Go through the facts of jepsen-like/README.md one by one: `pytest jepsen-like/regressions`. A fact that no longer
   shows on the published library may have moved, not gone.
4. Run the simulator with all mutants, then `./tests/run.sh --long`. Only then change core.py, this test and the pin.
"""


@pytest.fixture(scope="module")
def library() -> SyncObj:
    """The published library, unmodified except for the globals that the adapter sets."""
    return SyncObj(Node("a"), [], SyncObjConf(autoTick=False), transport=Transport(None, None, []))


def names_used_by_adapter() -> set[str]:
    """The private names that the adapter's source uses."""
    source = Path(core.__file__).read_text(encoding="utf-8")
    return {f"__{name}" for name in re.findall(rf"{MANGLING_PREFIX}__(\w+)", source)}


def test_every_private_name_that_the_adapter_uses_is_listed() -> None:
    assert names_used_by_adapter() == {*core.PRIVATE_NAMES, *core.PRIVATE_METHODS}, (
        "bring PRIVATE_NAMES and PRIVATE_METHODS up to date"
    )


def test_only_the_adapter_uses_private_names() -> None:
    packages = [ROOT / "kvstore", ROOT / "cli/kvcli", ROOT / "cluster/kvcluster", ROOT / "jepsen-like/kvjepsen"]
    users = [
        path.relative_to(ROOT).as_posix()
        for package in packages
        for path in package.rglob("*.py")
        if f"{MANGLING_PREFIX}__" in path.read_text(encoding="utf-8")
    ]
    assert users == ["kvstore/raft/core.py"]


@pytest.mark.parametrize("name", core.PRIVATE_NAMES)
def test_private_attribute_exists(library: SyncObj, name: str) -> None:
    assert hasattr(library, MANGLING_PREFIX + name), f"SyncObj has no attribute {name} any more.\n{FAILURE_ADVICE}"


@pytest.mark.parametrize("name", core.PRIVATE_METHODS)
def test_the_method_exists_and_the_library_calls_it(name: str) -> None:
    method = getattr(SyncObj, MANGLING_PREFIX + name, None)
    assert callable(method), f"SyncObj has no method {name} any more.\n{FAILURE_ADVICE}"
    calls = re.findall(rf"self\.{name}\b", inspect.getsource(SyncObj))
    assert calls, (
        f"SyncObj does not use its {name} any more: what the adapter put in its place is dead.\n{FAILURE_ADVICE}"
    )


def parameters(method: Any) -> list[tuple[str, Any]]:
    return [(each.name, each.default) for each in inspect.signature(method).parameters.values()]


@pytest.mark.parametrize("name", OVERRIDDEN_METHODS)
def test_overridden_methods_keep_their_signatures(name: str) -> None:
    ours = parameters(getattr(core.Core, name))
    theirs = parameters(getattr(SyncObj, name))
    assert ours == theirs, f"{name} takes other parameters.\n{FAILURE_ADVICE}"


@pytest.mark.parametrize("name", UNMANGLED_NAMES)
def test_undocumented_attribute_exists(library: SyncObj, name: str) -> None:
    assert hasattr(library, name), f"SyncObj has no {name} any more.\n{FAILURE_ADVICE}"


@pytest.mark.parametrize("name", GLOBALS)
def test_patched_global_exists(name: str) -> None:
    assert re.search(rf"\b{name}\b", inspect.getsource(SyncObj)), (
        f"SyncObj does not read {name} any more.\n{FAILURE_ADVICE}"
    )
    assert hasattr(syncobj, name), f"pysyncobj.syncobj has no global {name} any more.\n{FAILURE_ADVICE}"


def test_the_version_is_pinned_and_is_the_one_installed() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    (pin,) = [each for each in project["project"]["dependencies"] if each.startswith("pysyncobj")]
    assert pin == f"pysyncobj=={syncobj.VERSION}", FAILURE_ADVICE  # type: ignore[attr-defined]
