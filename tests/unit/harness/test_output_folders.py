"""No program of the harness replaces or deletes a user's file in the folder that it is given."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from kvcli import main
from kvjepsen import crashloop, directed
from kvjepsen.run.plan import read_scenario
from kvjepsen.simulator.running.campaigns import write_report

ODDS = "odds --nodes 1 --simulate --jobs 1"
RUN_FOLDER = f"split-{read_scenario('split', {}).seed}"


@pytest.fixture(autouse=True)
def _no_nodes(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvcluster.lifecycle.bring_up", Mock(side_effect=OSError("no nodes")))


def create(name, text="mine"):
    path = Path("out", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


@pytest.mark.parametrize("text", ["one line", "two\nlines"])
@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("run", "report.html"),
        ("suite split", "summary.json"),
        ("suite split", f"{RUN_FOLDER}/notes.txt"),
        (ODDS, "trials.jsonl"),
        (ODDS, "odds.svg"),
        (f"{ODDS} --combinations 1", "odds.html"),
    ],
)
def test_command_refuses_the_folder(command, name, text):
    path = create(name, text)
    assert main.run(f"chaos {command} --out out".split()) == 2
    assert path.read_text() == text


@pytest.mark.parametrize(
    ("program", "name"), [(crashloop, "results.json"), (crashloop, "cluster/cluster.json"), (directed, "cluster.json")]
)
def test_standalone_program_refuses_the_folder(program, name):
    path = create(name)
    done = CliRunner().invoke(program.main, ["--dir", "out"])
    assert (done.exit_code, path.read_text()) == (2, "mine")


def test_suite_replaces_its_own_summary_and_interrupted_run():
    for _ in range(2):
        log = create(f"{RUN_FOLDER}/cluster/n1/log")
        assert main.run(["chaos", "suite", "split", "--out", "out"]) == 5
        assert not log.exists()


@pytest.mark.long
def test_trace_of_a_simulation_gets_another_name():
    path = create("seed-0.txt")
    for _ in range(2):
        assert write_report(0, path.parent, runs_max=1).name == "seed-0-trace.txt"
    assert path.read_text() == "mine"
