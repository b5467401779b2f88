"""The formal models in `models/`, checked by Spin. The head of each says which code it describes.

A failure prints the path of a directory. To see the steps that lead to it, run `spin -t -p -g MODEL.pml` there, with
the same `-D` options.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

MODELS = Path(__file__).parent / "models"
MISSING = [program for program in ("spin", "gcc") if shutil.which(program) is None]

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {' and '.join(MISSING)}: run cluster/install-extras.sh"),
]


def verify(directory: Path, model: str, *definitions: str, depth_max: int = 10_000) -> str:
    """Build Spin's verifier for `model` with these macros, run it, and return its report."""
    shutil.copy(MODELS / f"{model}.pml", directory)
    for command in (
        ["spin", *(f"-D{each}" for each in definitions), "-a", f"{model}.pml"],
        ["gcc", "-O1", "-w", "-DSAFETY", "-DNOREDUCE", "-DMEMLIM=1024", "-o", "pan", "pan.c"],
    ):
        built = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        assert built.returncode == 0, built.stdout + built.stderr

    # Its exit code is 0 whatever it finds.
    run = subprocess.run(["./pan", f"-m{depth_max}"], cwd=directory, capture_output=True, text=True, check=False)
    return f"{directory}\n{run.stdout}{run.stderr}"


def is_exhaustive(report: str) -> bool:
    """Whether every state was visited. Spin also reports "errors: 0" for a search that it has cut short."""
    cut_short = ("Search not completed", "max search depth too small", "out of memory", "MEMLIM")
    return "Full statespace search" in report and not any(warning in report for warning in cut_short)


@pytest.mark.parametrize(
    ("model", "bounds"),
    [
        pytest.param("level_one", (), id="level_one"),
        pytest.param("expiry_clock", (), id="expiry_clock"),
        pytest.param("expiry_clock", ("OUTAGES=1", "RESTARTS=3"), id="expiry_clock with restarts"),
    ],
)
def test_model_has_no_violation_in_any_state(tmp_path, model, bounds):
    report = verify(tmp_path, model, *bounds)
    assert is_exhaustive(report), report
    assert re.search(r"\berrors: 0\b", report), report

    # A check in a step that is never taken would hold for nothing. Only the ends of the endless loops are unreached.
    unreached = re.findall(r'\.pml:\d+, state \d+, "(.*)"', report)
    assert set(unreached) == {"-end-"}, report


@pytest.mark.parametrize(
    ("model", "bug", "violated"),
    [
        ("level_one", "STAMP_OF_ENTRY", "not_lost"),
        ("level_one", "STORED_STAMP", "not_lost"),
        ("level_one", "STAMP_OF_RECORD", "not_lost"),
        ("level_one", "FLOOR", "not_lost"),
        ("level_one", "NO_TOMBSTONE", "not_undone"),
        ("expiry_clock", "LOG_OVER_ESTIMATE", "loss_recorded"),
        ("expiry_clock", "ENTRY_OVER_READING", "not_set_back"),
        ("expiry_clock", "ANY_TERM", "never_early"),
        ("expiry_clock", "ALWAYS_CURRENT", "loss_recorded"),
    ],
)
def test_variant_with_a_bug_is_rejected(tmp_path, model, bug, violated):
    report = verify(tmp_path, model, bug)
    assert f"assertion violated {violated} " in report, report


def test_search_that_is_cut_short_does_not_count_as_exhaustive(tmp_path):
    report = verify(tmp_path, "level_one", depth_max=20)
    assert "errors: 0" in report
    assert not is_exhaustive(report)
