"""A pytest plugin that measures which tests cover which lines, and then tries mutants. It saves each step's result."""

import hashlib
import importlib
import json
import multiprocessing
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

from tests.mutation.mutants import Mutant, all_functions, plant
from tests.mutation.trials import TimedTest, find_killer, measure_coverage


class Results:
    """A folder of JSON values by name."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder

    def __contains__(self, name: str) -> bool:
        return (self._folder / name).exists()

    def __getitem__(self, name: str) -> Any:
        return json.loads((self._folder / name).read_bytes())

    def __setitem__(self, name: str, value: Any) -> None:
        partial_file = self._folder / f"{name}.partial"
        partial_file.write_text(json.dumps(value), encoding="utf-8")
        partial_file.replace(self._folder / name)


def quickest_first(tests: Iterable[TimedTest], budget_s: float) -> list[TimedTest]:
    """The quickest tests until `budget_s` is used up. Files share it equally, so that one cannot crowd out the rest."""
    spent_s = defaultdict(float)
    ranks = {}
    for test in sorted(tests, key=lambda test: test.seconds):
        spent_s[test.item.path] += test.seconds
        ranks[test] = spent_s[test.item.path]

    chosen = []
    for test in sorted(ranks, key=ranks.get):
        if budget_s <= 0:
            break
        chosen.append(test)
        budget_s -= test.seconds
    return chosen


def _module_name(path: Path) -> str:
    """Leaves out a top folder that is not a package, such as `cli/`."""
    parts = path.with_suffix("").parts
    return ".".join(parts if Path(parts[0], "__init__.py").exists() else parts[1:])


@dataclass(eq=False)
class Campaign:
    """Tries the mutants `to_try` in `jobs` processes, and starts nothing after the monotonic time `deadline`.

    `coverage` has the lines of `all_mutants` that tests cover, by the digest of their file. `verdicts` are by mutant.
    """

    all_mutants: Sequence[Mutant]
    to_try: Sequence[Mutant]
    coverage: Results
    verdicts: Results
    budget_s: float
    jobs: int
    deadline: float

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("errors during collection")

        for path in {mutant.path for mutant in self.all_mutants}:
            importlib.import_module(_module_name(path))
        by_path = defaultdict(list)
        for item in session.items:
            by_path[item.path].append(item)
        files = {hashlib.sha256(path.read_bytes()).hexdigest(): items for path, items in by_path.items()}
        self._run(partial(self._measure, name, items) for name, items in files.items() if name not in self.coverage)

        if missing := sum(name not in self.coverage for name in files):
            print(f"The coverage of {missing} of {len(files)} test files is still to be measured.")
        else:
            covering = self._covering_tests(files, {item.nodeid: item for item in session.items})
            # Found before forking: a child that visits every object copies all of the memory.
            functions = defaultdict(list)
            for function in all_functions():
                functions[function.__code__.co_filename].append(function)
            self._run(
                partial(self._try, mutant, covering[mutant.line_id], functions[str(mutant.path.absolute())])
                for mutant in self.to_try
            )
        return True

    def _measure(self, name: str, items: Sequence[pytest.Item]) -> None:
        self.coverage[name] = measure_coverage(items, self.all_mutants)

    def _covering_tests(self, files: Iterable[str], items: dict[str, pytest.Item]) -> dict[int, list[TimedTest]]:
        covering = {mutant.line_id: [] for mutant in self.to_try}
        for name in files:
            for test, seconds, line_ids in self.coverage[name]:
                if test in items:  # its parameters may come from another file, which has changed
                    for line_id in covering.keys() & line_ids:
                        covering[line_id].append(TimedTest(items[test], seconds))
        return covering

    def _try(self, mutant: Mutant, covering: Sequence[TimedTest], functions: Sequence[FunctionType]) -> None:
        tests = quickest_first(covering, self.budget_s)
        killer = find_killer(tests, partial(plant, mutant, functions))
        self.verdicts[mutant.id] = {"killer": killer, "tried": len(tests), "covering": len(covering)}
        print(mutant.id, f"caught by {killer}" if killer else "survived", flush=True)

    def _run(self, steps: Iterable[Callable[[], None]]) -> None:
        running = {}
        for step in steps:
            if len(running) == self.jobs:
                running.pop(wait(running)[0]).join()
            if time.monotonic() >= self.deadline:
                break

            process = multiprocessing.get_context("fork").Process(target=step)
            process.start()
            running[process.sentinel] = process

        for process in running.values():
            process.join()
