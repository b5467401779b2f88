"""Measures which lines of the store the simulator's seeds reach, and lists the functions that none enters.

    python -m tests.tools.simulator_coverage [--seeds 500] [--seed 0] [--jobs 2] [--lines]

The exit code is 1 if a seed fails, or if less than 80% of the lines of the Redis server's core are reached: that is
kvstore/redis without its commands, Lua, and the client that imports use.
"""

import argparse
import ast
import multiprocessing
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from coverage import Coverage

_STORE: Final = Path(__file__).resolve().parents[2] / "kvstore"
_PACKAGES: Final = ("node", "state", "redis")
_CORE_PERCENT_MIN: Final = 80


class _Module(NamedTuple):
    path: Path
    statements: set[int]
    missed: set[int]


def _coverage() -> Coverage:
    return Coverage(data_file=None, config_file=False, include=[f"{_STORE / package}/*" for package in _PACKAGES])


def _measure(seeds: range) -> tuple[dict[str, list[int]], list[str]]:
    """The lines that `seeds` execute, by file, and their failures. Needs a process that has not imported the store."""
    coverage = _coverage()
    with coverage.collect():
        from kvjepsen.simulator.run import campaign

        failures = [f"seed {each.seed}: {each.problem}" for each in campaign(seeds, members=True) if each.problem]
    data = coverage.get_data()
    return {name: data.lines(name) or [] for name in data.measured_files()}, failures


def _functions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, range]]:
    """Each function and method, with the lines of its body."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.ClassDef):
            yield from _functions(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, range(node.body[0].lineno, (node.end_lineno or 0) + 1)


def _unreached_functions(module: _Module) -> list[str]:
    bodies = _functions(ast.parse(module.path.read_text(encoding="utf-8")))
    return [name for name, body in bodies if (own := module.statements.intersection(body)) and own <= module.missed]


def _percent(modules: list[_Module]) -> float:
    return 100 - 100 * sum(len(each.missed) for each in modules) / sum(len(each.statements) for each in modules)


def _is_redis_core(path: Path) -> bool:
    package, part, *_ = path.relative_to(_STORE).parts
    return package == "redis" and part not in ("commands", "lua", "client.py")


def _report(coverage: Coverage, *, lines: bool) -> float:
    """Print what was not reached. Returns the percentage of the Redis server's core that was."""
    modules = []
    for path in (path for package in _PACKAGES for path in sorted((_STORE / package).rglob("*.py"))):
        _, statements, _, missed, missed_text = coverage.analysis2(str(path))
        modules.append(module := _Module(path, set(statements), set(missed)))
        if missed:
            detail = missed_text if lines else ", ".join(_unreached_functions(module))
            print(f"{_percent([module]):3.0f}% {path.relative_to(_STORE)}  {detail}".rstrip())
    for package in _PACKAGES:
        print(f"{package}/: {_percent([each for each in modules if each.path.is_relative_to(_STORE / package)]):.1f}%")
    return _percent([each for each in modules if _is_redis_core(each.path)])


def main() -> int:
    """Run the seeds and print the report. Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=500, help="number of runs")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first run")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--lines", action="store_true", help="list the missed lines in place of the functions")
    options = parser.parse_args()
    shares = [range(options.seed + job, options.seed + options.seeds, options.jobs) for job in range(options.jobs)]
    coverage, failures = _coverage(), list[str]()
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(options.jobs, mp_context=context, max_tasks_per_child=1) as pool:
        for executed, failed in pool.map(_measure, shares):
            coverage.get_data().add_lines(executed)
            failures += failed
    core_percent = _report(coverage, lines=options.lines)
    print(f"core of redis/: {core_percent:.1f}% in {options.seeds} seeds; {_CORE_PERCENT_MIN}% are required")
    for failure in failures:
        print(failure)
    return int(bool(failures) or core_percent < _CORE_PERCENT_MIN)


if __name__ == "__main__":
    sys.exit(main())
