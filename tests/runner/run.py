"""Runs stages one after the other, records those that pass, and prints a summary."""

import shlex
import time
from collections.abc import Sequence
from pathlib import Path

from tests.runner import pytest_summaries
from tests.runner.process import StageProcess
from tests.runner.record import Record
from tests.runner.stages import STAGE_S_MAX, Stage


class Run:
    """One run of `stages`.

    A long run omits the stages that have passed on this commit. `left_out` is a note for the summary.
    """

    def __init__(self, stages: Sequence[Stage], root: Path, record: Record, *, long: bool, left_out: str = "") -> None:
        self._left_out = left_out
        self._root = root
        self._record = record
        self._long = long
        self._interrupted = False
        passed = record.current() if long else {}
        self._to_run = [stage for stage in stages if stage.name not in passed]
        self._running: dict[str, StageProcess] = {}
        self._pytest_summaries: list[str] = []
        self._rows = {stage.name: f"{'':7}  {stage.name}: not run" for stage in stages}
        for name in passed.keys() & self._rows.keys():
            self._set_row(name, passed[name].seconds, "passed earlier", passed[name].detail)

    def interrupt(self, *_: object) -> None:
        """A signal handler that ends the run. It does not raise, which could lose a process that is just starting."""
        self._interrupted = True

    def execute(self) -> int:
        """Return the exit status: 0 if no stage failed, 1 if one did, 130 after an interrupt."""
        started_at = time.monotonic()
        status = 0
        try:
            for stage in self._to_run:
                self._start(stage)
                if not self._finish(stage):
                    status = 1
        except InterruptedError:
            status = 130
        finally:
            for process in self._running.values():
                process.stop()
                process.remove_scratch()

        seconds = time.monotonic() - started_at  # less than the sum of the stages, because some overlap
        print("", *self._rows.values(), f"{seconds:5.0f} s  in all", sep="\n")
        if self._left_out:
            print(f"\n{self._left_out}")
        if self._pytest_summaries:
            print(pytest_summaries.add(self._pytest_summaries, seconds))
        return status

    def _start(self, stage: Stage) -> None:
        print(f"== {stage.name}", flush=True)
        if stage.name not in self._running:
            self._running[stage.name] = StageProcess(stage, self._root)
        for other in self._to_run:
            if other.starts_with == stage.name:
                self._running[other.name] = StageProcess(other, self._root, background=True)

    def _finish(self, stage: Stage) -> bool:
        """Wait for a stage that has started. Returns False if it failed."""
        process = self._running[stage.name]
        status = process.wait(lambda: self._interrupted)
        left_behind = process.left_behind()
        del self._running[stage.name]

        seconds = process.seconds
        detail = stage.detail
        if stage.is_pytest:
            self._pytest_summaries.append(process.last_line)
            detail = process.last_line.strip("= ").rpartition(" in ")[0]

        for command in left_behind:
            print(f"left behind: {command}")
        if left_behind or status not in (0, stage.skip_status):
            print(f"The command was: {shlex.join(process.command)}")
            self._set_row(stage.name, seconds, f"FAILED, temporary files are kept in {process.scratch}", detail)
            return False

        process.remove_scratch()
        if status != 0:
            outcome = "SKIPPED, at least in part"
        elif self._record.add(stage.name, seconds, detail) or not self._long:
            outcome = "ok"
        else:
            outcome = "ok, but not recorded, because the work tree has changed"
        self._set_row(stage.name, seconds, outcome, detail)
        return True

    def _set_row(self, name: str, seconds: int, outcome: str, detail: str) -> None:
        too_long = f"over {STAGE_S_MAX // 60} minutes" if seconds > STAGE_S_MAX else ""
        self._rows[name] = f"{seconds:5d} s  {name}: " + "; ".join(filter(None, (outcome, detail, too_long)))
