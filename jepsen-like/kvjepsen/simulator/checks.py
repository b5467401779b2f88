"""The history of one simulated run, and the check of that history against the committed log."""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from kvjepsen.simulator.level_one import Change, LevelOneWrites
from kvstore import limits
from kvstore.model import commands
from kvstore.model.commands import KIND_CLOCK
from kvstore.model.results import APPLIED, Receipt, Record
from kvstore.state.machine import Machine
from kvstore.state.records import record_of
from kvstore.storage.entry import LogEntry

# The log orders all writes, so no search is needed: it is replayed on a fresh state machine, and every response is
# compared with the replay.
#
# - An acknowledged write is in the log at the revision that it returned, and nowhere else.
# - A rejected write is not in the log; one with an unknown outcome is there at most once.
# - Revisions agree with real time: a write has a higher one than anything acknowledged or read before it began.
# - A QUORUM read returns a state at least as new as anything acknowledged or read before it began (linearizable).
# - A ONE read returns a state that the store really had, overlaid with its node's pending writes (see
#   `LevelOneWrites`). That state never regresses on one node, and includes every write acknowledged at level ALL before
#   the read began.
# - A read with a staleness bound includes every write acknowledged more than that bound before it.
# - An acknowledged write at level ONE is applied once, or superseded by a write that its node had not seen.
#
# When a disk is restored from an older copy, the cluster may lose committed entries. There are then two logs: responses
# up to that moment are checked against the former log, and later requests against the current one, both strictly. The
# exceptions are requests in flight at that moment, and nodes that still hold the former log without knowing that it is
# lost (`astray`), which may serve it at level ONE only.

REGULAR_ENTRY_TAG: Final = b"\x00"
# How much faster or slower a simulated clock may run.
CLOCK_RATE_ERROR: Final = 1e-3


WritesByRevision = dict[int, tuple[bytes, bytes | None]]


class Violation(AssertionError):
    """A guarantee to clients was violated."""


class DiskRollback(NamedTuple):
    """A restore of the data directory of `node`. It can undo writes from `since_s` to `until_s`."""

    node: str
    since_s: float
    until_s: float


class RecordedOperation:
    """One operation in the history of a simulated run.

    - `floor`: the highest revision that any client had observed when it was invoked.
    - `floor_all`: the highest revision that had been acknowledged at level ALL by then.
    - `level_one_count`: the number of writes at level ONE that had been acknowledged by then.
    - `all_began_s`: the latest invocation time among the writes acknowledged at level ALL by then.
    - `shown`: the result of a read, as a record or None for each key.
    - `node_revision`: the revision that the receiving node had applied; the lowest, if it was sent to several.
    - `receipt`: the receipt of a write at level ONE.
    - `sent`: the node and time of each attempt.
    - `before_log_loss`: it was sent before the cluster lost committed entries.
    - `astray`: a node served it at level ONE from entries that the cluster had lost.
    """

    __slots__ = (
        "all_began_s",
        "applied_index",
        "astray",
        "at_s",
        "before_log_loss",
        "began_s",
        "floor",
        "floor_all",
        "incarnation",
        "key",
        "kind",
        "level",
        "level_one_count",
        "node",
        "node_revision",
        "outcome",
        "receipt",
        "revision",
        "sent",
        "shown",
        "value",
    )

    def __init__(
        self, kind: str, key: bytes, value: bytes, node: str, level: str, began_s: float, floor: int, floor_all: int
    ) -> None:
        self.kind, self.key, self.value, self.node, self.level = kind, key, value, node, level
        self.began_s, self.floor, self.floor_all = began_s, floor, floor_all
        self.at_s = began_s
        self.outcome = "unknown"  # ok, not_applied, unknown
        self.revision = 0
        self.shown: dict[bytes, Record | None] = {}
        self.level_one_count = self.incarnation = self.applied_index = 0
        self.node_revision = limits.REVISION_MAX
        self.all_began_s = float("-inf")
        self.receipt: str | None = None
        self.sent: list[tuple[str, float]] = []
        self.before_log_loss = self.astray = False

    def __str__(self) -> str:
        return (
            f"{self.kind} {self.key.decode()} at {self.node}, level {self.level}, from {self.began_s:.6f} s to "
            f"{self.at_s:.6f} s: {self.outcome}, revision {self.revision}, floor {self.floor}"
        )


