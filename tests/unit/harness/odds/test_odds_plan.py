"""The pure parts of `kv chaos odds`: plan, results, a write tried at several nodes, verdict and report."""

import asyncio
import json
import lzma
import math
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from xml.etree import ElementTree

import pytest

from kvcluster.supervisor import PortTaken
from kvjepsen.odds import clusters
from kvjepsen.odds.cells import weighted_estimate
from kvjepsen.odds.page import render_page
from kvjepsen.odds.plan import (
    LEVELS,
    Layout,
    Trial,
    exhaustive_trials,
    is_available,
    is_available_as_documented,
    plan_trials,
    random_trial,
)
from kvjepsen.odds.plots import render_svg
from kvjepsen.odds.results import TRIALS_FILE, BadFolder, Observation, Outcome, Results, lock_folder
from kvjepsen.odds.tables import availability_tables, count_tables, format_share, summary_lines
from kvjepsen.odds.trials import remaining_trials, run_trials
from kvjepsen.odds.verdict import Evaluation, build_document, evaluate
from kvjepsen.odds.write import CONNECTION_REFUSED, Attempt, write_with_retries
from kvjepsen.run.setup import SetupFailed
from kvstore.availability import documented_survival, level_availability, odds_row
from kvstore.errors import LocalError
from tests.support.virtual_time import on_virtual_time

MINUTES_PER_YEAR = 525_960


def correct_observation(trial: Trial) -> Observation:
    """The observation that a correct store gives."""
    served = {level: is_available(level, trial.n, len(trial.failed)) for level in LEVELS}
    outcomes: dict[str, Outcome] = {level: "acknowledged" if each else "refused" for level, each in served.items()}
    return Observation(trial, "n1", outcomes, kinds={"redis/event": outcomes["quorum"]}, new_cluster=True)


def evaluate_with_defaults(observations: list[Observation], ps: list[float], **more: Any) -> Evaluation:
    return evaluate(observations, ps, **{"unreached": [], "problems": [], **more})


def document_of(found: Evaluation, **more: Any) -> dict[str, Any]:
    run = {"command": "", "seed": 1, "fault": "kill", "simulated": False, "trials": 1, "seconds": 2.0}
    return build_document(found, **{**run, "unreached": [], "failover_s": None, **more})


def table_rows(cells):
    (table,) = availability_tables(cells)
    assert {len(row) for row in table.rows} == {len(table.columns)}
    return table.rows


class TestPlan:
    @pytest.mark.parametrize("n", range(1, 6))
    def test_exhaustive_plan_covers_every_subset_and_leader_placement(self, n: int) -> None:
        trials = exhaustive_trials(n)
        assert len({trial.id for trial in trials}) == len(trials) == 2 * (2**n - 1)
        assert {trial.failed for trial in trials if trial.leader_failed} == {t.failed for t in trials if t.failed}
        assert all(len(trial.failed) < n for trial in trials if not trial.leader_failed)

    def test_each_level_needs_its_number_of_nodes(self) -> None:
        def served(n: int, level: str) -> list[bool]:
            return [is_available(level, n, failures) for failures in range(n + 1)]

        assert served(1, "one") == served(1, "quorum") == served(1, "all") == [True, False]
        assert served(4, "one") == [True, True, True, True, False]
        assert served(4, "quorum") == [True, True, False, False, False]
        assert served(5, "quorum") == [True, True, True, False, False, False]
        assert served(4, "all") == [True, False, False, False, False]
        assert [is_available_as_documented(4, failures) for failures in range(5)] == [True, True, True, False, False]

    @pytest.mark.parametrize("n", range(1, 8))
    def test_the_predictions_add_up_to_the_formulas(self, n: int) -> None:
        def total(serves: list[bool]) -> float:
            return sum(math.comb(n, k) * 0.3**k * 0.7 ** (n - k) for k in range(n + 1) if serves[k])

        for level in LEVELS:
            serves = [is_available(level, n, k) for k in range(n + 1)]
            assert total(serves) == pytest.approx(level_availability(level, n, 0.3), abs=1e-12)

        documented = [is_available_as_documented(n, k) for k in range(n + 1)]
        assert total(documented) == pytest.approx(documented_survival(n, 0.3), abs=1e-12)

    def test_random_trial_depends_only_on_seed_and_number(self) -> None:
        assert (
            random_trial(Layout(5), p=0.3, number=17, seed=1)
            == random_trial(Layout(5), p=0.3, number=17, seed=1)
            != random_trial(Layout(5), p=0.3, number=17, seed=2)
        )

        short = plan_trials([Layout(3)], ps=[0.1], trials=5, seed=1, every=False)
        long = plan_trials([Layout(3), Layout(4)], ps=[0.1, 0.5], trials=9, seed=1, every=True)
        assert set(short) <= set(long)

    def test_nodes_fail_with_probability_p_and_any_may_lead(self) -> None:
        trials = plan_trials([Layout(4)], ps=[0.3], trials=4000, seed=1, every=False)
        failures = sum(len(trial.failed) for trial in trials)
        leaders = sum(trial.leader_failed for trial in trials)

        # Within four standard errors; one draw has the variance 0.3 * 0.7.
        assert abs(failures / 16_000 - 0.3) < 4 * math.sqrt(0.21 / 16_000)
        assert abs(leaders / 4_000 - 0.3) < 4 * math.sqrt(0.21 / 4_000)


