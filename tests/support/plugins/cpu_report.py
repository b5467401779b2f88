"""`--cpu-report=FILE` lists the CPU seconds of each test, the costliest first.

Unlike a duration, that hardly depends on what else runs. It includes the fixtures that the test sets up, and the child
processes that were waited for during the test.

The teardown of fixtures that tests share has lines of its own: one for a file, and one for the sessions of all workers.
It includes all that their child processes have ever used, such as a fork server with everything that it has started.
"""

import os
import time
from collections import Counter
from pathlib import Path

import pytest

SESSION_TEARDOWN = "(teardown of the session)"


def pytest_addoption(parser):
    parser.addoption("--cpu-report", type=Path, metavar="FILE", help="write the CPU seconds of each test to FILE")


def pytest_configure(config):
    if config.option.cpu_report:
        config.pluginmanager.register(CpuReport(config.option.cpu_report))


def cpu_s():
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class CpuReport:
    """Measures in the process that runs a test. The report takes the figure to the main process of xdist."""

    def __init__(self, path):
        self._path = path
        self._test = ""
        self._charged_until_s = 0.0
        self._unreported = Counter()
        self._seconds = Counter()

    def _charge(self, line):
        """Add the CPU time since the last charge to `line`."""
        now_s = cpu_s()
        self._unreported[line] += now_s - self._charged_until_s
        self._charged_until_s = now_s

    def pytest_runtest_logstart(self, nodeid):
        self._test = nodeid
        self._charged_until_s = cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request):
        if request.scope == "function":
            return (yield)

        # Finalizers run in reverse order, so these two enclose the fixture's own.
        line = SESSION_TEARDOWN if request.node is request.session else f"(teardown of {request.node.nodeid})"
        request.addfinalizer(lambda: self._charge(line))
        try:
            return (yield)
        finally:
            request.addfinalizer(lambda: self._charge(self._test))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        self._charge(self._test)
        report.cpu_s = dict(self._unreported)
        self._unreported.clear()
        return report

    def pytest_runtest_logreport(self, report):
        self._seconds.update(getattr(report, "cpu_s", {}))  # xdist's report of a crashed worker has none

    def pytest_sessionfinish(self, session):
        if hasattr(session.config, "workerinput"):
            return

        lines = [f"{seconds:8.3f} {test}\n" for test, seconds in self._seconds.most_common()]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(lines), encoding="utf-8")
