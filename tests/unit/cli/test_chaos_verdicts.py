"""`kv chaos` claims no more on the terminal than it has tested."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

from kvcli.commands.chaos_run import print_excuses
from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.running.run import Result
from tests.support.cli.command_tree import kv
from tests.support.harness.chaos_runs import write_run


def test_interrupted_simulation_has_not_passed(monkeypatch):
    monkeypatch.setattr("kvcli.commands.chaos._collect_results", Mock(side_effect=KeyboardInterrupt))
    code, shown = kv("chaos", "simulate", "--seeds", "1")
    assert (code, shown.splitlines()[0]) == (130, "Interrupted: no verdict after 0 runs")


def test_summary_of_a_simulation_counts_the_excuses(monkeypatch):
    result = Result(seed=0, problem=None, trace_hash="", simulated_s=1.0, excuses={"lost_disk": 3})
    monkeypatch.setattr("kvjepsen.simulator.running.campaigns.simulate", Mock(return_value=result))
    _, shown = kv("chaos", "simulate", "--seeds", "2")
    assert " ".join(shown.split()).endswith("docs/concepts/level-one.md#exceptions 6 write at one lost with its disk")

    _, shown = kv("chaos", "simulate", "--seeds", "2", "-o", "json")
    assert json.loads(shown)["excuses"] == {"lost_disk": 6}


def test_summary_lists_limits_apart_from_skipped_checks(monkeypatch):
    result = Result(seed=0, problem=None, trace_hash="", simulated_s=1.0, excuses={"copy_load": 8, "old_role": 3})
    monkeypatch.setattr("kvjepsen.simulator.running.campaigns.simulate", Mock(return_value=result))

    _, shown = kv("chaos", "simulate", "--seeds", "1")

    _, limits, skips = (" ".join(table.split()) for table in shown.split("\n\n"))
    assert limits.startswith("documented limits that were met")
    assert limits.endswith("auth.md#when-a-change-takes-effect 3 revoked role used at level one on a lagging node")
    assert skips.startswith("checks that were skipped")
    assert skips.endswith("docs/concepts/levels.md#what-is-not-promised 8 checks left out because of a disk copy")


def test_every_excuse_fits_a_terminal(capsys):
    print_excuses({excuse.name.lower(): 1_000_000 for excuse in Excuse})

    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80


def test_run_names_the_faults_that_it_never_injected(monkeypatch, tmp_path, capsys):
    document = json.loads((write_run(tmp_path, "stale") / "results.json").read_text())
    document |= {"not_reached": ["pause", "kill"], "skipped": [{"fault": "disk-full", "why": "it needs root"}]}
    result = SimpleNamespace(document=document, verdict=document["verdict"], directory=tmp_path)
    monkeypatch.setattr("kvjepsen.run.runner.run", Mock(return_value=result))

    kv("chaos", "run", "--out", str(tmp_path / "new"))
    messages = capsys.readouterr().err
    assert "never injected: pause, kill, because the run ended first" in messages
    assert "never injected: disk-full, because it needs root" in messages


def test_summary_of_a_real_run_counts_the_excuses(monkeypatch, tmp_path):
    document = json.loads((write_run(tmp_path, "stale") / "results.json").read_text())
    document["excuses"] = {"popped_twice": 2}
    result = SimpleNamespace(document=document, verdict=document["verdict"], directory=tmp_path)
    monkeypatch.setattr("kvjepsen.run.runner.run", Mock(return_value=result))

    _, shown = kv("chaos", "run", "--out", str(tmp_path / "new"))
    assert "#pops 2 job taken again after a fault" in " ".join(shown.split())


def test_summary_of_a_real_run_says_what_its_counts_count(monkeypatch, tmp_path):
    document = json.loads((write_run(tmp_path, "stale") / "results.json").read_text())
    document["checks"][0] |= {"check": "events", "counts": {"published": 1_200, "given": 173, "again": 24}}
    result = SimpleNamespace(document=document, verdict=document["verdict"], directory=tmp_path)
    monkeypatch.setattr("kvjepsen.run.runner.run", Mock(return_value=result))

    _, shown = kv("chaos", "run", "--out", str(tmp_path / "new"))
    assert "published: 1,200, delivered: 173, redelivered: 24" in shown


def test_passed_is_followed_by_what_was_not_tested(monkeypatch, tmp_path):
    document = json.loads((write_run(tmp_path, "stale") / "results.json").read_text())
    document |= {"verdict": "passed", "not_planned": ["power", "reset"], "not_reached": ["kill"], "skipped": []}
    document["checks"] = [{"workload": "lease", "check": "lease", "verdict": "unknown", "counts": {}, "findings": []}]
    result = SimpleNamespace(document=document, verdict="passed", directory=tmp_path)
    monkeypatch.setattr("kvjepsen.run.runner.run", Mock(return_value=result))

    _, shown = kv("chaos", "run", "--out", str(tmp_path / "new"))

    assert shown.splitlines()[-3:] == [
        "not tested, checks with nothing to judge: lease/lease",
        "not tested, faults not injected: kill",
        "not tested, faults not planned: power, reset",
    ]


def test_run_says_how_its_nodes_differ_and_what_they_could_not_do(monkeypatch, tmp_path):
    document = json.loads((write_run(tmp_path, "stale") / "results.json").read_text())
    document |= {"verdict": "passed", "not_planned": [], "not_reached": [], "not_applied": ["held disks"]}
    document["changed_settings"] = [{"name": "log_keep_bytes", "value": 65_536, "default": 8 << 20}]
    result = SimpleNamespace(document=document, verdict="passed", directory=tmp_path)
    monkeypatch.setattr("kvjepsen.run.runner.run", Mock(return_value=result))

    _, shown = kv("chaos", "run", "--out", str(tmp_path / "new"))

    assert shown.splitlines()[-2:] == [
        "not tested, without the fault agent: held disks",
        "unlike a user's nodes: log_keep_bytes=65536",
    ]
