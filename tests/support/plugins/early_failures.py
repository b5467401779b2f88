"""A pytest plugin that names a failed test at once. In a long run, the full report can come an hour later."""

import pytest


class EarlyFailures:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            error = next((line for line in report.longreprtext.splitlines() if line.startswith("E ")), "")
            self._config.get_terminal_writer().write(f"\n{report.nodeid}\n{error[:300]}\n", flush=True)


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the workers of pytest-xdist have no terminal
        config.pluginmanager.register(EarlyFailures(config))
