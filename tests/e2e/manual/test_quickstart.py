"""The quickstart prints what the README shows, fails on any mismatch, and leaves its cluster running."""

import re
import shlex

import pytest
from click.testing import CliRunner

from kvcli import quickstart
from kvcluster.lifecycle import destroy
from kvcluster.supervisor import Cluster
from kvjepsen.odds.plan import LEVELS
from kvjepsen.odds.results import Observation
from tests.support.commands import run_module
from tests.support.pages import blocks

(SHOWN,) = (block.text for block in blocks("README.md") if block.text.startswith("1. Import"))


def without_import_figures(text):
    """They depend on the version of Python, the election and the machine."""
    text = re.sub(r" *This machine is busy.*\n", "", text)
    text = re.sub(r"(?<=\d failed) \(.*\)", "", text)  # the error codes, if the machine has stalled
    return re.sub(r"(Wrote|In flight) .*", lambda line: re.sub(r"\d+([.,]\d+)*", "N", line[0]), text)


@pytest.fixture
def observations():
    """Those of a correct cluster, by the number of nodes that were down."""
    served = [("one", "quorum", "all"), ("one", "quorum"), ("one",), ()]
    return [
        Observation(
            trial,
            "n1",
            {level: "acknowledged" if level in served[len(trial.failed)] else "refused" for level in LEVELS},
        )
        for trial in quickstart.TRIALS
    ]


def test_the_readme_shows_the_tables_of_a_correct_cluster(observations):
    assert list(quickstart.mismatches(observations)) == []
    for lines in (quickstart.trial_lines(observations), quickstart.odds_lines(observations)):
        assert "\n   ".join(lines) in SHOWN


@pytest.mark.parametrize("down", range(4))
@pytest.mark.parametrize("level", LEVELS)
def test_any_other_outcome_is_a_mismatch_and_changes_the_odds(observations, down, level):
    observations[down].outcomes[level] = "unknown" if observations[down].served(level) else "acknowledged"

    assert f"with {down} down" in next(quickstart.mismatches(observations))
    assert "".join(quickstart.trial_lines(observations)).count("WRONG") == 1
    assert "\n   ".join(quickstart.odds_lines(observations)) not in SHOWN


def test_a_lost_pending_write_is_a_mismatch(observations):
    observations[2].wrong.append("it is gone")
    assert list(quickstart.mismatches(observations)) == ["it is gone"]
    assert "arrived" not in "".join(quickstart.trial_lines(observations))


def test_one_trial_leaves_the_leader_alone():
    assert [len(trial.failed) for trial in quickstart.TRIALS if not trial.leader_failed] == [0, 2]


def test_late_requests_are_mentioned_and_are_no_mismatch(observations):
    observations[2].late = True
    assert "This machine is busy" in "".join(quickstart.trial_lines(observations))
    assert list(quickstart.mismatches(observations)) == []


def test_a_directory_that_cannot_be_created_gives_a_message(tmp_path):
    (tmp_path / "file").touch()

    done = CliRunner().invoke(quickstart.main, ["--dir", f"{tmp_path}/file/cluster"], catch_exceptions=False)

    assert done.exit_code == 8
    assert f"cannot start a cluster in {tmp_path}/file/cluster: " in done.stderr


@pytest.mark.long
def test_the_quickstart_prints_what_the_readme_shows_on_a_new_and_on_a_reused_cluster(tmp_path):
    directory = tmp_path / "cluster"
    try:
        for _ in range(2):
            done = run_module("kvcli.quickstart", "--dir", str(directory), timeout_s=300)
            assert done.returncode == 0, done.stderr
            steps, _, advice = done.stdout.partition("\nPassed in")
            assert without_import_figures(steps).strip() == without_import_figures(SHOWN).strip()
            assert f"cluster down --purge --dir {shlex.quote(str(directory))}" in advice

            cluster = Cluster.open(directory)
            assert [cluster.state(name) for name in cluster.topology.names] == ["running"] * 3
    finally:
        destroy(directory)