class TestResults:
    def test_two_runs_do_not_write_to_one_folder(self, tmp_path: Path) -> None:
        with lock_folder(tmp_path / "new"):
            with pytest.raises(BadFolder, match="another run"), lock_folder(tmp_path / "new"):
                pytest.fail("the folder was held")
            with lock_folder(tmp_path), lock_folder(None), lock_folder(None):
                pass

        with lock_folder(tmp_path / "new"):
            pass

    def test_lifetime_results_and_run_durations_are_persisted(self, tmp_path: Path) -> None:
        first = Results(tmp_path, seed=1, fault="kill", simulated=False)
        first.add(correct_observation(exhaustive_trials(3)[0]))
        first.add_over_time({"n": 3, "wrong": []})
        first.add_run(12.3)
        first.add_run(2.0)

        again = Results(tmp_path, seed=1, fault="kill", simulated=False)
        assert (again.over_time, again.runs_s) == ([{"n": 3, "wrong": []}], [12.3, 2.0])
        assert len(again.observations) == 1

    def test_run_resumes_where_the_last_one_stopped(self, tmp_path: Path) -> None:
        trials = exhaustive_trials(3)
        first = Results(tmp_path, seed=1, fault="kill", simulated=False)
        for trial in trials[:5]:
            first.add(correct_observation(trial))
        first.add_problem("n3/n1/leader-in: it broke")
        first.add_problem("n3: n1 exited")  # how 0.13 stored a failed set-up

        second = Results(tmp_path, seed=1, fault="kill", simulated=False)
        assert second.observations == first.observations
        assert second.problems == ["n3/n1/leader-in: it broke"]
        assert remaining_trials(trials, second) == trials[5:]

    def test_a_torn_last_line_is_cut_off(self, tmp_path: Path) -> None:
        results = Results(tmp_path, seed=1, fault="kill", simulated=False)
        for trial in exhaustive_trials(3)[:2]:
            results.add(correct_observation(trial))

        path = tmp_path / TRIALS_FILE
        path.write_bytes(path.read_bytes()[:-10])

        again = Results(tmp_path, seed=1, fault="kill", simulated=False)
        again.add(correct_observation(exhaustive_trials(3)[1]))

        assert Results(tmp_path, seed=1, fault="kill", simulated=False).observations == results.observations

    @pytest.mark.parametrize(
        "other",
        [{"seed": 2}, {"fault": "pause"}, {"simulated": True}, {"mutant": "half-quorum"}],
        ids=["seed", "fault", "simulated", "mutant"],
    )
    def test_stored_results_of_a_run_with_other_parameters_are_refused(
        self, tmp_path: Path, other: dict[str, Any]
    ) -> None:
        parameters: dict[str, Any] = {"seed": 1, "fault": "kill", "simulated": False}
        Results(tmp_path, **parameters)
        with pytest.raises(BadFolder, match="another folder"):
            Results(tmp_path, **{**parameters, **other})

    @pytest.mark.parametrize(
        "change",
        [{"id": "n3/none/leader-in"}, {"outcomes": {"one": "acknowledged"}}, {"n": None}, {"zones": [2, 2]}],
        ids=["id", "outcomes", "n", "zones"],
    )
    def test_a_line_that_contradicts_itself_is_refused(self, tmp_path: Path, change: dict[str, Any]) -> None:
        results = Results(tmp_path, seed=1, fault="kill", simulated=False)
        line = correct_observation(exhaustive_trials(3)[0]).to_json()
        with (tmp_path / TRIALS_FILE).open("a") as file:
            file.write(json.dumps(line | change) + "\n")
        del results

        with pytest.raises(BadFolder):
            Results(tmp_path, seed=1, fault="kill", simulated=False)


