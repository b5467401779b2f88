"""In every mode of the harness, nodes that cannot start give the verdict `incomplete`, with the whole reason."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from kvcli import main
from kvcluster.supervisor import NodeExited
from kvjepsen import crashloop, directed
from kvstore.testing import OutOfTime, SimCluster

REASON = f"n1 exited; its log ends:\n{'a long line ' * 50}\nno space left"


@pytest.fixture(autouse=True, params=[NodeExited("n1", REASON), OSError(REASON)], ids=["node", "machine"])
def _nodes_cannot_start(request, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("kvcluster.lifecycle.bring_up", Mock(side_effect=request.param))
    monkeypatch.setattr(SimCluster, "start_all", Mock(side_effect=OutOfTime(REASON)))


@pytest.mark.parametrize(
    "options",
    ["", "--failovers 1", "--over-time 5", "--simulate", "--simulate --over-time 5", "--simulate --combinations 1"],
)
def test_odds_are_incomplete_and_the_folder_stores_nothing(options, capsys):
    assert main.run(f"chaos odds --nodes 3 --jobs 1 --out out {options}".split()) == 5
    assert REASON in capsys.readouterr().err
    assert REASON in Path("out/odds.html").read_text(encoding="utf-8")
    assert json.loads(Path("out/odds.json").read_text())["verdict"] == "incomplete"
    assert len(Path("out/trials.jsonl").read_text().splitlines()) == 1


def test_run_is_incomplete(capsys):
    assert main.run(["chaos", "run", "-o", "json"]) == 5
    document = json.loads(capsys.readouterr().out)
    assert document["verdict"] == "incomplete"
    assert REASON in document["problem"]


def test_suite_continues_and_lists_the_incomplete_runs(capsys):
    assert main.run(["chaos", "suite", "split", "leases"]) == 5
    assert capsys.readouterr().err.count(REASON) == 2
    summary = json.loads(Path("chaos-suite/summary.json").read_text())
    assert (len(summary["incomplete"]), summary["unexpected"]) == (2, [])


@pytest.mark.parametrize("program", [crashloop, directed])
def test_standalone_program_is_incomplete(program):
    done = CliRunner().invoke(program.main)
    assert (done.exit_code, done.stdout) == (5, f"incomplete: could not set up the cluster: {REASON}\n")
