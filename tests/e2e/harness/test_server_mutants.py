"""The harness detects each server mutant: a bug that is planted in real nodes."""

from pathlib import Path

import pytest

from kvjepsen import directed
from kvjepsen.mutants.servers import DIRECTED_MUTANTS, MUTANTS
from kvjepsen.run.plan import Plan
from kvjepsen.run.runner import run

SEEDS = (101, 102, 103)


def run_with_mutant(mutant: str, seed: int, seconds: float, out: Path, *, held_disks: bool = True) -> str:
    """Return the verdict of one run against nodes with this mutant."""
    _, spec = MUTANTS[mutant]
    plan = Plan(
        nodes=spec.nodes,
        workloads=spec.workloads,
        faults=spec.faults,
        seconds=seconds,
        seed=seed,
        expected="failed",
        protocols=spec.protocols,
        held_disks=held_disks,
        workers=spec.workers,
        sealed=spec.sealed,
    )
    return run(plan, out, mutant=mutant, log=print).verdict


@pytest.mark.long
@pytest.mark.parametrize("mutant", ["condition-ignored", "watch-ignored"])
def test_broken_compare_and_set_is_detected_through_each_protocol(mutant: str, tmp_path: Path) -> None:
    assert run_with_mutant(mutant, SEEDS[0], seconds=6, out=tmp_path / "out") == "failed"


@pytest.mark.long
@pytest.mark.parametrize("mutant", [name for name in MUTANTS if name not in DIRECTED_MUTANTS])
def test_every_mutant_is_detected_within_three_runs(mutant: str, tmp_path: Path) -> None:
    assert "failed" in (run_with_mutant(mutant, seed, seconds=15, out=tmp_path / f"{seed}") for seed in SEEDS)


@pytest.mark.long
@pytest.mark.parametrize("mutant", ["no-fsync", "seldom-fsync"])
def test_an_fsync_that_is_skipped_is_found_on_real_disks(mutant: str, tmp_path: Path) -> None:
    assert "failed" in (
        run_with_mutant(mutant, seed, seconds=15, out=tmp_path / f"{seed}", held_disks=False) for seed in SEEDS
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "check"), [("unforced-removal", "guards"), ("lost-hints", "survival"), ("unmarked-delete", "survival")]
)
def test_faults_find_a_bug_with_their_own_requests(mutant, check, tmp_path):
    _, spec = MUTANTS[mutant]
    plan = Plan(workloads=spec.workloads, faults=spec.faults, seconds=3)

    checks = run(plan, tmp_path / "out", mutant=mutant, log=print).document["checks"]

    assert [found["check"] for found in checks if found["verdict"] == "invalid"] == [check]


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "times", "verdict", "shown"),
    [
        pytest.param(None, 3, "passed", 0, id="correct nodes"),
        pytest.param("older-term-commit", 1, "failed", 1, id="mutant"),
    ],
)
def test_older_term_entry_is_not_committed_by_counting_replicas(
    mutant: str | None, times: int, verdict: str, shown: int, tmp_path: Path
) -> None:
    outcome = directed.run_on_new_cluster(tmp_path / "cluster", times, mutant, progress=print)
    assert (outcome.verdict, outcome.problem, outcome.shown) == (verdict, None, shown)
