"""`pytest -q --brief` prints one line of progress, and one line for each reason to skip. Failures appear in full."""

from collections import Counter

import pytest

DOTS = 60


class Brief:
    def __init__(self, session: pytest.Session) -> None:
        self._session = session
        self._finished = 0
        self._dots = 0

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _letter, word = yield
        return category, "", word

    def pytest_runtest_logfinish(self) -> None:
        self._finished += 1
        dots = DOTS * self._finished // self._session.testscollected
        self._session.config.get_terminal_writer().write("." * (dots - self._dots), flush=True)
        self._dots = dots

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        reasons = Counter(report.longrepr[-1] for report in terminalreporter.stats.get("skipped", ()))
        for reason, count in sorted(reasons.items()):
            terminalreporter.line(f"{count} skipped: {reason.removeprefix('Skipped: ')}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--brief", action="store_true", help="print one line of progress, and group skips by reason")


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if config.option.brief and not hasattr(config, "workerinput"):  # the workers of pytest-xdist have no terminal
        config.pluginmanager.register(Brief(session))
        if workers_reporter := config.pluginmanager.get_plugin("terminaldistreporter"):
            # These two only print "bringing up nodes...".
            workers_reporter.ensure_show_status = lambda: None
            workers_reporter.rewrite = lambda *_, **__: None
