"""Runs collected tests in forked processes, so that imports and collection are paid for only once."""

import json
import os
import resource
import signal
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import coverage
import pytest
from _pytest.runner import runtestprotocol

from tests.mutation.mutants import Mutant

MEMORY_BYTES_MAX = 4 << 30  # a mutant may allocate without end
# A test hangs if it takes this much longer than it did while its coverage was measured.
HANG_FACTOR = 3
HANG_S = 3.0
CONFIRMATION_FACTOR = 4  # a failure is confirmed with this much more time


class TimedTest(NamedTuple):
    item: pytest.Item
    seconds: float


def _in_child(work: Callable[[], Iterator[Any]]) -> list[Any]:
    """What `work` yields in a forked process, until it ends or is killed. Raises RuntimeError if `work` raises."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        results = Path(scratch, "results")
        error = Path(scratch, "error")
        pid = os.fork()
        if pid == 0:
            try:
                _isolate(scratch)
                with results.open("w", encoding="utf-8") as file:
                    for result in work():
                        print(json.dumps(result), file=file, flush=True)
            except BaseException:
                error.write_text(traceback.format_exc(), encoding="utf-8")
            finally:
                os._exit(0)

        try:
            os.waitpid(pid, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # servers that its tests have left running

        if error.exists():
            raise RuntimeError(error.read_text(encoding="utf-8"))
        return [json.loads(line) for line in results.read_text(encoding="utf-8").splitlines()]


def _isolate(scratch: str) -> None:
    os.setsid()
    tempfile.tempdir = scratch
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(null, stream)


def _passes(item: pytest.Item, following: pytest.Item | None) -> bool:
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=following))


def measure_coverage(items: Sequence[pytest.Item], mutants: Sequence[Mutant]) -> list[Any]:
    """The id, the duration and the covered `Mutant.line_id`s of each test that passes."""

    def work() -> Iterator[Any]:
        files = {path: str(path.absolute()) for path in {mutant.path for mutant in mutants}}
        tracer = coverage.Coverage(data_file=None, config_file=False, include=list(files.values()))
        tracer.set_option("run:core", "ctrace")  # the default core records a line only for the first test that runs it

        seconds = {}
        with tracer.collect():
            for item, following in zip_longest(items, items[1:]):
                tracer.switch_context(item.nodeid)
                started = time.monotonic()
                if _passes(item, following):
                    seconds[item.nodeid] = time.monotonic() - started

        data = tracer.get_data()
        tests_by_line = {path: data.contexts_by_lineno(file) for path, file in files.items()}
        covered = defaultdict(set)
        for mutant in mutants:
            for test in tests_by_line[mutant.path].get(mutant.original.lineno, ()):
                covered[test].add(mutant.line_id)
        yield from ((test, seconds[test], sorted(covered[test])) for test in seconds)

    return _in_child(work)


def _first_failure(
    tests: Sequence[TimedTest], plant: Callable[[], None] = lambda: None, time_factor: int = 1
) -> int | None:
    """The position of the first test that fails, hangs or crashes."""

    def work() -> Iterator[bool]:
        plant()
        for test, following in zip_longest(tests, tests[1:]):
            limit_s = time_factor * (HANG_S + HANG_FACTOR * test.seconds)
            signal.setitimer(signal.ITIMER_REAL, limit_s)  # SIGALRM ends the process
            if not _passes(test.item, following and following.item):
                return
            yield True

    passed = len(_in_child(work))
    return passed if passed < len(tests) else None


def find_killer(tests: Sequence[TimedTest], plant: Callable[[], None]) -> str | None:
    """The id of the first test that fails only after `plant` is called; None if there is none."""
    while tests and (position := _first_failure(tests, plant)) is not None:
        # The order of the tests or a busy machine can also cause a failure. So the test must pass by itself without
        # the bug, and then fail again with it.
        suspect = [tests[position]]
        if _first_failure(suspect) is None and _first_failure(suspect, plant, CONFIRMATION_FACTOR) is not None:
            return tests[position].item.nodeid
        tests = tests[position + 1 :]
    return None
