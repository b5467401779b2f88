"""Project rules that no linter checks: wheel contents, dependencies, and the sources of generated pages."""

import os
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from kvstore.config import render_markdown
from tests.support.commands import ROOT

PACKAGES = {
    "kvstore": "kvstore",
    "kvcli": "cli/kvcli",
    "kvcluster": "cluster/kvcluster",
    "kvfleet": "cluster/kvfleet",
    "kvjepsen": "jepsen-like/kvjepsen",
}


def _git(*arguments: str) -> str:
    return subprocess.run(["git", "-C", str(ROOT), *arguments], check=True, capture_output=True, text=True).stdout


def _project_files() -> list[Path]:
    """The tracked files. Without git (an unpacked archive), all files outside hidden folders."""
    try:
        names = _git("ls-files", "-z").split("\0")
    except OSError, subprocess.CalledProcessError:
        return [
            p for p in ROOT.rglob("*") if p.is_file() and not any(x.startswith(".") for x in p.relative_to(ROOT).parts)
        ]
    return [ROOT / name for name in names if name and (ROOT / name).is_file()]


def _sources(package: str) -> list[Path]:
    return sorted((ROOT / PACKAGES[package]).rglob("*.py"))


@pytest.fixture(scope="module")
def project() -> dict:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def _distribution(requirement: str) -> str:
    return re.match(r"[A-Za-z0-9._-]+", requirement)[0].lower().replace("_", "-")


def _declared(project: dict) -> list[str]:
    extras = project["project"].get("optional-dependencies", {})
    requirements = [
        *project["build-system"]["requires"],
        *project["project"]["dependencies"],
        *(requirement for extra in extras.values() for requirement in extra),
    ]
    return sorted({_distribution(requirement) for requirement in requirements})


@pytest.fixture(scope="module")
def wheel_names(tmp_path_factory) -> list[str]:
    target = tmp_path_factory.mktemp("wheel")
    build = "import sys; from hatchling.build import build_wheel; print(build_wheel(sys.argv[1]))"
    subprocess.run([sys.executable, "-c", build, str(target)], cwd=ROOT, check=True, capture_output=True)
    (wheel,) = target.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        return archive.namelist()


def test_the_wheel_holds_the_four_packages_and_nothing_else(wheel_names):
    top_level = {name.split("/")[0] for name in wheel_names if ".dist-info/" not in name}
    assert top_level == set(PACKAGES)


def test_the_wheel_carries_the_licence_and_the_type_marker_of_every_package(wheel_names):
    assert {f"{package}/py.typed" for package in PACKAGES} <= set(wheel_names)
    assert [name for name in wheel_names if name.endswith("dist-info/licenses/LICENSE")]


def test_every_module_is_in_the_wheel(wheel_names):
    in_tree = {
        f"{package}/{path.relative_to(ROOT / PACKAGES[package]).as_posix()}"
        for package in PACKAGES
        for path in _sources(package)
    }
    assert in_tree - set(wheel_names) == set()


@pytest.mark.parametrize("package", PACKAGES)
def test_every_module_has_a_docstring(package):
    sources = _sources(package)
    assert sources
    # Parsing all modules would take seconds.
    empty_or_documented = re.compile(r'(#.*\n|\n)*(\Z|r?"""\s*[^"\s])')
    assert [path for path in sources if not empty_or_documented.match(path.read_text(encoding="utf-8"))] == []


def test_no_file_contains_a_machine_specific_path():
    # Assembled from parts, so that this file does not name one itself.
    machine_paths = re.compile(
        "|".join((r"/ho" + r"me/\w", r"/ro" + r"ot/\w", r"/Use" + r"rs/\w", "/wo" + r"rk/\w", "/opt/" + "py"))
    )

    named = []
    for path in _project_files():
        try:
            text = path.read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue
        named += [f"{path.relative_to(ROOT)}: {found[0]}" for found in machine_paths.finditer(text)]
    assert named == []


def test_configuration_page_matches_the_settings_table():
    assert (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8") == render_markdown(), (
        "run `make generate`"
    )


def test_dependencies_page_lists_exactly_the_declared_dependencies(project):
    page = (ROOT / "docs/reference/dependencies.md").read_text(encoding="utf-8")
    page += (ROOT / "tests/README.md").read_text(encoding="utf-8").partition("\n## Tools\n")[2]
    assert sorted(re.findall(r"^\| `([a-z0-9-]+)` \|", page, re.MULTILINE)) == _declared(project)


