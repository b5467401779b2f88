"""A pytest plugin that fails a test which waits for ever, and shows where it waits. The other tests go on.

pytest-timeout does not serve here: an event loop logs and drops its exception if that arrives during a callback.
"""

import asyncio
import io
import signal
from contextlib import suppress

import pytest

LIMIT_S = 300.0  # for each of setup, call and teardown; far above what a test needs on a busy machine
LONG_TEST_FACTOR = 12
REPEAT_S = 10.0  # the test's own cleanup may hang too


class TimeLimitExceeded(SystemExit):
    """Event loops let only SystemExit and KeyboardInterrupt through, and the latter would end the session."""


def _task_stacks() -> str:
    stacks = io.StringIO()
    with suppress(RuntimeError):  # no loop is running
        for task in list(asyncio.all_tasks())[:50]:
            task.print_stack(file=stacks)
    return stacks.getvalue()


@pytest.hookimpl(wrapper=True)
def _limit_phase(item: pytest.Item):
    limit_s = item.config.getoption("--time-limit") * (LONG_TEST_FACTOR if item.get_closest_marker("long") else 1)
    if any(signal.getitimer(signal.ITIMER_REAL)):  # mutation testing has set a limit of its own
        return (yield)

    errors = []

    def interrupt(*_arguments) -> None:
        errors.append(TimeLimitExceeded(f"the test has not ended after {limit_s:g} s\n{_task_stacks()}"))
        raise errors[-1]

    previous_handler = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, limit_s, REPEAT_S)
    try:
        result = yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)

    if errors:  # the test has caught it
        raise errors[0]
    return result


pytest_runtest_setup = _limit_phase
pytest_runtest_call = _limit_phase
pytest_runtest_teardown = _limit_phase


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--time-limit", type=float, default=LIMIT_S, metavar="SECONDS", help="fail a test after this time; 0: never"
    )
