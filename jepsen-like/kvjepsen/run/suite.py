"""A suite: every scenario for a number of rounds, each round with different seeds. It writes:

    OUT/NAME-SEED/      the files of one run
    OUT/summary.json    totals over all runs

A run that already has a results.json is skipped, so an interrupted suite resumes where it stopped.
"""

import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from kvjepsen.folders import is_own_output, require_absent
from kvjepsen.report.results import HISTORY, RESULTS
from kvjepsen.run import runner
from kvjepsen.run.plan import Plan, read_scenario
from kvjepsen.run.setup import SetupFailed

SUMMARY: Final = "summary.json"
POWER_LOSSES: Final = ("power",)

_SEEDS_PER_ROUND: Final = 1_000
_FILES_OF_AN_INTERRUPTED_RUN: Final = (HISTORY, "cluster", "webhooks")


@dataclass
class Summary:
    """Totals over all runs of a suite. `unexpected` lists the folders of the runs with an unexpected verdict.

    `incomplete` has the reason for each run whose set-up failed. Such a run leaves no results, so it is tried again.
    """

    runs: int = 0
    seconds: float = 0.0
    operations: Counter[str] = field(default_factory=Counter)
    keys: int = 0
    undecided: int = 0
    verdicts: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    nodes: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)
    unexpected: list[str] = field(default_factory=list)
    incomplete: dict[str, str] = field(default_factory=dict)

    def add(self, name: str, document: dict[str, Any]) -> None:
        """Add a run, given its results.json."""
        self.runs += 1
        self.seconds += document["seconds"]
        for outcome in ("ok", "fail", "info"):
            self.operations[outcome] += document["operations"][outcome]
        for check in document["checks"]:
            if check["check"] == "linearizable":
                self.keys += check["counts"]["keys"]
                self.undecided += check["counts"]["undecided"]

        self.verdicts[document["verdict"]] += 1
        self.faults.update(fault["fault"] for fault in document["faults"])
        self.nodes[str(len(document["nodes"]))] += 1
        self.skipped.update(skipped["fault"] for skipped in document["skipped"])
        if document["verdict"] != document["expected"]:
            self.unexpected.append(name)

    def to_json(self) -> dict[str, Any]:
        """Return the contents of summary.json."""
        return {
            "runs": self.runs,
            "seconds": round(self.seconds),
            "operations_checked": self.operations.total(),
            "operations": dict(self.operations),
            "keys": self.keys,
            "keys_unknown": self.undecided,
            "keys_unknown_share": round(self.undecided / self.keys, 6) if self.keys else 0.0,
            "verdicts": dict(self.verdicts),
            "injections": self.faults.total(),
            "kinds": len(self.faults),
            "power_losses": sum(self.faults[name] for name in POWER_LOSSES),
            "faults": dict(sorted(self.faults.items())),
            "nodes": dict(sorted(self.nodes.items())),
            "skipped": dict(sorted(self.skipped.items())),
            "unexpected": self.unexpected,
            "incomplete": list(self.incomplete),
        }

    def write(self, out: Path) -> None:
        """Write summary.json into the folder `out`."""
        (out / SUMMARY).write_text(json.dumps(self.to_json(), indent=1) + "\n")


def suite_plans(names: Sequence[str], rounds: int, overrides: dict[str, Any]) -> Iterator[tuple[str, Plan]]:
    """Yield (folder name, plan) for every run, with different seeds in each round. Raises BadPlan."""
    for round_number in range(rounds):
        for name in names:
            plan = read_scenario(name, overrides)
            seed = plan.seed + round_number * _SEEDS_PER_ROUND
            yield f"{Path(name).stem}-{seed}", msgspec.structs.replace(plan, seed=seed)


def run_suite(
    out: Path,
    wanted: Sequence[tuple[str, Plan]],
    *,
    each: Callable[[str, dict[str, Any]], None] = lambda name, document: None,
    on_status: Callable[[runner.Status], None] = lambda status: None,
    log: Callable[[str], None] = lambda line: None,
) -> Summary:
    """Execute the missing runs in order. `each` is called for every run, including those that already existed.

    Raises BadFolder.
    """
    if not is_own_output(out / SUMMARY, '"operations_checked"'):
        require_absent(out, SUMMARY)

    summary = Summary()
    for name, plan in wanted:
        folder = out / name
        if (folder / RESULTS).exists():
            document = json.loads((folder / RESULTS).read_text())
        elif missing := runner.missing_package(plan):
            log(f"{name} is left out: {missing}")
            continue
        else:
            _delete_interrupted_run(folder)
            try:
                document = runner.run(plan, folder, on_status=on_status, log=log).document
            except SetupFailed as error:
                summary.incomplete[name] = str(error)
                summary.write(out)
                continue

        summary.add(name, document)
        each(name, document)
        summary.write(out)
    return summary


def _delete_interrupted_run(folder: Path) -> None:
    if folder.is_dir():
        others = sorted(path.name for path in folder.iterdir() if path.name not in _FILES_OF_AN_INTERRUPTED_RUN)
        require_absent(folder, *others)
        shutil.rmtree(folder, ignore_errors=True)
