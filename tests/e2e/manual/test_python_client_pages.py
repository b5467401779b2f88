"""The code in the guides to the Python client runs on a real cluster and passes type checkers."""

import inspect
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore import balancing, errors
from kvstore.errors import KvError, LocalError
from tests.support.commands import ROOT
from tests.support.pages import blocks, read

PAGES = [f"docs/guides/python-{topic}.md" for topic in ("client", "coordination", "connections", "tables")]


def python_code(page: str) -> str:
    return "\n".join(block.text for block in blocks(page) if block.language == "python")


def test_each_guide_runs_from_top_to_bottom(steady_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", ",".join(steady_cluster(nodes=3).endpoints))
    for page in PAGES:
        assert "127.0.0.1" not in python_code(page)  # the README's cluster has free ports
        exec(compile(python_code(page), page, "exec"), {})


@pytest.mark.long
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_the_examples_pass_the_type_checker(checker: str, tmp_path: Path) -> None:
    if checker == "pyright" and shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    for page in PAGES:
        (tmp_path / f"{Path(page).stem.replace('-', '_')}.py").write_text(python_code(page), encoding="utf-8")
    files = [
        *tmp_path.glob("*.py"),
        *sorted((ROOT / "docs/examples").glob("*.py")),
        ROOT / "tests/support/client_types.py",
    ]
    options = {
        "mypy": ["--config-file=", "--check-untyped-defs", "--follow-imports=silent", f"--cache-dir={tmp_path}/cache"],
        "pyright": ["--pythonpath", sys.executable],
    }

    done = subprocess.run(
        [sys.executable, "-m", checker, *options[checker], *files],
        cwd=ROOT,
        env={**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},  # or it looks for a newer version
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def error_tree() -> dict[str, tuple[str, str]]:
    """Each class in the docstring of `kvstore.errors`, with its parent and the rest of its line."""
    block = textwrap.dedent((errors.__doc__ or "").partition("turns it into an exit code.\n\n")[2])
    tree: dict[str, tuple[str, str]] = {}
    ancestry: list[str] = []
    for line in block.splitlines():
        depth = (len(line) - len(line.lstrip())) // 2
        name, _, rest = line.strip().partition(" ")
        ancestry = [*ancestry[:depth], name]
        tree[name] = (ancestry[-2] if depth else "", rest.strip())
    return tree


def test_documented_error_hierarchy_matches_the_classes() -> None:
    shown = error_tree()
    classes = {
        name: cls
        for name, cls in inspect.getmembers(errors, inspect.isclass)
        if issubclass(cls, (KvError, LocalError)) and cls.__module__ == errors.__name__
    }

    assert set(shown) == set(classes)
    for name, cls in classes.items():
        parent, rest = shown[name]
        if cls not in (KvError, LocalError):
            assert parent == cls.__mro__[1].__name__, name
        if cls is KvError or cls is LocalError:
            continue
        if issubclass(cls, LocalError):
            assert rest.startswith(f"exit {cls.exit_code}"), name
        elif parent == "Unavailable":
            assert rest == cls.code
            assert (cls.status, cls.exit_code, cls.default_outcome) == (503, 4, "not_applied")
        else:
            words = rest.replace(",", "").split()
            assert words[0] == str(cls.status), name
            assert words[1] == (cls.code if name != "Unavailable" else "..."), name
            assert words[2] == ("-" if name == "Divergence" else cls.default_outcome), name
            assert words[-1] == str(cls.exit_code), name


def test_every_balancing_algorithm_is_described() -> None:
    for name in balancing.ALGORITHMS:
        assert f"| `{name}` |" in read("docs/guides/python-connections.md")
