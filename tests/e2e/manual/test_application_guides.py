"""The code blocks with file names in the testing, Django and FastAPI guides form projects whose tests pass."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import environment
from tests.support.pages import blocks


@pytest.mark.long
@pytest.mark.parametrize(("guide", "tests"), [("django", 4), ("fastapi", 4), ("testing", 7)])
def test_project_of_the_guide_passes_its_tests_and_leaves_no_data(guide: str, tests: int, tmp_path: Path) -> None:
    for block in blocks(f"docs/guides/{guide}.md"):
        if block.language == "python":
            (tmp_path / block.rest).write_text(block.text, encoding="utf-8")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--basetemp", tmp_path / "own", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        env={**environment(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert f"{tests} passed" in done.stdout
    assert [path for path in (tmp_path / "own").rglob("*") if path.is_file()] == []