class TestWrite:
    """One write tried at up to three nodes with scripted responses."""

    async def write(self, script: dict[str, list[Attempt | None]], deadline_s: float = 1.0) -> tuple[str, list[str]]:
        """Return the outcome and the nodes contacted. A node repeats its last answer, and None stands for silence."""
        contacted: list[str] = []

        async def attempt(name: str, key: str, value: bytes, level: str, left_s: float) -> Attempt:
            contacted.append(name)
            answer = script[name].pop(0) if len(script[name]) > 1 else script[name][0]
            if answer is None:
                await asyncio.sleep(left_s)
                return Attempt("unknown", "silent")
            return answer

        written = await write_with_retries(attempt, list(script), "quorum", "stem", deadline_s)
        return written.outcome, contacted

    async def test_first_acknowledgement_ends_the_write(self) -> None:
        yes = Attempt("acknowledged")
        no = Attempt("refused", "no_quorum")
        assert await self.write({"n1": [no], "n2": [yes], "n3": [no]}) == ("acknowledged", ["n1", "n2"])

    async def test_silent_node_is_skipped(self) -> None:
        outcome, contacted = await self.write({"n1": [None], "n2": [Attempt("acknowledged")]})
        assert (outcome, contacted) == ("acknowledged", ["n1", "n2"])

    async def test_definite_refusals_are_final_after_two_rounds(self) -> None:
        script: dict[str, list[Attempt | None]] = {
            "n1": [Attempt("refused", "no_quorum")],
            "n2": [Attempt("refused", CONNECTION_REFUSED)],
        }
        assert await self.write(script) == ("refused", ["n1", "n2", "n1", "n2"])

    async def test_an_election_is_waited_for(self) -> None:
        no = Attempt("refused", "no_leader")
        yes = Attempt("acknowledged")
        outcome, contacted = await self.write({"n1": [no, no, no, yes], "n2": [no]})
        assert outcome == "acknowledged"
        assert len(contacted) == 7

    async def test_unknown_outcome_survives_later_refusals(self) -> None:
        lost = Attempt("unknown", "silent")
        no = Attempt("refused", "no_quorum")
        assert (await self.write({"n1": [lost, no, no], "n2": [no]}))[0] == "unknown"

    async def test_write_without_nodes_is_refused(self) -> None:
        assert await self.write({}) == ("refused", [])


class _StubRunner:
    def __init__(self, breaks: set[str], slow_s: float = 0.0) -> None:
        self.breaks = breaks
        self.slow_s = slow_s
        self.closed = 0

    async def __aenter__(self) -> "_StubRunner":
        return self

    async def __aexit__(self, *_: object) -> None:
        self.closed += 1

    async def run_trial(self, trial: Trial) -> Observation:
        await asyncio.sleep(self.slow_s)
        if trial.id in self.breaks:
            raise LocalError("it does not come back")
        return correct_observation(trial)


