"""What a run leaves behind, and how the report reads it."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Final, Literal

import msgspec

from kvjepsen import limits
from kvjepsen.formats import BadHistory, read_history
from kvjepsen.records import History, Operation
from kvstore.errors import LocalError

# `results.json`: what a run was, what was done to the cluster, what each check says. Written by the runner.
#
# Times are nanoseconds of the clock of the history. Fields that a later version adds are passed over.

VERSION: Final = 1
RESULTS: Final = "results.json"

RunVerdict = Literal["passed", "failed", "vacuous", "unknown"]
CheckVerdict = Literal["valid", "invalid", "unknown"]


class BadResults(LocalError):
    """Results that cannot be read: says which file, and what is wrong with it."""

    exit_code: ClassVar[int] = 7


class Capability(msgspec.Struct):
    """Something that a fault needs of the machine, and why it is not there."""

    name: str
    available: bool
    why: str = ""


class Phase(msgspec.Struct):
    """A part of the run: before, faults, after, final."""

    name: str
    from_ns: int
    to_ns: int


class Counts(msgspec.Struct):
    """How operations ended."""

    ok: int = 0
    fail: int = 0
    info: int = 0


class Operations(Counts):
    """The same for the whole run, for each workload, and how many succeeded in each phase."""

    by_workload: dict[str, Counts] = {}
    ok_by_phase: dict[str, int] = {}


class Injected(msgspec.Struct):
    """A fault that was injected, and what was seen of it. `to_ns` is None if it was never taken back."""

    fault: str
    from_ns: int
    to_ns: int | None = None
    title: str = ""
    nodes: list[str] = []
    detail: str = ""
    effects: list[str] = []


class Skipped(msgspec.Struct):
    """A fault that could not be injected."""

    fault: str
    why: str


class Found(msgspec.Struct):
    """One broken promise; `ops` are the numbers (`i`) of the lines of the history that show it."""

    kind: str
    problem: str
    key: str | None = None
    ops: list[int] = []


class Check(msgspec.Struct):
    """What one checker says about one workload, or about the whole run (`workload` is None)."""

    check: str
    verdict: CheckVerdict
    workload: str | None = None
    promise: str = ""
    counts: dict[str, Any] = {}
    broken: int = 0
    findings: list[Found] = []

    @property
    def name(self) -> str:
        """Workload and check, as they are called everywhere on the page."""
        return self.check if self.workload is None else f"{self.workload}: {self.check}"


class Results(msgspec.Struct):
    """The whole file. `scenario`: the selected scenario, if any."""

    version: int
    verdict: RunVerdict
    operations: Operations
    scenario: str | None = None
    title: str = ""
    command: str = ""
    seed: int | None = None
    kvstore: str = ""
    python: str = ""
    nodes: list[str] = []
    workloads: list[str] = []
    doors: list[str] = []
    started: str = ""
    seconds: float = 0.0
    expected: RunVerdict | None = None
    capabilities: list[Capability] = []
    phases: list[Phase] = []
    faults: list[Injected] = []
    skipped: list[Skipped] = []
    not_reached: list[str] = []
    checks: list[Check] = []
    vacuous: list[str] = []
    problem: str | None = None


def read_results(path: Path) -> Results:
    """The results in a file. Raises BadResults, also when it cannot be read at all."""
    try:
        if path.stat().st_size > limits.RESULTS_BYTES_MAX:
            raise BadResults(f"{path}: more than {limits.RESULTS_BYTES_MAX:,} bytes")
        results = msgspec.json.decode(path.read_bytes(), type=Results)
    except OSError as failed:
        raise BadResults(f"{path}: {failed.strerror or failed}") from failed
    except (msgspec.DecodeError, UnicodeDecodeError) as wrong:
        raise BadResults(f"{path}: {wrong}") from wrong
    if results.version != VERSION:
        raise BadResults(f"{path}: version {results.version}; this kv reads version {VERSION}")
    return results


# A run as the report sees it: results and history read from its directory, and where its time begins and ends.

HISTORY: Final = "history.jsonl"


@dataclass(frozen=True)
class Run:
    """`unread` says why there is no history, if there is none; the report then has what the results tell."""

    results: Results
    history: History
    unread: str | None = None

    @cached_property
    def start_ns(self) -> int:
        """The moment that is 0 on the page."""
        return min(self._moments, default=0)

    @cached_property
    def end_ns(self) -> int:
        """The end of the last thing that happened, at least a millisecond later."""
        return max([*self._moments, self.start_ns + 1_000_000])

    def end_of(self, what: Injected | Phase) -> int:
        """When it ended; a fault that was never taken back lasts until the end."""
        return self.end_ns if what.to_ns is None else max(what.from_ns, what.to_ns)

    @cached_property
    def by_line(self) -> dict[int, Operation]:
        """Operations by the number that names them."""
        return {op.i: op for op in self.history.operations}

    @cached_property
    def _moments(self) -> list[int]:
        moments = [ns for phase in self.results.phases for ns in (phase.from_ns, phase.to_ns)]
        for fault in self.results.faults:
            moments += [fault.from_ns] if fault.to_ns is None else [fault.from_ns, fault.to_ns]
        for op in self.history.operations:
            # A receipt is read later than its write is answered.
            moments += [ns for ns in (op.t_ns, op.answered_ns, op.ended_ns) if ns is not None]
        return moments + [observation.t_ns for observation in self.history.observations if observation.t_ns is not None]


def read_run(directory: Path) -> Run:
    """The run in a directory. Raises BadResults; a history that cannot be read is a note in the report."""
    results = read_results(directory / RESULTS)
    try:
        return Run(results, read_history(directory / HISTORY))
    except BadHistory as unread:
        return Run(results, History(), str(unread))