def test_dependency_is_imported_only_where_documented():
    page = (ROOT / "docs/reference/dependencies.md").read_text(encoding="utf-8")
    known = {
        name.replace("-", "_"): tuple(re.findall(r"`([^`]+)`", allowed))
        for name, allowed in re.findall(r"^\| `([a-z0-9-]+)` \| [^|]+ \| ([^|]+) \|$", page, re.MULTILINE)
    }
    assert "aiohttp" in known

    misplaced = [
        f"{path.relative_to(ROOT)} imports {module}"
        for package in PACKAGES
        for path in _sources(package)
        for module in re.findall(r"(?m)^\s*(?:from|import) (\w+)", path.read_text(encoding="utf-8"))
        if module in known and not path.relative_to(ROOT).as_posix().startswith(known[module])
    ]
    assert misplaced == []


def test_files_named_on_the_dependencies_page_exist():
    page = (ROOT / "docs/reference/dependencies.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`((?:kvstore|cli|cluster|jepsen-like|tests)/[\w./-]+)`", page))
    assert named
    assert [path for path in sorted(named) if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("lock", ["requirements.lock", "requirements-image.lock", "requirements-dev.lock"])
def test_lock_files_pin_every_dependency_with_hashes_and_no_urls(project, lock):
    text = (ROOT / lock).read_text(encoding="utf-8")
    pinned = {_distribution(line) for line in text.splitlines() if re.match(r"[a-z0-9][\w.-]*==", line)}
    if lock == "requirements-dev.lock":
        required = set(_declared(project))
    else:
        requirements = [*project["build-system"]["requires"], *project["project"]["dependencies"], "editables"]
        required = set(map(_distribution, requirements))

    assert required - pinned == set()
    assert re.findall(r"(?m)^[a-z0-9][\w.-]*==\S+(?! \\\n    --hash=sha256:)$", text) == []
    assert re.findall(r"://|--(?:index|extra-index|find-links|trusted)", text) == []


def test_lock_files_pin_the_same_versions():
    runtime, image, dev = [
        dict(re.findall(r"(?m)^([a-z0-9][\w.-]*)==(\S+)", (ROOT / lock).read_text(encoding="utf-8")))
        for lock in ("requirements.lock", "requirements-image.lock", "requirements-dev.lock")
    ]
    assert runtime.items() <= image.items() <= dev.items()
    assert "cryptography" in runtime
    assert "pyjwt" in image


def test_only_the_adapter_imports_the_consensus_library():
    users = [
        path.relative_to(ROOT).as_posix()
        for package in PACKAGES
        for path in _sources(package)
        if re.search(r"(?m)^\s*(?:from|import) pysyncobj", path.read_text(encoding="utf-8"))
    ]
    # The other user runs the unmodified engine, without the adapter, so that the harness can show its faults.
    assert users == ["kvstore/raft/core.py", "jepsen-like/kvjepsen/programs/stock_server.py"]

    stock = (ROOT / users[1]).read_text(encoding="utf-8")
    assert set(re.findall(r"(?m)^\s*(?:from|import) kvstore(?:\.| import )(\w+)", stock)) == {
        "client",
        "errors",
        "model",
    }


def test_no_test_module_imports_another() -> None:
    imports_a_test = re.compile(r"(?m)^\s*(?:from tests\S* import .*\btest_|(?:from|import) tests\S*\.test_)")
    modules = (ROOT / "tests").rglob("*.py")
    assert [path for path in modules if imports_a_test.search(path.read_text(encoding="utf-8"))] == []


def test_scripts_can_be_executed():
    scripts = [path for path in _project_files() if path.suffix == ".sh" or path.parent.name == ".ci"]
    assert scripts
    assert [str(path.relative_to(ROOT)) for path in scripts if not path.stat().st_mode & 0o100] == []


def test_an_empty_folder_named_like_the_package_does_not_hide_it(tmp_path: Path):
    """A clone's folder is named kvstore, and users write scripts in its parent folder."""
    (tmp_path / "kvstore").mkdir()
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-c", "from kvstore.client import Client; print(Client.__name__)"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("Client\n", "")


def test_node_imports_no_unneeded_modules() -> None:
    """These modules would cost each node about 10 MiB."""
    unneeded = ("numpy", "matplotlib", "click", "kvstore.client.sync", "kvstore.etcd", "google.protobuf")
    code = f"import sys, kvstore.server; print([name for name in {unneeded} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
