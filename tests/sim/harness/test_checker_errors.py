"""An exception in the simulator itself fails one seed, and the other runs go on."""

import re

import pytest

from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.running import campaigns, run


@pytest.fixture(autouse=True)
def empty_plans(monkeypatch):
    for module in (run, campaigns):
        monkeypatch.setattr(
            module,
            "make_schedule",
            lambda seed, **_: Schedule(seed, tight=False, nodes=("n1",), spares=(), faults=(), clients=()),
        )


def break_in_seed_1(monkeypatch, method):
    original = getattr(run.Run, method)

    def broken(self, *arguments):
        result = original(self, *arguments)
        if self.schedule.seed == 1:
            raise ValueError("out of range")
        return result

    monkeypatch.setattr(run.Run, method, broken)


@pytest.mark.parametrize("method", ["__init__", "_check_from_outside", "_check_level_all"])
def test_exception_fails_only_its_own_seed(monkeypatch, method):
    break_in_seed_1(monkeypatch, method)
    before, failed, after = campaigns.campaign(range(3))

    assert (before.problem, failed.seed, after.problem) == (None, 1, None)
    assert re.fullmatch(r"ValueError: out of range \(raised in broken, test_checker_errors.py:\d+\)", failed.problem)


def test_report_has_the_traceback(monkeypatch, tmp_path):
    break_in_seed_1(monkeypatch, "_check_from_outside")
    report = campaigns.write_report(1, tmp_path).read_text(encoding="utf-8")

    assert "breaks: ValueError: out of range" in report
    assert "in _execute_plan" in report
