"""`kv chaos odds --fault destroy` on simulated clusters: what survives, and that the trials detect a lossy recovery."""

import json

import pytest

from kvcli import main
from kvjepsen.odds.disk_loss.simulated import simulate_disk_loss
from kvjepsen.odds.disk_loss.trial import DiskLoss, plan_disk_losses
from kvjepsen.odds.simulated import injected

DESTROY = ["chaos", "odds", "--fault", "destroy", "--simulate", "--jobs", "1"]


def wrong_keys(loss, seed=1):
    result = simulate_disk_loss(loss, seed)
    assert result.error is None, loss.id
    return [write.key for write in result.writes if write.promised != write.observed]


def test_three_nodes_lose_a_write_only_with_all_its_disks(tmp_path, capfd):
    assert main.run([*DESTROY, "--nodes", "3", "--out", str(tmp_path)]) == 0
    rows = [line.split() for line in capfd.readouterr().out.splitlines()]
    assert [row[3:] for row in rows[-6:]] == [
        ["restart", "one", "18", "12", "12", "0"],
        ["restart", "quorum", "6", "6", "6", "0"],
        ["restart", "all", "6", "6", "6", "0"],
        ["recover", "one", "18", "6", "6", "0"],
        ["recover", "quorum", "6", "4", "4", "0"],
        ["recover", "all", "6", "6", "6", "0"],
    ]
    assert "must survive" in (tmp_path / "odds.html").read_text(encoding="utf-8")

    finished = (tmp_path / "trials.jsonl").read_bytes()
    assert main.run([*DESTROY, "--nodes", "3", "--out", str(tmp_path), "-o", "json"]) == 0
    assert len(json.loads(capfd.readouterr().out)["disk_losses"]) == 12
    assert (tmp_path / "trials.jsonl").read_bytes() == finished


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("n", [2, 4, 5])
def test_other_sizes_lose_a_write_only_with_all_its_disks(n, seed):
    assert [loss.id for loss in plan_disk_losses(n) if wrong_keys(loss, seed)] == []


def test_recovery_without_the_pending_writes_is_refuted(capfd):
    assert main.run([*DESTROY, "--nodes", "2", "--mutant", "drops-pending"]) == 1
    shown, messages = capfd.readouterr()
    assert shown.startswith("REFUTED: ")
    assert "n2/plain/n1: one/n2 is lost" in messages


def test_recovery_from_the_longest_log_is_refuted():
    # One of the halves keeps the deposed leader.
    halves = [DiskLoss(n=4, encrypted=True, lost=("n1", "n2")), DiskLoss(n=4, encrypted=True, lost=("n3", "n4"))]
    assert [*map(wrong_keys, halves)] == [[], []]
    with injected("longest-log"):
        assert sorted(map(wrong_keys, halves)) == [[], ["quorum/1"]]


@pytest.mark.parametrize("flags", ["--nodes 1", "--nodes 9", "--trials 5", "--over-time 9", "--combinations 1"])
def test_options_of_other_trials_are_refused(flags):
    assert main.run([*DESTROY, *flags.split()]) == 2