class TestRunning:
    @pytest.mark.parametrize("jobs", [1, 3])
    async def test_every_trial_runs_once(self, jobs: int) -> None:
        wanted = plan_trials([Layout(3), Layout(4)], ps=[0.1], trials=20, seed=1, every=True)
        results = Results(None, seed=1, fault="kill", simulated=False)

        await run_trials(wanted, results, lambda n: _StubRunner(breaks=set()), jobs=jobs, budget_s=30)

        assert sorted(each.trial.id for each in results.observations) == sorted(trial.id for trial in wanted)

    async def test_trial_that_breaks_its_cluster_is_reported_not_counted(self) -> None:
        wanted = exhaustive_trials(3)
        results = Results(None, seed=1, fault="kill", simulated=False)
        broken = wanted[4]

        await run_trials(wanted, results, lambda n: _StubRunner(breaks={broken.id}), jobs=2, budget_s=30)

        assert remaining_trials(wanted, results) == [broken]
        assert results.problems == [f"{broken.id}: it does not come back"]

    @on_virtual_time
    async def test_trials_beyond_the_time_budget_are_not_run(self) -> None:
        wanted = exhaustive_trials(4)
        results = Results(None, seed=1, fault="kill", simulated=False)
        runner = _StubRunner(breaks=set(), slow_s=0.02)

        await run_trials(wanted, results, lambda n: runner, jobs=1, budget_s=0.2)

        assert 0 < len(results.observations) < len(wanted)
        assert len(remaining_trials(wanted, results)) == len(wanted) - len(results.observations)
        assert runner.closed == 1


class TestSetup:
    @pytest.mark.parametrize(
        ("failures", "trials_left", "reasons"), [(1, 0, []), (99, 14, ["no room"])], ids=["once", "always"]
    )
    async def test_failed_setup_is_tried_again_and_is_no_problem_of_the_store(self, failures, trials_left, reasons):
        errors = [SetupFailed("no room")] * failures

        def open_runner(n):
            if n == 3 and errors:
                raise errors.pop()
            return _StubRunner(breaks=set())

        wanted = [*exhaustive_trials(2), *exhaustive_trials(3)]
        results = Results(None, seed=1, fault="kill", simulated=False)

        await run_trials(wanted, results, open_runner, jobs=1, budget_s=math.inf)

        assert (results.problems, results.setup_failures) == ([], reasons)
        assert len(remaining_trials(wanted, results)) == trials_left

    async def test_port_that_another_program_took_refutes_nothing(self):
        runner = _StubRunner(breaks=set())
        runner.run_trial = AsyncMock(side_effect=PortTaken("n1", "its port is taken"))
        results = Results(None, seed=1, fault="kill", simulated=False)

        await run_trials(exhaustive_trials(1), results, lambda n: runner, jobs=1, budget_s=math.inf)

        assert (results.problems, len(results.setup_failures)) == ([], 1)


