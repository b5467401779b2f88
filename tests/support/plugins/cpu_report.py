"""`--cpu-report=FILE` lists the CPU seconds of each test, the costliest first, and prints the first few.

Unlike a duration, that hardly depends on what else runs. It includes the test's fixtures, and the child processes that
were waited for during the test. It misses the nodes of a cluster that outlives the test.
"""

import os
import time
from collections import Counter
from pathlib import Path

import pytest

PRINTED_TESTS = 15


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
        self._began_s = 0.0
        self._seconds = Counter()

    def pytest_runtest_logstart(self):
        self._began_s = cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.cpu_s = cpu_s() - self._began_s
        return report

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            self._seconds[report.nodeid] = report.cpu_s

    def pytest_terminal_summary(self, terminalreporter, config):
        if hasattr(config, "workerinput"):
            return

        lines = [f"{seconds:8.3f} {test}\n" for test, seconds in self._seconds.most_common()]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(lines), encoding="utf-8")

        terminalreporter.section(f"{self._seconds.total():.0f} CPU seconds; see {self._path}")
        terminalreporter.write("".join(lines[:PRINTED_TESTS]))
