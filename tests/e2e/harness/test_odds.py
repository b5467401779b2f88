"""`kv chaos odds` on real clusters: failing subsets of nodes, random failures over time, and faulty stores that it must
detect.
"""

import json
import os
from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from kvcli.main import cli
from kvjepsen.odds.clusters import real_cluster_factory
from kvjepsen.odds.plan import LEVELS, Trial, exhaustive_trials
from kvjepsen.odds.results import Results
from kvjepsen.odds.scheduler import run_trials
from tests.support.long_cases import long_after
from tests.support.steady import wait_for

MARKER_VARIABLE = "KVJEPSEN_ODDS_TEST"

# With one of two nodes down, exactly half are alive: the survivor has neither a majority nor a leader.
TIE_TRIALS = [Trial(2, ("n1",), leader_failed=True), Trial(2, ("n2",), leader_failed=False)]


def leftover_processes() -> list[str]:
    """The command lines of the processes that descend from clusters of this test process."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            command = path.read_text(errors="replace")
            # Nodes and proxies are modules of ours; the variables of other programs are not read.
            if "\0-m\0kv" not in command:
                continue
            if f"{MARKER_VARIABLE}={os.getpid()}".encode() in (path.parent / "environ").read_bytes().split(b"\0"):
                found.append(command)
    return found


def assert_no_process_is_left() -> None:
    """Nodes and proxies must be gone already. The busy reporter of a killed node ends by itself, a moment later."""
    assert [command for command in leftover_processes() if "busy_reporter_child" not in command] == []
    wait_for(lambda: not leftover_processes())


def run_odds(*arguments: str) -> Result:
    """Run `kv chaos odds` in this process."""
    return CliRunner().invoke(cli, ["chaos", "odds", *arguments], standalone_mode=False)


@pytest.mark.long
def test_all_subsets_of_two_nodes_are_tested_across_a_resumed_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run that exhausts its time budget lists the untested subsets of nodes, and leaves no process behind.

    The next run tests the remaining subsets without repeating any.
    """
    monkeypatch.setenv(MARKER_VARIABLE, str(os.getpid()))
    arguments = ["--nodes", "2", "--fault", "isolate", "--out", str(tmp_path)]

    first = run_odds(*arguments, "--budget", "4", "--jobs", "1")
    assert (first.exception, first.return_value) == (None, 5)
    assert first.stdout.startswith("INCOMPLETE: no time was left for ")
    assert_no_process_is_left()

    before = (tmp_path / "trials.jsonl").read_text().splitlines()
    assert_confirmed(run_odds(*arguments, "--budget", "300", "-o", "json"), tmp_path, "2")
    after = (tmp_path / "trials.jsonl").read_text().splitlines()
    assert after[: len(before)] == before
    assert "--budget 4" not in json.loads((tmp_path / "odds.json").read_text())["command"]


@pytest.mark.parametrize(
    ("nodes", "fault"),
    long_after(1, [("1,2", "kill"), *product("34", ("kill", "pause", "isolate")), ("5", "kill")]),
)
def test_every_subset_matches_the_prediction_for_its_node_count(nodes: str, fault: str, tmp_path: Path) -> None:
    """A second run finds that every subset of nodes has already been tested."""
    arguments = ["--nodes", nodes, "--fault", fault, "--out", str(tmp_path)]
    assert_confirmed(run_odds(*arguments, "--budget", "600", "-o", "json"), tmp_path, nodes)

    again = run_odds(*arguments, "--budget", "1")
    assert (again.exception, again.return_value) == (None, 0)
    assert again.stdout.startswith("CONFIRMED: ")


@pytest.mark.long
def test_layouts_of_three_nodes_are_confirmed(tmp_path):
    done = run_odds("--zones", "2+1,1+1+1", "--zone-p", "0.1%", "--p", "0.1%", "--out", str(tmp_path), "-o", "json")
    assert_confirmed(done, tmp_path, "3")
    assert [row["served"]["quorum"] for row in json.loads(done.stdout)["zone_counts"]] == [0, 2, 2, 2, 2]