class TestZones:
    def observe(self, layout, ps, trials=0):
        return list(map(correct_observation, plan_trials([layout], ps=ps, trials=trials, seed=1, every=not trials)))

    @pytest.mark.parametrize(
        ("zones", "minutes"),
        [((2, 1), 529), ((3, 2), 528), ((1, 1, 1), 6.3), ((2, 2, 1), 4.7)],
        ids=["2+1", "3+2", "1+1+1", "2+2+1"],
    )
    def test_weighted_subsets_give_the_downtime_of_a_layout(self, zones, minutes):
        layout = Layout(sum(zones), zones=zones, zone_p=0.001)
        found = evaluate_with_defaults(self.observe(layout, ps=[]), ps=[0.001], layouts=[layout])
        assert found.verdict == "confirmed"
        _, quorum, _ = found.cells
        assert (1 - quorum["observed"]) * MINUTES_PER_YEAR == pytest.approx(minutes, rel=0.01)

    def test_weighted_figure_follows_the_trials(self):
        layout = Layout(3, zones=(2, 1), zone_p=0.1)
        observations = self.observe(layout, ps=[])
        for each in observations:
            if each.trial == Trial(3, ("n3",), leader_failed=True):
                each.outcomes["quorum"] = "refused"

        found = evaluate_with_defaults(observations, ps=[0.0], layouts=[layout])

        # Only the second zone is down with probability 0.09, and one of its two trials was not served.
        _, quorum, _ = found.cells
        assert (quorum["exact"], quorum["observed"]) == pytest.approx((0.9, 0.9 - 0.09 / 2))
        assert [(row["zone"], row["served"]["quorum"]) for row in found.zone_counts] == [(["n1", "n2"], 0), (["n3"], 1)]

    @pytest.mark.parametrize("trials", [0, 200])
    def test_formula_that_ignores_zones_is_refuted_by_a_correct_store(self, trials, monkeypatch):
        layout = Layout(3, zones=(2, 1), zone_p=0.3)
        observations = self.observe(layout, ps=[0.1], trials=trials)
        assert evaluate_with_defaults(observations, ps=[0.1], layouts=[layout]).verdict == "confirmed"

        monkeypatch.setattr("kvjepsen.odds.cells.layout_row", lambda zones, p, zone_p: odds_row(sum(zones), p))
        assert evaluate_with_defaults(observations, ps=[0.1], layouts=[layout]).verdict == "refuted"

    def test_random_trials_fail_whole_zones(self):
        failed = {each.trial.failed for each in self.observe(Layout(3, zones=(2, 1), zone_p=0.5), ps=[0.0], trials=50)}
        assert failed == {(), ("n1", "n2"), ("n3",), ("n1", "n2", "n3")}

    def test_one_folder_keeps_the_random_trials_of_different_layouts_apart(self, tmp_path):
        layouts = [
            Layout(3),
            Layout(3, zones=(3,), zone_p=0.1),
            Layout(3, zones=(2, 1), zone_p=0.1),
            Layout(3, zones=(2, 1), zone_p=0.2),
        ]
        results = Results(tmp_path, seed=1, fault="kill", simulated=False)
        for trial in plan_trials(layouts, ps=[0.1], trials=2, seed=1, every=False):
            results.add(correct_observation(trial))

        again = Results(tmp_path, seed=1, fault="kill", simulated=False)
        assert (again.observations, len(again.done)) == (results.observations, 8)
        assert [cell["trials"] for cell in evaluate_with_defaults(again.observations, ps=[]).cells] == [2] * 12


class TestFirstTrial:
    async def test_each_cluster_starts_with_a_failed_minority(self) -> None:
        results = Results(None, seed=1, fault="kill", simulated=False)
        wanted = plan_trials([Layout(3), Layout(4)], ps=[], trials=0, seed=1, every=True)

        await run_trials(wanted, results, lambda n: _StubRunner(breaks=set()), jobs=1, budget_s=30)

        for n in (3, 4):
            ids = [each.trial.id for each in results.observations if each.trial.n == n]
            assert ids[:3] == [f"n{n}/n1/leader-out", f"n{n}/none/leader-out", f"n{n}/n1/leader-in"]