class History:
    """The operations of a run. `floor` is the highest revision that any client has observed."""

    def __init__(self, clock_error_s: float = math.inf) -> None:
        self.operations: list[RecordedOperation] = []
        self.floor = 0
        self.floor_all = 0
        self.level_one = LevelOneWrites(clock_error_s)
        self._all_began_s = float("-inf")
        self._floors: list[tuple[float, int]] = [(float("-inf"), 0)]
        self._last_read_revision: dict[tuple[str, int], int] = {}
        self.astray: Collection[str] = ()
        self._archived: list[RecordedOperation] = []

    def invoke(self, kind: str, key: bytes, value: bytes, node: str, level: str, now_s: float) -> RecordedOperation:
        """Record the invocation of an operation."""
        operation = RecordedOperation(kind, key, value, node, level, now_s, self.floor, self.floor_all)
        operation.level_one_count, operation.all_began_s = len(self.level_one), self._all_began_s
        self.operations.append(operation)
        if level == "one" and kind in ("put", "delete"):
            self.level_one.attempts.append(operation)
        return operation

    def check_acknowledged(self, committed: Sequence[LogEntry]) -> None:
        """Check the successful operations against the log `committed`. Raises Violation.

        Unlike `check`, this does not expect that pending writes have reached the log.
        """
        ended = [operation for operation in self.operations if operation.outcome == "ok" and not operation.astray]
        _, written = self._replay(committed, ended)
        _check_writes(ended, written)

    def on_log_loss(self, committed: Sequence[LogEntry], start: int) -> None:
        """Handle the loss of the committed entries from index `start` on, which a restored disk can cause.

        Check the history so far against the former log `committed`, then start a new history. Raises Violation.
        """
        self.check_acknowledged(committed)
        common = self._replay(committed[: start - 2], [])[0]
        attempts, self.level_one = self.level_one.attempts, LevelOneWrites(self.level_one.clock_error_s)
        self.level_one.attempts = attempts  # they may still be pending, and visible to reads
        self._archived += self.operations
        for operation in self.operations:
            operation.before_log_loss = True
        self.operations = []
        self.floor, self.floor_all, self._all_began_s = common.revision, 0, float("-inf")
        self._floors, self._last_read_revision = [(float("-inf"), 0)], {}

    def record_write(self, operation: RecordedOperation, revision: int, now_s: float) -> None:
        """Record that a write was acknowledged with `revision`. Raises Violation if that
        contradicts real-time order.
        """
        operation.outcome, operation.revision, operation.at_s = "ok", revision, now_s
        if operation.before_log_loss:
            return
        if revision <= operation.floor:
            raise Violation(f"a write took a revision that was known before it began: {operation}")
        self._observe_revision(revision, now_s)
        if operation.level == "all":
            self.floor_all = max(self.floor_all, revision)
            self._all_began_s = max(self._all_began_s, operation.began_s)

    def record_level_one_write(self, operation: RecordedOperation, receipt: str, now_s: float) -> None:
        """Record that a write at level ONE was acknowledged with `receipt`."""
        operation.outcome, operation.receipt, operation.at_s = "ok", receipt, now_s
        if not operation.before_log_loss:
            self.level_one.record_acknowledgement(operation)

    def _observe_revision(self, revision: int, now_s: float) -> None:
        """Record that a client has observed `revision`."""
        if revision > self.floor:
            self.floor = revision
            self._floors.append((now_s, revision))

    def observed_revision_at(self, at_s: float) -> int:
        """The highest revision that any client had observed at `at_s`."""
        return self._floors[bisect_right(self._floors, (at_s, 1 << 62)) - 1][1]

    def record_read(
        self,
        operation: RecordedOperation,
        shown: dict[bytes, Record | None],
        revision: int,
        applied_index: int,
        incarnation: int,
        now_s: float,
        staleness_s: float | None = None,
    ) -> None:
        """Record and check a read; `incarnation` is that of the node that served it. Raises Violation."""
        operation.outcome, operation.revision, operation.at_s, operation.shown = "ok", revision, now_s, shown
        operation.applied_index, operation.incarnation = applied_index, incarnation
        operation.astray = operation.level == "one" and operation.node in self.astray
        if operation.before_log_loss or operation.astray:
            return
        if staleness_s is not None and revision < self.observed_revision_at(
            operation.began_s - staleness_s * (1 + CLOCK_RATE_ERROR)
        ):
            raise Violation(f"a read that is staler than {staleness_s} s: {operation}")
        if operation.level != "one":
            if revision < operation.floor:
                raise Violation(f"a stale read: {operation}")
            self._observe_revision(revision, now_s)
        elif revision < operation.floor_all:
            raise Violation(f"a read at level one that misses a write acknowledged at level all: {operation}")
        before = self._last_read_revision.get((operation.node, incarnation), 0)
        if operation.level == "one" and revision < before:
            raise Violation(f"this node had shown revision {before} before: {operation}")
        self._last_read_revision[operation.node, incarnation] = max(before, revision)

    def record_failure(self, operation: RecordedOperation, outcome: str, now_s: float) -> None:
        """Record a failed operation; `outcome` is not_applied or unknown."""
        operation.outcome, operation.at_s = outcome, now_s

    def record_receipt(self, operation: RecordedOperation, receipt: Receipt) -> None:
        """Record the final state of the receipt of a write at level ONE."""
        self.level_one.record_receipt(operation, receipt)

    def check(
        self, committed: Sequence[LogEntry], lost_disks: Collection[str], rollbacks: Collection[DiskRollback] = ()
    ) -> Machine:
        """Check every response against the committed log, and return the final state. Raises Violation.

        A write at level ONE may be missing if its node is in `lost_disks`, or if one of `rollbacks` undid it.
        """

        def may_be_lost(write: RecordedOperation) -> bool:
            return write.node in lost_disks or any(
                write.node == each.node and each.since_s <= write.at_s <= each.until_s for each in rollbacks
            )

        ended = [each for each in self.operations if each.outcome == "ok" and not each.astray]
        machine, written = self._replay(committed, ended)
        _check_writes(self.operations, written)
        broken = self.level_one.first_violation(written, self.operations, may_be_lost, renaming=bool(rollbacks))
        if broken is not None:
            raise Violation(broken)
        return machine

    def _replay(
        self, committed: Sequence[LogEntry], ended: list[RecordedOperation]
    ) -> tuple[Machine, WritesByRevision]:
        """Replay `committed` and check the reads in `ended`. Returns the final state and the writes by revision."""
        reads: dict[int, list[RecordedOperation]] = {}
        for operation in ended:
            if operation.kind in ("get", "range"):
                reads.setdefault(operation.revision, []).append(operation)
        machine = Machine()
        written: WritesByRevision = {}
        violations = self._compare(machine, _keys_shown(reads.pop(0, [])))
        for command, index, term in committed:
            if command[:1] != REGULAR_ENTRY_TAG:
                machine.skip(index, term)
                continue
            decoded = commands.decode(command[1:])
            before, feature_level = machine.revision, machine.feature_level
            results = machine.apply(index, term, decoded)
            self.level_one.record_entry(index, decoded, results, _changes_after(machine, before), feature_level)
            for op, result in zip((*decoded.ops, *decoded.hints), results, strict=True):
                if result.status != APPLIED or not before < result.revision <= machine.revision:
                    continue
                if isinstance(op, commands.Put | commands.PutTtl | commands.HintedPut):
                    written.setdefault(result.revision, (op.key, op.value))
                elif isinstance(op, commands.Delete | commands.HintedDelete):
                    written.setdefault(result.revision, (op.key, None))
            if machine.revision > before:
                _raise_first(violations)
                violations = self._compare(machine, _keys_shown(reads.pop(machine.revision, [])))
            elif decoded.kind == KIND_CLOCK:
                # A step back keeps the revision, and may let a pending write win (rule CS4 of the steps of log time).
                violations = self._compare(machine, [(operation, key) for operation, key, _ in violations])
        _raise_first(violations)
        for unexplained in reads.values():
            raise Violation(f"a read of a state that the store never had: {unexplained[0]}")
        return machine, written

    def _compare(
        self, machine: Machine, shown: list[tuple[RecordedOperation, bytes]]
    ) -> list[tuple[RecordedOperation, bytes, str]]:
        """Return the (read, key) pairs in `shown` whose result contradicts the state `machine`,
        each with the reason.
        """
        violations = []
        for operation, key in shown:
            record = operation.shown[key]
            expected: Any = machine.get(key)
            if operation.level == "one":
                why = self.level_one.check_read(operation, key, record, expected)
            else:
                why = None if record == expected else "the log says something else"
            if why is not None:
                violations.append(
                    (operation, key, f"a read showed {record}, the log says {expected}; {why}: {operation}")
                )
        return violations

    def counts(self) -> dict[str, int]:
        """The number of operations by kind and by outcome."""
        counts: Counter[str] = Counter()
        for operation in (*self._archived, *self.operations):
            counts["reads" if operation.kind in ("get", "range") else "writes"] += 1
            counts[operation.outcome] += 1
            if operation.outcome == "ok" and operation.kind in ("put", "delete"):
                counts["acknowledged"] += 1
        return dict(counts)


