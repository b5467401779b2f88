"""The schema of a run's results, and how the report reads a run's directory."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Final, Literal

import msgspec

from kvjepsen import limits
from kvjepsen.formats import BadHistory, read_history
from kvjepsen.records import History, Operation
from kvstore.errors import LocalError

# `results.json`, written by the runner: the run's parameters, its faults and the result of each check.
#
# Times are nanoseconds on the history's clock. Unknown fields, such as those of a later version, are ignored.

VERSION: Final = 1
RESULTS: Final = "results.json"

RunVerdict = Literal["passed", "failed", "vacuous", "unknown"]
CheckVerdict = Literal["valid", "invalid", "unknown"]


class BadResults(LocalError):
    """A results file cannot be read. The message gives the file and the reason."""

    exit_code: ClassVar[int] = 7


class Capability(msgspec.Struct):
    """A capability of the machine that faults need and, if it is unavailable, the reason."""

    name: str
    available: bool
    why: str = ""


class Phase(msgspec.Struct):
    """A part of the run: before, faults, after, final."""

    name: str
    from_ns: int
    to_ns: int


class Counts(msgspec.Struct):
    """Counts of operations by outcome."""

    ok: int = 0
    fail: int = 0
    info: int = 0


class Operations(Counts):
    """Outcome counts for the whole run and by workload, and successes by phase."""

    by_workload: dict[str, Counts] = {}
    ok_by_phase: dict[str, int] = {}


class FaultRecord(msgspec.Struct):
    """An injected fault and its observed effects. `to_ns` is None if it was never healed."""

    fault: str
    from_ns: int
    to_ns: int | None = None
    title: str = ""
    nodes: list[str] = []
    detail: str = ""
    effects: list[str] = []


class SkippedFault(msgspec.Struct):
    """A fault that could not be injected."""

    fault: str
    why: str


class ChangedSetting(msgspec.Struct):
    """A setting or an internal size of the nodes that differs from a user's."""

    name: str
    value: int
    default: int


class FindingRecord(msgspec.Struct):
    """One violation. `ops` are the indices (`i`) of the history lines that prove it."""

    kind: str
    problem: str
    key: str | None = None
    ops: list[int] = []


class Check(msgspec.Struct):
    """One checker's result for one workload, or for the whole run if `workload` is None."""

    check: str
    verdict: CheckVerdict
    workload: str | None = None
    promise: str = ""
    counts: dict[str, Any] = {}
    broken: int = 0  # the number of violations, of which `findings` may describe only some
    findings: list[FindingRecord] = []

    @property
    def name(self) -> str:
        """The display name: workload and check."""
        return self.check if self.workload is None else f"{self.workload}: {self.check}"


class Results(msgspec.Struct):
    """The contents of results.json. `scenario` is the name of the run's scenario, if it had one."""

    version: int
    verdict: RunVerdict
    operations: Operations
    scenario: str | None = None
    title: str = ""
    command: str = ""
    seed: int | None = None
    kvstore: str = ""  # its version
    python: str = ""  # its version
    nodes: list[str] = []
    workloads: list[str] = []
    protocols: list[str] = msgspec.field(name="doors", default_factory=list)  # the file keeps the earlier name
    started: str = ""
    seconds: float = 0.0
    expected: RunVerdict | None = None
    capabilities: list[Capability] = []
    phases: list[Phase] = []
    faults: list[FaultRecord] = []
    skipped: list[SkippedFault] = []
    not_reached: list[str] = []  # the faults whose turn did not come before the run ended
    not_planned: list[str] = []  # the kinds of faults that the run was not asked to inject
    held_disks: bool = False
    changed_settings: list[ChangedSetting] | None = None  # None in the results of 0.20 and earlier
    not_applied: list[str] = []  # what the plan asked for, but nodes without the fault agent cannot do
    checks: list[Check] = []
    vacuous: list[str] = []  # the reasons why the run proves too little
    problem: str | None = None  # the error that aborted the run


def read_results(path: Path) -> Results:
    """Read a results file. Raises BadResults if it is invalid or unreadable."""
    try:
        if path.stat().st_size > limits.RESULTS_BYTES_MAX:
            raise BadResults(f"{path}: more than {limits.RESULTS_BYTES_MAX:,} bytes")
        results = msgspec.json.decode(path.read_bytes(), type=Results)
    except OSError as error:
        raise BadResults(f"{path}: {error.strerror or error}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadResults(f"{path}: {error}") from error
    if results.version != VERSION:
        raise BadResults(f"{path}: version {results.version}; this kv reads version {VERSION}")
    return results


# A run as the report sees it: the results and history from its directory, and its time span.

HISTORY: Final = "history.jsonl"


@dataclass(frozen=True)
class Run:
    """A run's results and history. If the history cannot be read, `history_error` says why, and only the results are
    shown.
    """

    results: Results
    history: History
    history_error: str | None = None

    @cached_property
    def start_ns(self) -> int:
        """The time shown as 0 on the page."""
        return min(self._timestamps, default=0)

    @cached_property
    def end_ns(self) -> int:
        """The time of the last event, and at least a millisecond after `start_ns`."""
        return max([*self._timestamps, self.start_ns + 1_000_000])

    def end_of(self, interval: FaultRecord | Phase) -> int:
        """Return when a fault or phase ended. A fault that was never healed lasts until the end of the run."""
        return self.end_ns if interval.to_ns is None else max(interval.from_ns, interval.to_ns)

    @cached_property
    def by_line(self) -> dict[int, Operation]:
        """Operations by the index (`i`) of their invocation."""
        return {op.i: op for op in self.history.operations}

    @cached_property
    def _timestamps(self) -> list[int]:
        timestamps: list[int | None] = []
        for phase in self.results.phases:
            timestamps += [phase.from_ns, phase.to_ns]
        for fault in self.results.faults:
            timestamps += [fault.from_ns, fault.to_ns]
        for op in self.history.operations:
            # A write's receipt is read after the write's response, so it can be the last event.
            timestamps += [op.t_ns, op.answered_ns, op.ended_ns]
        timestamps += [observation.t_ns for observation in self.history.observations]
        return [ns for ns in timestamps if ns is not None]


def read_run(directory: Path) -> Run:
    """Read the run in a directory. Raises BadResults; an unreadable history only becomes a note in the report."""
    results = read_results(directory / RESULTS)
    try:
        return Run(results, read_history(directory / HISTORY))
    except BadHistory as error:
        return Run(results, History(), str(error))