class TestUnfinishedRun:
    @pytest.mark.parametrize("done", [1, 13])
    def test_row_without_all_subsets_is_incomplete_and_shows_no_figure(self, done: int) -> None:
        trials = exhaustive_trials(3)
        found = evaluate_with_defaults(list(map(correct_observation, trials[:done])), ps=[0.5], unreached=trials[done:])

        assert {(cell["verdict"], cell["observed"], cell["ci95"]) for cell in found.cells} == {
            ("incomplete", None, None)
        }
        assert {(row[5], row[-1]) for row in table_rows(found.cells)} == {("-", "incomplete")}
        assert {row["verdict"] for row in found.kinds} == {"incomplete"}

        document = document_of(found, trials=done, unreached=trials[done:])
        page = render_page(document)
        assert ">confirmed<" not in page
        assert f"n = 3: {done} of 14 trials" in page
        assert "<title>p = " not in page + render_svg(document), "no point is drawn"

    def test_subsets_that_an_earlier_run_left_out_are_missed_although_they_are_not_planned_now(self) -> None:
        trials = [*exhaustive_trials(3)[:5], *exhaustive_trials(2)]
        found = evaluate_with_defaults(list(map(correct_observation, trials)), ps=[0.5])

        assert {(cell["n"], cell["verdict"]) for cell in found.cells} == {(2, "confirmed"), (3, "incomplete")}
        assert found.verdict == "incomplete"
        assert "n=3: only 5 of the 14 trials of all subsets have run" in found.notes

    def test_mismatch_refutes_a_row_without_all_subsets(self) -> None:
        observation = correct_observation(exhaustive_trials(3)[0])
        observation.outcomes["all"] = "refused"
        found = evaluate_with_defaults([observation], ps=[0.5])
        assert [cell["verdict"] for cell in found.cells] == ["incomplete", "incomplete", "refuted"]

    @pytest.mark.parametrize(
        ("done", "planned", "verdict"), [(1, 1, "inconclusive"), (30, 40, "incomplete"), (30, 30, "confirmed")]
    )
    def test_row_of_random_trials_needs_all_of_them_and_enough(self, done: int, planned: int, verdict: str) -> None:
        trials = plan_trials([Layout(3)], ps=[0.5], trials=planned, seed=1, every=False)
        found = evaluate_with_defaults(list(map(correct_observation, trials[:done])), ps=[0.5], unreached=trials[done:])
        assert {cell["verdict"] for cell in found.cells} == {verdict}


class TestKinds:
    def test_refused_kind_refutes_the_prediction_but_leaves_the_figures_of_plain_puts(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(3)]
        cells = evaluate_with_defaults(observations, ps=[0.1]).cells

        observations[2].kinds["redis/event"] = "refused"
        observations[2].errors["redis/event"] = "upgrade_incomplete"
        found = evaluate_with_defaults(observations, ps=[0.1])

        assert (found.verdict, found.cells) == ("refuted", cells)
        assert found.kinds == [
            {"protocol": "redis", "kind": "event", "trials": 14, "successes": 6, "first_uses": 6, "mismatches": 1,
             "verdict": "refuted"}
        ]  # fmt: skip
        assert found.notes == [
            "MISMATCH n3/n1/leader-in on a new cluster: redis/event must be served when 1 of 3 fail, "
            "and was refused with upgrade_incomplete"
        ]
        assert "redis at quorum (event): refuted" in summary_lines(document_of(found))

    def test_kind_that_is_served_without_a_majority_refutes_the_prediction(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(2)]
        observations[1].kinds["redis/event"] = "acknowledged"
        assert evaluate_with_defaults(observations, ps=[0.1]).verdict == "refuted"

    def test_kind_is_not_confirmed_unless_a_minority_of_a_new_cluster_failed(self) -> None:
        found = evaluate_with_defaults([correct_observation(trial) for trial in exhaustive_trials(2)], ps=[0.1])
        assert [row["verdict"] for row in found.kinds] == ["inconclusive"]

    def test_trials_of_an_earlier_version_are_kept_and_named(self, tmp_path: Path) -> None:
        stored = Path(__file__).parents[3] / "golden/odds/trials-0.1.0.jsonl.xz"
        (tmp_path / TRIALS_FILE).write_bytes(lzma.decompress(stored.read_bytes()))

        found = evaluate_with_defaults(Results(tmp_path, seed=1, fault="kill", simulated=False).observations, ps=[])
        assert (found.verdict, found.kinds) == ("confirmed", [])
        assert found.notes[0].startswith("1,008 trials of an earlier version sent only plain puts")


