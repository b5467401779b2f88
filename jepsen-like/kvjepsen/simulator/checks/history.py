"""The clients' history of a simulated run, and the checks of real-time order, which run as responses arrive.

- A write has a higher revision than anything acknowledged or read before it began.
- A QUORUM read returns a state at least as new as anything acknowledged or read before it began.
- The state that ONE reads return never regresses in one process, and includes every write acknowledged at level ALL
  before the read began.
- A read with a staleness bound includes every write acknowledged more than that bound before it.

When a disk is restored from an older copy, the cluster may lose committed entries. The history up to that moment is
then checked, and a new one begins. Neither has the requests in flight, or the reads at level ONE on nodes that still
hold the lost entries (`astray`).
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvstore import limits
from kvstore.model.results import Receipt, Record

# How much faster or slower a simulated clock may run.
CLOCK_RATE_ERROR: Final = 1e-3


class Violation(AssertionError):
    """A guarantee to clients was violated."""


class DiskRollback(NamedTuple):
    """A restore of the data directory of `node`. It can undo writes from `since_s` to `until_s`."""

    node: str
    since_s: float
    until_s: float


@dataclass(slots=True, eq=False)
class RecordedOperation:
    """One operation in the history of a simulated run.

    - `began_s`, `at_s`: when it was invoked, and when its outcome was recorded.
    - `floor`: the highest revision that any client had observed when it was invoked.
    - `floor_all`: the highest revision that had been acknowledged at level ALL by then.
    - `all_began_s`: the latest invocation time among the writes acknowledged at level ALL by then.
    - `shown`: the result of a read, as a record or None for each key.
    - `shown_revision`: the last revision that the receiving node had shown; the lowest, if it was sent to several.
    - `node_revision`: likewise, the revision that it had applied. No client knows this, so only invariants use it.
    - `receipt`: the receipt of a write at level ONE.
    - `sent`: the node of each attempt. `unanswered` counts those that are in flight, or ended with an unknown outcome.
    - `before_log_loss`: it was sent before the cluster lost committed entries.
    - `astray`: a node served it at level ONE from entries that the cluster had lost.
    """

    kind: str
    key: bytes
    value: bytes
    node: str
    level: str
    began_s: float
    at_s: float
    floor: int
    floor_all: int
    all_began_s: float
    condition: int | None = None
    ttl_s: float | None = None
    outcome: str = "unknown"  # ok, not_applied, committed, unknown
    error: str | None = None
    revision: int = 0
    shown: dict[bytes, Record | None] = field(default_factory=dict)
    shown_revision: int = limits.REVISION_MAX
    node_revision: int = limits.REVISION_MAX
    receipt: str | None = None
    sent: list[str] = field(default_factory=list)
    unanswered: int = 0
    last_attempt_ended_s: float = math.inf
    before_log_loss: bool = False
    astray: bool = False

    @property
    def is_write(self) -> bool:
        """Whether it may change its key."""
        return self.kind not in ("get", "range")

    @property
    def effect(self) -> tuple[bytes, bytes | None]:
        """The key of a write, and its value afterwards."""
        return self.key, None if self.kind == "delete" else self.value

    def __str__(self) -> str:
        return (
            f"{self.kind} {self.key.decode()} at {self.node}, level {self.level}, from {self.began_s:.6f} s to "
            f"{self.at_s:.6f} s: {self.outcome}, revision {self.revision}, floor {self.floor}"
        )


class InjectedFaults(NamedTuple):
    """What the run has done to the cluster, as far as the manual's promises depend on it.

    `clock_jumps_s` is the sum of all jumps of wall clocks, in either direction. `tombstones_max` is infinite unless
    it is so low that a run can reach it.
    """

    lost_disks: Mapping[str, float] = {}  # when each host last lost one
    rollbacks: Collection[DiskRollback] = ()
    clock_jumps_s: float = 0.0
    tombstones_max: float = math.inf
    impaired_until_s: Mapping[str, float] = {}  # when the last fault that may hit each host ends

    def excuse_loss(self, write: RecordedOperation) -> bool:
        """Whether an excuse covers that a node no longer has `write`, which it acknowledged at level ONE."""
        was_on_lost_disk = write.at_s <= self.lost_disks.get(write.node, -math.inf)
        return Excuse.LOST_DISK.covers(was_on_lost_disk, write) or self.excuse_rollback(write)

    def excuse_rollback(self, write: RecordedOperation) -> bool:
        """Whether the node of `write` has got back a copy of its data directory from before the write."""
        undone = any(
            rollback.node == write.node and rollback.since_s <= write.at_s <= rollback.until_s
            for rollback in self.rollbacks
        )
        return Excuse.ROLLBACK.covers(undone, write)


class History:
    """The operations of a run.

    - `floor`: the highest revision that any client has observed; `floor_all`: the highest acknowledged at level ALL.
    - `astray`: the nodes that hold entries which the cluster has lost.
    - `receipts`: the final receipts of the writes at level ONE.
    - `cached_keys`: the keys that are also renewed and evicted, which the history does not record.
    """

    def __init__(self) -> None:
        self.operations: list[RecordedOperation] = []
        self.floor = 0
        self.floor_all = 0
        self.receipts: dict[RecordedOperation, Receipt] = {}
        self.cached_keys: Collection[bytes] = ()
        self.astray: Collection[str] = ()
        self.has_lost_log = False

        self._all_began_s = -math.inf  # see `RecordedOperation.all_began_s`
        self._floors: list[tuple[float, int]] = [(-math.inf, 0)]  # the time and the new value of each rise of `floor`
        self._last_read_revision: dict[tuple[str, int], int] = {}  # by node and incarnation
        self._level_one_writes: defaultdict[tuple[str, bytes], list[RecordedOperation]] = defaultdict(list)
        self._archived: list[RecordedOperation] = []  # the operations from before a loss of entries

    def invoke(self, kind: str, key: bytes, value: bytes, node: str, level: str, now_s: float) -> RecordedOperation:
        """Record the invocation of an operation."""
        operation = RecordedOperation(
            kind,
            key,
            value,
            node,
            level,
            began_s=now_s,
            at_s=now_s,
            floor=self.floor,
            floor_all=self.floor_all,
            all_began_s=self._all_began_s,
        )
        self.operations.append(operation)
        return operation

    def record_attempt(self, operation: RecordedOperation, node: str, incarnation: int) -> None:
        """Record that `operation` is sent to `node`. `incarnation` counts the starts of that node."""
        operation.sent.append(node)
        last_shown = self._last_read_revision.get((node, incarnation), 0)
        operation.shown_revision = min(operation.shown_revision, last_shown)
        if operation.is_write and operation.level == "one":
            self._level_one_writes[node, operation.key].append(operation)

    def on_log_loss(self, revision: int) -> None:
        """Begin a new history, because the cluster has gone back to `revision`."""
        self.has_lost_log = True
        self._archived += self.operations
        for operation in self.operations:
            operation.before_log_loss = True

        self.operations = []
        self.floor = revision
        self.floor_all = 0
        self._all_began_s = -math.inf
        self._floors = [(-math.inf, 0)]
        self._last_read_revision = {}

    def record_write(self, operation: RecordedOperation, revision: int, now_s: float) -> None:
        """Record that a write was acknowledged with `revision`. Raises Violation if that is out of real-time order."""
        operation.outcome = "ok"
        operation.revision = revision
        operation.at_s = now_s
        if Excuse.COPY_LOAD.covers(operation.before_log_loss, operation):
            return  # its revision may belong to the lost entries

        if revision <= operation.floor:
            raise Violation(f"a write took a revision that was known before it began: {operation}")
        self._observe_revision(revision, now_s)
        if operation.level == "all":
            self.floor_all = max(self.floor_all, revision)
            self._all_began_s = max(self._all_began_s, operation.began_s)

    def record_level_one_write(self, operation: RecordedOperation, receipt: str, now_s: float) -> None:
        """Record that a write at level ONE was acknowledged with `receipt`."""
        operation.outcome = "ok"
        operation.receipt = receipt
        operation.at_s = now_s

    def _observe_revision(self, revision: int, now_s: float) -> None:
        """Record that a client has observed `revision`."""
        if revision > self.floor:
            self.floor = revision
            self._floors.append((now_s, revision))

    def observed_revision_at(self, at_s: float) -> int:
        """The highest revision that any client had observed at `at_s`."""
        rises_by_then = bisect_right(self._floors, (at_s, math.inf))
        _, revision = self._floors[rises_by_then - 1]
        return revision

    def record_read(
        self,
        operation: RecordedOperation,
        shown: dict[bytes, Record | None],
        revision: int,
        incarnation: int,
        now_s: float,
        staleness_s: float | None = None,
    ) -> None:
        """Record and check a read; `incarnation` is that of the node that served it. Raises Violation."""
        operation.outcome = "ok"
        operation.revision = revision
        operation.at_s = now_s
        operation.shown = shown

        may_show_lost_entries = operation.level == "one" and operation.node in self.astray
        operation.astray = Excuse.DIVERGED_READ.covers(may_show_lost_entries)
        if operation.astray or Excuse.COPY_LOAD.covers(operation.before_log_loss, operation):
            return

        if staleness_s is not None:
            oldest_allowed_s = operation.began_s - staleness_s * (1 + CLOCK_RATE_ERROR)
            if revision < self.observed_revision_at(oldest_allowed_s):
                raise Violation(f"a read that is staler than {staleness_s} s: {operation}")

        if operation.level != "one":
            if revision < operation.floor:
                raise Violation(f"a stale read: {operation}")
            self._observe_revision(revision, now_s)
        elif revision < operation.floor_all:
            raise Violation(f"a read at level one that misses a write acknowledged at level all: {operation}")

        last_shown = self._last_read_revision.get((operation.node, incarnation), 0)
        if operation.level == "one" and revision < last_shown:
            raise Violation(f"this node had shown revision {last_shown} before: {operation}")
        self._last_read_revision[operation.node, incarnation] = max(last_shown, revision)

    def record_failure(self, operation: RecordedOperation, outcome: str, now_s: float) -> None:
        """Record a failed operation; `outcome` is not_applied or unknown."""
        operation.outcome = outcome
        operation.at_s = now_s

    def completed(self) -> list[RecordedOperation]:
        """The operations that have succeeded."""
        return [op for op in self.operations if op.outcome == "ok" and not op.astray]

    def acknowledged_at_level_one(self) -> list[RecordedOperation]:
        """The writes that got a receipt, in the order in which they got it."""
        return sorted((op for op in self.operations if op.receipt), key=lambda op: op.at_s)

    def all_writes(self) -> list[RecordedOperation]:
        """The writes with any outcome, also from before a loss of entries."""
        return [op for op in (*self._archived, *self.operations) if op.is_write]

    def sent_at_level_one(self, node: str, key: bytes) -> list[RecordedOperation]:
        """Those of `all_writes` that were sent to `node` for `key` at level ONE."""
        return self._level_one_writes[node, key]

    def counts(self) -> dict[str, int]:
        """The number of operations by kind and by outcome."""
        counts: Counter[str] = Counter()
        for operation in (*self._archived, *self.operations):
            counts["writes" if operation.is_write else "reads"] += 1
            counts[operation.outcome] += 1
            if operation.outcome == "ok" and operation.kind in ("put", "delete"):
                counts["acknowledged"] += 1
        return dict(counts)
