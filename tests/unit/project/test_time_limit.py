"""A test that waits for ever fails, however it waits, and the next one runs."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.commands import environment

# Each test moves the alarm forward once it runs, so that no short limit can hit pytest itself.
HANGING_TESTS = """
import asyncio, contextlib, signal, threading
import pytest, uvloop
from tests.support.plugins.stall_proof_loop import StallProofLoop, StallProofUvloop

def expire_soon():
    assert signal.setitimer(signal.ITIMER_REAL, 0.02)[0] > 0

def block():
    expire_soon()
    threading.Event().wait()

@pytest.mark.parametrize("new_loop", [StallProofLoop, StallProofUvloop, uvloop.new_event_loop])
@pytest.mark.parametrize("callback", [expire_soon, block])
def test_in_a_loop(new_loop, callback):
    loop = new_loop()
    loop.call_soon(callback)
    loop.run_until_complete(asyncio.Event().wait())

def test_catching_everything():
    with contextlib.suppress(BaseException):
        block()

@pytest.fixture
def blocking_teardown():
    yield
    block()

def test_passing(blocking_teardown):
    pass
"""


def test_hanging_tests_fail_and_the_others_run(tmp_path, pytestconfig):
    plugin = "tests.support.plugins.time_limit"
    assert pytestconfig.pluginmanager.has_plugin(plugin)
    (tmp_path / "test_hanging.py").write_text(HANGING_TESTS, encoding="utf-8")
    variables = environment() | {"PYTHONPATH": str(Path(__file__).parents[3]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    command = [sys.executable, "-m", "pytest", "-p", plugin, "--tb=short"]
    done = subprocess.run(
        command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120, check=False
    )

    assert re.search("7 failed, 1 passed.* 1 error", done.stdout), done.stdout
    assert len(re.findall("^E .*has not ended after 300 s", done.stdout, re.MULTILINE)) == 8
