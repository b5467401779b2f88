"""An availability trial judges the writes that are in flight at the surviving nodes while the others fail."""

import json

import pytest
from click.testing import CliRunner

from kvcli.main import cli
from kvjepsen.mutants.odds import MUTANTS
from kvjepsen.odds.evaluation import evaluate
from kvjepsen.odds.in_flight import describe
from kvjepsen.odds.plan import FAULTS, Trial
from kvjepsen.odds.results import InFlightCount, parse_observation
from kvjepsen.odds.simulated import SimulatedCluster, simulate
from kvjepsen.odds.write import Attempt
from tests.support.long_cases import long_except

LEADER_FAILS = Trial(3, ("n2",), leader_failed=True)


def verdict(observation):
    return evaluate([observation], [], unreached=[], problems=[]).verdict


def answer_with(monkeypatch, outcome, *, is_applied):
    put_once = SimulatedCluster.put_once

    async def put_and_lie(self, name, key, left_s):
        await put_once(self, name, key if is_applied else "elsewhere", left_s)
        return Attempt(outcome, "a_lie")

    monkeypatch.setattr(SimulatedCluster, "put_once", put_and_lie)


def test_writes_wait_for_the_election_and_succeed():
    observation = simulate(LEADER_FAILS, "pause", seed=1)

    assert observation.wrong == []
    assert observation.in_flight.writes >= 8
    assert observation.in_flight.longest_wait_s > 0.1
    assert parse_observation(json.loads(json.dumps(observation.to_json()))) == observation


@pytest.mark.parametrize("fault", long_except(FAULTS, ["pause"]))
def test_a_write_that_is_applied_twice_refutes_the_run(fault):
    with MUTANTS["blind-resend"]():
        # In most trials, but not in all, the fault meets a write that is replicated and not yet answered.
        observations = (
            simulate(Trial(3, ("n1",), leader_failed=True, p=0.1, number=number), fault, seed=1) for number in range(12)
        )
        observation = next(each for each in observations if each.wrong)

    assert observation.wrong[0].endswith("was sent once, and applied 2 times")
    assert verdict(observation) == "refuted"


@pytest.mark.parametrize(
    ("outcome", "is_applied", "finding"),
    [
        ("acknowledged", False, "was acknowledged and is gone"),
        ("refused", True, "was refused as not applied, and is there"),
        ("unknown", True, "a majority had a leader in the usual time"),
    ],
)
def test_a_false_outcome_or_a_failure_refutes_a_simulated_run(monkeypatch, outcome, is_applied, finding):
    answer_with(monkeypatch, outcome, is_applied=is_applied)
    observation = simulate(Trial(3, ("n2",), leader_failed=False), "kill", seed=1)

    assert finding in observation.wrong[0]
    assert verdict(observation) == "refuted"


def test_failures_during_a_slow_election_are_only_counted(monkeypatch):
    fail = SimulatedCluster.fail

    async def fail_and_stall_a_survivor(self, failed, fault):
        await fail(self, failed, fault)
        self._cluster.pause("n3")
        self._cluster.loop.call_later(2 * self._cluster.settings.election_s_max, self._cluster.resume, "n3")

    monkeypatch.setattr(SimulatedCluster, "fail", fail_and_stall_a_survivor)
    answer_with(monkeypatch, "unknown", is_applied=True)
    observation = simulate(LEADER_FAILS, "pause", seed=1)

    assert observation.in_flight.failed >= 8
    assert verdict(observation) == "confirmed"


@pytest.mark.long
def test_the_command_names_its_report_which_has_the_count(tmp_path):
    arguments = ["chaos", "odds", "--simulate", "--nodes", "3", "--jobs", "1", "--out", str(tmp_path)]
    done = CliRunner().invoke(cli, arguments, standalone_mode=False)

    count = InFlightCount(**json.loads((tmp_path / "odds.json").read_text())["in_flight"])
    assert count.writes >= 6 * 8
    assert count.failed == 0
    assert "In flight" not in done.output  # the terminal shows only failures
    assert describe(count) in (tmp_path / "odds.html").read_text()
    assert f"the report is in {tmp_path}/odds.html" in done.stderr
