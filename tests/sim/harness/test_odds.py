"""Availability trials on simulated clusters.

Each subset of failed nodes gives the predicted result, and faulty stores are detected.
"""

import itertools
import json
import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from kvcli.main import cli
from kvjepsen.mutants.odds import MUTANTS
from kvjepsen.odds.evaluation import evaluate
from kvjepsen.odds.kinds import KINDS, PUT
from kvjepsen.odds.over_time import evaluate_over_time
from kvjepsen.odds.plan import FAULTS, FailureModel, Layout, NodeFailure, Trial, exhaustive_trials, plan_trials
from kvjepsen.odds.results import Observation
from kvjepsen.odds.simulated import simulate, simulate_all, simulate_over_time
from tests.support.long_cases import long_except


def run_trials(trials: list[Trial], fault: NodeFailure) -> list[Observation]:
    found = list(simulate_all(trials, fault, seed=1))
    assert [each for each in found if isinstance(each, str)] == []
    return [each for each in found if not isinstance(each, str)]


@pytest.mark.parametrize("fault", long_except(FAULTS, ["kill"]))
@pytest.mark.parametrize("n", [1, 2, 3, *(pytest.param(n, marks=pytest.mark.long) for n in (4, 5))])
def test_every_subset_matches_its_prediction(n: int, fault: NodeFailure) -> None:
    evaluation = evaluate(run_trials(exhaustive_trials(n), fault), [0.1, 0.3], unreached=[], problems=[])
    assert evaluation.findings == []
    assert evaluation.verdict == "confirmed"
    assert len(evaluation.subsets) == 3 * 2 * (2**n - 1)
    at_quorum = {kind.name for kind in KINDS if "quorum" in kind.levels} - {PUT.name}
    assert {f"{row['protocol']}/{row['kind']}" for row in evaluation.kinds} == at_quorum
    assert {row["verdict"] for row in evaluation.kinds} == {"confirmed" if n > 2 else "inconclusive"}


@pytest.mark.long
@pytest.mark.parametrize("trials", [10, 400])
def test_random_trials_confirm_the_exact_formula_and_reject_the_documented_one(trials: int) -> None:
    evaluation = evaluate(
        run_trials(plan_trials([Layout(4)], [0.5], trials, seed=7, every=False), "kill"),
        [0.5],
        unreached=[],
        problems=[],
    )

    quorum = next(cell for cell in evaluation.cells if cell["level"] == "quorum")
    assert evaluation.verdict == "confirmed"
    assert quorum["trials"] == trials
    if trials >= 400:
        assert quorum["p_value_documented"] < 0.001 < quorum["p_value_exact"]


@pytest.mark.long
def test_command_resumes_and_reports_how_to_reproduce_the_run(tmp_path: Path) -> None:
    def odds(*more: str) -> dict[str, Any]:
        arguments = ["chaos", "odds", "--simulate", "--nodes", "1,2", "--jobs", "1", "--out", str(tmp_path), *more]
        done = CliRunner().invoke(cli, [*arguments, "-o", "json"], standalone_mode=False)
        assert (done.exception, done.return_value) == (None, 0), done.stderr
        assert json.loads(done.stdout) == json.loads((tmp_path / "odds.json").read_text())
        return dict(json.loads(done.stdout))

    odds("--trials", "2", "--p", "0.1,0.5")
    kept = (tmp_path / "trials.jsonl").read_text()

    report = odds("--trials", "3", "--p", "0.1,0.5", "--budget", "9", "--over-time", "60", "--mttf", "5", "--mttr", "5")
    assert (tmp_path / "trials.jsonl").read_text().startswith(kept)
    assert report["trials"] == 12 + 6  # with the boundary trials
    assert [(each["n"], each["seconds"], each["wrong"]) for each in report["over_time"]] == [(1, 60, []), (2, 60, [])]
    assert report["command"] == (
        "kv chaos odds --nodes 1,2 --p 0.1,0.5 --trials 3 --jobs 1 --over-time 60 --mttf 5 --mttr 5 --simulate "
        f"--out {shlex.quote(str(tmp_path))}"
    )
    assert {"odds.html", "odds.svg"} <= {path.name for path in tmp_path.iterdir()}

    again = odds("--trials", "3", "--p", "0.1,0.5", "--over-time", "60", "--mttf", "5", "--mttr", "5")
    assert {**again, "seconds": 0, "command": ""} == {**report, "seconds": 0, "command": ""}


def run_command(arguments: str) -> tuple[int, dict[str, Any]]:
    done = CliRunner().invoke(
        cli, f"chaos odds --simulate -o json {arguments}", standalone_mode=False, catch_exceptions=False
    )
    return done.return_value, json.loads(done.stdout)


