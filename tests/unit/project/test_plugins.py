"""The options that this project adds to pytest: --brief, --shuffle and --stalls."""

import re
import subprocess
import sys

import pytest

from tests.support.commands import environment

MIXED_OUTCOMES = """
import pytest

@pytest.mark.parametrize("number", range(200))
def test_number(number):
    if number < 3:
        pytest.skip("needs redis-server")
    assert number != 7
"""

POLLS_FOR_A_PASSING_STATE = """
import asyncio, pytest
from tests.support import steady

@pytest.mark.parametrize("attempt", range(6))
def test_state_of_50_ms(attempt):
    async def main():
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        await steady.eventually(lambda: 0.05 < loop.time() - began_s)
        assert loop.time() - began_s < 0.1

    asyncio.run(main())
"""


@pytest.fixture
def run_pytest(tmp_path):
    def run(source, plugin, *options):
        (tmp_path / "pytest.ini").touch()
        (tmp_path / "test_it.py").write_text(source, encoding="utf-8")
        command = [sys.executable, "-m", "pytest", "-q", "-p", f"tests.support.plugins.{plugin}", *options]
        variables = environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PY_COLORS": "0"}
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False).stdout

    return run


def test_brief_output_keeps_progress_failures_skips_and_counts(run_pytest):
    progress, *report, counts = run_pytest(MIXED_OUTCOMES, "brief", "--brief").splitlines()

    assert progress.split()[0] == "." * 60
    assert "E       assert 7 != 7" in report
    assert "3 skipped: needs redis-server" in report
    assert counts.startswith("1 failed, 196 passed, 3 skipped in ")


def test_shuffled_order_has_every_test_and_depends_only_on_the_seed(run_pytest):
    def order():
        output = run_pytest(MIXED_OUTCOMES, "shuffle", "--collect-only", "--shuffle=1")
        return [int(number) for number in re.findall(r"\[(\d+)]", output)]

    first = order()

    assert first == order()
    assert first != sorted(first) == list(range(200))


def test_stalls_expose_a_test_that_polls_for_a_passing_state(run_pytest):
    output = run_pytest(POLLS_FOR_A_PASSING_STATE, "stalls", "--stalls-seed=1")

    assert "--stalls-seed=1: poll 0.2 s" in output