class TestVerdict:
    def test_correct_store_confirms_the_exact_formula_and_refutes_the_documented_one(self) -> None:
        observations = [correct_observation(trial) for n in (3, 4) for trial in exhaustive_trials(n)]

        found = evaluate_with_defaults(observations, ps=[0.1, 0.5])

        assert found.verdict == "confirmed"
        assert {cell["verdict"] for cell in found.cells} == {"confirmed"}
        assert list(summary_lines(document_of(found)))[-1].endswith("(no majority has failed) is refuted for n=4")
        assert found.notes == [
            "n=4: the documented formula counts 2 failed of 4 as available; "
            "QUORUM was not served in 12 of 12 such trials"
        ]
        for cell in found.cells:
            assert cell["observed"] == pytest.approx(cell["exact"], abs=1e-12)

    def test_one_mismatch_refutes_the_prediction(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(3)]
        observations[2].outcomes["quorum"] = "unknown"

        found = evaluate_with_defaults(observations, ps=[0.1])

        assert found.verdict == "refuted"
        assert [cell["mismatches"] for cell in found.cells] == [0, 1, 0]
        assert found.notes[0].startswith("MISMATCH n3/n1/leader-in: quorum must be served when 1 of 3 fail")

    def test_lost_write_gives_a_refuted_verdict(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(3)]
        observations[0].wrong.append("quorum: gone")
        assert evaluate_with_defaults(observations, ps=[0.1]).verdict == "refuted"

    def test_problem_gives_refuted_and_skipped_trials_give_incomplete_verdict(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(3)]
        assert evaluate_with_defaults(observations, ps=[0.1], problems=["n3: it broke\nlog"]).verdict == "refuted"

        unfinished = evaluate_with_defaults(observations[:-1], ps=[0.1], unreached=[observations[-1].trial])
        assert unfinished.verdict == "incomplete"
        assert evaluate_with_defaults([], ps=[0.1]).verdict == "incomplete"

    def test_random_trials_reject_the_documented_formula_for_even_n(self) -> None:
        trials = plan_trials([Layout(4)], ps=[0.5], trials=400, seed=1, every=False)

        found = evaluate_with_defaults([correct_observation(trial) for trial in trials], ps=[0.5])

        quorum = next(cell for cell in found.cells if cell["level"] == "quorum")
        assert found.verdict == "confirmed"
        assert quorum["p_value_documented"] < 0.001 < quorum["p_value_exact"]
        low, high = quorum["ci95"]
        assert low < quorum["exact"] < high

    def test_improbable_success_rate_refutes_the_prediction_without_a_mismatch(self) -> None:
        """This happens when failures are drawn with a probability other than the stated one."""
        trials = plan_trials([Layout(3)], ps=[0.5], trials=200, seed=1, every=False)
        observations = [correct_observation(trial._replace(p=0.1)) for trial in trials]
        assert evaluate_with_defaults(observations, ps=[0.1]).verdict == "refuted"

    def test_strata_are_weighted_by_probability(self) -> None:
        observations = [correct_observation(trial) for trial in exhaustive_trials(4)]
        estimate, _, interval, _ = weighted_estimate(observations, Layout(4), 0.1, "quorum")
        assert estimate == pytest.approx(0.9477, abs=1e-12)
        assert interval.low < 0.9477 < interval.high