def assert_confirmed(done: Result, folder: Path, nodes: str) -> None:
    """Assert that the output and the result folder report a confirmation, and that each subset ran once."""
    assert (done.exception, done.return_value) == (None, 0), done.stderr
    report = json.loads((folder / "odds.json").read_text())
    assert json.loads(done.stdout) == report
    assert (report["verdict"], report["unreached"]) == ("confirmed", [])
    assert {row["protocol"] for row in report["kinds"]} == {"http", "redis", "etcd"}
    assert {row["verdict"] for row in report["kinds"]} == {"confirmed" if int(nodes[-1]) > 2 else "inconclusive"}
    assert all(each["predicted"] == each["observed"] for each in report["subsets"])
    assert len(report["subsets"]) == sum(3 * 2 * (2 ** int(n) - 1) for n in nodes.split(","))
    ids = [line["id"] for line in map(json.loads, (folder / "trials.jsonl").read_text().splitlines()) if "id" in line]
    assert len(set(ids)) == len(ids) == len(report["subsets"]) / 3


@pytest.mark.long
@pytest.mark.parametrize("budget_s", [4, 7, 9])
def test_interrupted_run_leaves_no_process(budget_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The time budget may run out during a trial, or while nodes restart."""
    monkeypatch.setenv(MARKER_VARIABLE, str(os.getpid()))
    done = run_odds("--nodes", "3", "--exhaustive", "--budget", str(budget_s), "-o", "json")
    assert (done.exception, done.return_value) == (None, 5)
    assert json.loads(done.stdout)["unreached"]
    assert_no_process_is_left()


@pytest.mark.long
def test_random_failures_over_time_confirm_the_formulas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(MARKER_VARIABLE, str(os.getpid()))

    done = run_odds(
        "--nodes", "3", "--over-time", "60", "--mttf", "20", "--mttr", "10", "--out", str(tmp_path), "-o", "json"
    )

    assert (done.exception, done.return_value) == (None, 0), done.stderr
    (report,) = json.loads((tmp_path / "odds.json").read_text())["over_time"]
    assert (report["verdict"], report["wrong"]) == ("confirmed", [])
    assert report["failures"] > 0
    assert all(each["up"] > 0 and each["served_while_down"] == 0 for each in report["levels"].values())
    assert report["levels"]["all"]["down"] > 0
    assert_no_process_is_left()


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "level", "trials"),
    [
        ("half-quorum", "quorum", TIE_TRIALS[:1]),
        ("half-quorum", "quorum", TIE_TRIALS),
        ("one-by-leader", "one", TIE_TRIALS),
    ],
    ids=["half-quorum, leader down", "half-quorum, either node down", "one-by-leader"],
)
async def test_trials_detect_a_store_with_a_broken_level(mutant: str, level: str, trials: list[Trial]) -> None:
    results = Results(folder=None, seed=1, fault="kill", simulated=False)
    open_cluster = real_cluster_factory("kill", print, mutant)

    await run_trials(trials, results, open_cluster, jobs=1, budget_s=120)

    assert results.problems == []
    assert len(results.observations) == len(trials)
    for observation in results.observations:
        assert [each for each in LEVELS if observation.mismatch(each)] == [level]
        assert f" at {level.upper()} " in observation.wrong[0]


@pytest.mark.long
@pytest.mark.parametrize(("mutant", "level"), [("half-quorum", "quorum"), ("one-by-leader", "one")])
async def test_broken_level_misses_its_prediction_only_at_that_level(mutant: str, level: str) -> None:
    results = Results(folder=None, seed=1, fault="kill", simulated=False)

    await run_trials(
        exhaustive_trials(4),
        results,
        real_cluster_factory("kill", print, mutant),
        jobs=2,
        budget_s=600,
    )

    assert len(results.observations) == len(exhaustive_trials(4))
    assert {each for observation in results.observations for each in LEVELS if observation.mismatch(each)} == {level}


@pytest.mark.long
async def test_writes_in_flight_detect_a_store_that_applies_them_twice() -> None:
    async with real_cluster_factory("pause", print, "blind-resend")(3) as cluster:
        for number in range(40):  # until the fault meets a write that is replicated and not yet answered
            observation = await cluster.run_trial(Trial(3, ("n1",), leader_failed=True, p=0.1, number=number))
            if any(line.endswith("applied 2 times") for line in observation.wrong):
                return
    pytest.fail("no trial has noticed the mutant")