def _changes_after(machine: Machine, revision: int) -> list[Change]:
    return [
        Change(changed, key, record_of(before) if before else None, record_of(after) if after else None)
        for changed, key, after, before, _ in machine.changes(revision, limits.REVISION_MAX)
    ]


def _keys_shown(reads: list[RecordedOperation]) -> list[tuple[RecordedOperation, bytes]]:
    return [(operation, key) for operation in reads for key in operation.shown]


def _raise_first(violations: list[tuple[RecordedOperation, bytes, str]]) -> None:
    if violations:
        raise Violation(violations[0][2])


def _check_writes(operations: list[RecordedOperation], written: WritesByRevision) -> None:
    """Check that the log holds every acknowledged write, no rejected write, and no write twice."""
    times: Counter[bytes] = Counter(value for _, value in written.values() if value is not None)
    for operation in operations:
        if operation.kind not in ("put", "delete"):
            continue
        value = operation.value if operation.kind == "put" else None
        if (
            operation.outcome == "ok"
            and operation.level != "one"
            and written.get(operation.revision) != (operation.key, value)
        ):
            raise Violation(f"an acknowledged write was lost: {operation}")
        if value is not None:
            if operation.outcome == "not_applied" and times[value]:
                raise Violation(f"a write that was refused took effect: {operation}")
            if times[value] > 1:
                raise Violation(f"a write took effect {times[value]} times: {operation}")
