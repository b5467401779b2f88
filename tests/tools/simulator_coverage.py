"""Measures which branches of the store the simulator executes, and lists the functions that no seed enters.

    python -m tests.tools.simulator_coverage [--seeds 250] [--seed 0] [--jobs 2] [--lines] [--only 7,12] [PATH ...]

Three of five seeds run with `--members`, as do all that `--only` names. The exit code is 1 if a seed fails, or if 250
seeds or more miss a goal, or its floor if it has one.
"""

import argparse
import json
import multiprocessing
import sys
import tempfile
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from coverage import Coverage

_STORE: Final = Path(__file__).resolve().parents[2] / "kvstore"
_SEEDS: Final = 250


class _Goal(NamedTuple):
    """The share of the branches, or lines, in `folders` that the seeds must execute."""

    folders: tuple[str, ...]
    percent: int
    unit: str = "branches"
    without: tuple[str, ...] = ()
    floor: int | None = None


_GOALS: Final = (
    # About 2.5% of these branches need a broken safety rule or a malformed message, which no passing run has.
    _Goal(("raft/",), percent=95, floor=93),
    _Goal(("node/",), percent=85),
    _Goal(("node/snapshots/", "node/backups/", "node/recovery/"), percent=75),
    _Goal(("state/",), percent=80),
    _Goal(("storage/",), percent=75),
    _Goal(("auth/", "service/"), percent=60),
    _Goal(("redis/",), percent=80, unit="lines", without=("redis/commands/", "redis/lua/", "redis/client.py")),
)
_FOLDERS: Final = tuple(folder for goal in _GOALS for folder in goal.folders)


def _coverage(paths: Sequence[str]) -> Coverage:
    patterns = [f"{_STORE}/{path}{'*' * path.endswith('/')}" for path in paths]
    return Coverage(data_file=None, config_file=False, branch=True, include=patterns)


def _measure(runs: list[tuple[int, bool]], paths: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """The arcs that `runs` execute, by file, and their failures. Needs a process that has not imported the store."""
    coverage = _coverage(paths)
    failures = []
    with coverage.collect():
        from kvjepsen.simulator.running.campaigns import campaign, replay_command

        for seed, members in runs:
            (result,) = campaign([seed], members=members)
            if result.problem:
                failures.append(f"{replay_command(seed, members=members)}: {result.problem}")

    data = coverage.get_data()
    return {name: data.arcs(name) or [] for name in data.measured_files()}, failures


def _modules(coverage: Coverage, paths: tuple[str, ...]) -> dict[str, Any]:
    """The entries of coverage's JSON report by their path in the store, with modules that were never imported."""
    files = [str(file) for file in _STORE.rglob("*.py") if str(file.relative_to(_STORE)).startswith(paths)]
    with tempfile.NamedTemporaryFile() as report:
        coverage.json_report(files, outfile=report.name)
        entries = json.load(report)["files"]
    return {str(Path(name).resolve().relative_to(_STORE)): entry for name, entry in entries.items()}


def _percent(modules: Iterable[Any], unit: str = "branches") -> float:
    summaries = [module["summary"] for module in modules]
    covered: int = sum(each[f"covered_{unit}"] for each in summaries)
    total: int = covered + sum(each[f"missing_{unit}"] for each in summaries)
    return 100 * covered / total if total else 100.0


def _print_gaps(path: str, module: Any, *, lines: bool) -> None:
    functions = module["functions"].items()
    gaps = [name for name, each in functions if name and each["missing_lines"] and not each["executed_lines"]]
    if lines:
        gaps += [f"{source}>{target if target > 0 else 'exit'}" for source, target in module["missing_branches"]]
    if gaps or module["missing_branches"]:
        print(f"{_percent([module]):3.0f}% {len(module['missing_branches']):4} missed  {path}  {', '.join(gaps)}")


def _print_goal(goal: _Goal, modules: dict[str, Any]) -> bool:
    """Print the row of `goal`, and return whether it passes."""
    paths = [path for path in modules if path.startswith(goal.folders) and not path.startswith(goal.without)]
    percent = _percent((modules[path] for path in paths), goal.unit)
    without = f" (without {', '.join(goal.without)})" if goal.without else ""
    print(f"{', '.join(goal.folders):16}{percent:5.1f}% of the {goal.unit}, goal {goal.percent}%{without}")
    return percent >= (goal.floor or goal.percent)


def main() -> int:
    """Run the seeds and print the report. Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=_SEEDS, help="number of runs")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first run")
    parser.add_argument("--only", metavar="SEED,...", help="run these seeds instead")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--lines", action="store_true", help="also list the missed branches by their lines")
    parser.add_argument("paths", nargs="*", metavar="PATH", help="measure only this, such as raft/ or node/node.py")
    options = parser.parse_args()

    if options.only:
        runs = [(int(seed), True) for seed in options.only.split(",")]
    else:
        runs = [(options.seed + number, number < options.seeds * 3 / 5) for number in range(options.seeds)]
    paths = tuple(options.paths) or _FOLDERS
    coverage = _coverage(paths)
    failures = list[str]()

    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(options.jobs, mp_context=context, max_tasks_per_child=1) as pool:
        for job in [pool.submit(_measure, runs[first :: options.jobs], paths) for first in range(options.jobs)]:
            arcs, failed = job.result()
            coverage.get_data().add_arcs(arcs)
            failures += failed

    modules = _modules(coverage, paths)
    for path, module in sorted(modules.items()):
        _print_gaps(path, module, lines=options.lines)
    met = [_print_goal(goal, modules) for goal in _GOALS if all(folder.startswith(paths) for folder in goal.folders)]
    for failure in failures:
        print(failure)
    return int(bool(failures) or (len(runs) >= _SEEDS and not all(met)))


if __name__ == "__main__":
    sys.exit(main())