@pytest.mark.long
def test_layouts_of_five_nodes_are_confirmed():
    code, report = run_command("--zones 3+2,2+2+1 --zone-p 0.1% --p 0.1%")
    assert (code, report["trials"]) == (0, 62)
    assert [row["served"]["quorum"] for row in report["zone_counts"]] == [0, 2, 2, 2, 2]


@pytest.mark.parametrize("jobs", [1, pytest.param(2, marks=pytest.mark.long)])
def test_mutant_is_refuted_with_zones(jobs):
    code, report = run_command(f"--zones 1+1 --zone-p 10% --p 0% --mutant half-quorum --jobs {jobs}")
    quorum = report["cells"][1]
    assert (code, quorum["exact"], quorum["observed"]) == pytest.approx((1, 0.81, 0.99))
    assert (
        report["command"]
        == f"kv chaos odds --p 0 --zones 1+1 --zone-p 0.1 --jobs {jobs} --simulate --mutant half-quorum"
    )


@pytest.mark.parametrize(("options", "code"), [("", 0), ("--budget 10m", 5), ("--trials 2", 5)])
def test_subsets_have_no_time_limit_unless_one_is_given(options, code, monkeypatch):
    hours = itertools.count(step=3_600)
    monkeypatch.setattr("kvjepsen.odds.simulated.time", SimpleNamespace(monotonic=lambda: next(hours)))
    assert run_command(f"--nodes 1 --p 1% --jobs 1 {options}")[0] == code


def test_default_time_limit_leaves_out_no_boundary_trial(monkeypatch):
    hours = itertools.count(step=3_600)
    monkeypatch.setattr("kvjepsen.odds.simulated.time", SimpleNamespace(monotonic=lambda: next(hours)))

    code, report = run_command("--nodes 1 --p 1% --trials 1 --jobs 1")

    assert (code, report["trials"]) == (0, 2 + 1)


def test_trial_measures_the_wait_at_each_level_that_is_served():
    waits_s = simulate(Trial(3, ("n1",), leader_failed=False), "kill", seed=1, kinds=(PUT,)).waits_s

    assert waits_s.keys() == {"one", "quorum"}
    assert 0 < waits_s["one"] < waits_s["quorum"] < 1


def test_simulated_trial_is_deterministic() -> None:
    trial = Trial(3, ("n1", "n2"), leader_failed=True)
    assert simulate(trial, "isolate", seed=5) == simulate(trial, "isolate", seed=5)


@pytest.mark.long
def test_random_failures_over_time_match_the_formulas() -> None:
    """The time lost to failover is reported separately."""
    record = simulate_over_time(FailureModel(n=3, mttf_s=20.0, mttr_s=10.0, seconds=300.0, seed=2))
    assert not isinstance(record, str), record
    evaluation = evaluate_over_time(record)

    assert (evaluation["wrong"], evaluation["verdict"]) == ([], "confirmed")
    assert evaluation["failures"] > 10
    for stats in evaluation["levels"].values():
        assert stats["probes"] == 300
        assert stats["not_served"] == pytest.approx(stats["structural"]["unavailability"], abs=0.05)
    assert evaluation["levels"]["quorum"]["down"] > 20
    assert evaluation["levels"]["quorum"]["failover_loss"] > 0


@pytest.mark.long
@pytest.mark.parametrize("mutant", ["half-quorum", "one-by-leader"])
def test_broken_level_is_detected_by_random_failures_over_time(mutant: str) -> None:
    with MUTANTS[mutant]():
        record = simulate_over_time(FailureModel(n=4, mttf_s=20.0, mttr_s=20.0, seconds=600.0, seed=3))
    assert not isinstance(record, str), record
    assert evaluate_over_time(record)["verdict"] == "refuted"


@pytest.mark.parametrize("fault", long_except(FAULTS, ["isolate"]))
@pytest.mark.parametrize("n", [2, pytest.param(4, marks=pytest.mark.long)])
@pytest.mark.parametrize(("mutant", "level"), [("half-quorum", "quorum"), ("one-by-leader", "one")])
def test_broken_level_is_detected_by_failing_subsets_of_nodes(
    mutant: str, level: str, n: int, fault: NodeFailure
) -> None:
    with MUTANTS[mutant]():
        observations = run_trials(exhaustive_trials(n), fault)
    assert {each for one in observations for each in ("one", "quorum", "all") if one.mismatch(each)} == {level}
    assert evaluate(observations, [0.1], unreached=[], problems=[]).verdict == "refuted"