class TestReport:
    def test_counts_come_first_and_mark_the_formula_that_a_row_contradicts(self):
        observations = [correct_observation(trial) for trial in exhaustive_trials(4)]
        observations[1].outcomes["one"] = "unknown"
        document = document_of(evaluate_with_defaults(observations, ps=[0.3]))

        (table,) = count_tables(document)
        assert table.rows == [
            ["0 of 4", "1", "1", "1", "1", "ONE, QUORUM, ALL", "QUORUM"],
            ["1 of 4", "8", "7", "8", "0", "ONE, QUORUM (WRONG)", "QUORUM"],
            ["2 of 4", "12", "12", "0", "0", "only ONE", "QUORUM (WRONG)"],
            ["3 of 4", "8", "8", "0", "0", "only ONE", "no QUORUM"],
            ["4 of 4", "1", "0", "0", "0", "nothing", "no QUORUM"],
        ]

        page = render_page(document)
        assert page.index("<h1>Exact formula refuted</h1>") < page.index("<td>2 of 4") < page.index("<figure>")

    def test_share_near_one_keeps_its_distance(self):
        assert list(map(format_share, (0, 0.999, 0.999988, 1))) == ["0.0000", "0.9990", "0.999988", "1.0000"]

    def test_json_result_has_the_shape_of_odds_json(self) -> None:
        trials = [*exhaustive_trials(4), *plan_trials([Layout(4)], ps=[0.3], trials=5, seed=1, every=False)]
        found = evaluate_with_defaults([correct_observation(trial) for trial in trials], ps=[0.3])
        document = document_of(found)

        assert json.loads(json.dumps(document, allow_nan=False)) == document
        assert document["version"] == 1
        assert {"n", "p", "level", "documented", "exact", "trials", "successes", "observed", "ci95", "mismatches",
                "verdict"} <= set(document["cells"][0])  # fmt: skip
        assert set(document["subsets"][0]) == {"n", "failed", "leader_failed", "level", "predicted", "observed"}
        assert all(len(line) == len(table_rows(found.cells)[0]) for line in table_rows(found.cells))

    def test_page_is_complete_and_self_contained(self) -> None:
        found = evaluate_with_defaults([correct_observation(trial) for trial in exhaustive_trials(4)], ps=[0.3])
        document = document_of(found, command="kv chaos odds --out '<x>'")
        page = render_page(document)

        assert "<x>" not in page
        assert not any(word in page for word in ("http:", "https:", "src=", "href=", "url("))
        assert page.count('role="img"') == 3
        assert page.count('<polyline points="') == 4
        assert page.count('class="weighted"') == 3
        assert "…" not in page, "a text of it is too long, and was cut"

    def test_the_picture_has_a_panel_for_each_number_of_nodes(self) -> None:
        trials = [
            trial for n in (3, 4) for trial in plan_trials([Layout(n)], ps=[0.1, 0.3], trials=5, seed=1, every=False)
        ]
        found = evaluate_with_defaults([correct_observation(trial) for trial in trials], ps=[])

        drawing = render_svg({"cells": found.cells})

        root = ElementTree.fromstring(drawing)
        titles = [each.text for each in root.iter("{http://www.w3.org/2000/svg}text") if each.get("class") == "title"]
        assert titles == ["n = 3", "n = 4: the documented formula is too high"]
        assert drawing.count('class="interval"') == 4
        assert drawing.count('class="gap"') == 1

    def test_summary_says_that_weighted_trials_are_no_statistical_check(self) -> None:
        found = evaluate_with_defaults([correct_observation(trial) for trial in exhaustive_trials(3)], ps=[0.1])

        first_line, *_ = summary_lines(document_of(found))

        assert first_line.endswith("weighted must equal exact; the statistical check is --trials N")

    def test_summary_names_trials_that_were_not_run(self) -> None:
        trials = exhaustive_trials(4)
        found = evaluate_with_defaults([correct_observation(trials[0])], ps=[0.3], unreached=trials[1:])
        lines = list(summary_lines(document_of(found, unreached=trials[1:])))

        assert lines[-1] == "1 trial, 2 s: incomplete, so neither formula is confirmed"
        assert trials[1].id in lines[-2]
        assert "and 9 more" in lines[-2]

    def test_failover_times_are_reported_separately(self) -> None:
        found = evaluate_with_defaults([correct_observation(trial) for trial in exhaustive_trials(3)], ps=[0.3])
        gaps = clusters.summarize_failover([0.5, 0.4, 0.9])
        assert gaps == {"rounds": 3, "median": 0.5, "p99": 0.9, "worst": 0.9}
        assert clusters.summarize_failover([]) is None

        line = "failover, measured apart: no write for 0.50 s (median of 3), p99 0.90 s, worst 0.90 s"
        assert line in summary_lines(document_of(found, failover_s=gaps))
        document = document_of(found, failover_s=gaps)
        assert "0.50 s (median of 3)" in render_page(document)
