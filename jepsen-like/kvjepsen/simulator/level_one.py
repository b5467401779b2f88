"""Checks the contract of level ONE: an acknowledged write takes effect, unless a later request sets, changes or deletes
that key's value.

It sees the clients' history, the changes that a watch would report, and the result of each write in the log. It shares
no code with the rules that it judges. Clients never write one value twice, so a change that keeps the value is no
write.

1. An acknowledged write is in the log exactly once, with its result, unless the accepting node lost its disk. The write
   may have a new receipt if that node's data directory was restored from a copy.
2. It is superseded only by a write of its key that may be later. That excludes what the accepting node had applied, and
   what was acknowledged before it by more than the error of the clocks. If several nodes accept it under one
   idempotency key, the one that had applied the least counts.
3. A read at level ONE returns a pending write that the same process accepted, unless that write will be superseded.
   Once a write at level ALL is acknowledged, older writes are no longer pending on the nodes that were voters. (Older
   means acknowledged before the write at ALL began.) The read may find the key absent if a later delete was sent to the
   same node. That delete may have arrived during the read, or may repeat a delete that another node acknowledged. It
   does not count if the node had already applied a write with the same idempotency key.
4. A read at level ALL reflects every write at level ONE that was acknowledged before the read began.
5. At the end, every receipt agrees with the log.
6. It undoes no write that began after it by more than the error of the clocks. The stamp of a key's value never
   decreases, except across a deletion or a step of log time.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.model.commands import KIND_CLOCK, Command, Delete, HintedDelete, HintedPut
from kvstore.model.results import APPLIED, DUPLICATE, GAP, SUPERSEDED, WRONG_EPOCH, OpResult, Receipt, Record

if TYPE_CHECKING:
    from kvjepsen.simulator.checks import RecordedOperation

# The feature levels from which these changes no longer count as writes (docs/operations/upgrades.md).
EXPIRY_IS_NO_WRITE: Final = 9
RENEWAL_IS_NO_WRITE: Final = 11


class Change(NamedTuple):
    """A change of a key, as a watch reports it. A record is None if the key is absent."""

    revision: int
    key: bytes
    before: Record | None
    after: Record | None


class _Write(NamedTuple):
    """A write of a key's value, or a deletion, in the log entry `log_index`."""

    revision: int
    log_index: int
    record: Record | None


class _LogOutcome(NamedTuple):
    """The outcome of one write at level ONE, according to the log.

    `decided` is the log index of the first write with the same idempotency key; any later copy has no effect.
    """

    key: bytes
    value: bytes | None
    result: OpResult
    log_index: int
    decided: int


class LevelOneWrites:
    """The acknowledged writes at level ONE, in order of acknowledgement. `attempts` holds all that were sent.

    `clock_error_s` is the most by which any two clocks differ.
    """

    def __init__(self, clock_error_s: float = math.inf) -> None:
        self.clock_error_s = clock_error_s
        self._acknowledged: list[RecordedOperation] = []
        self._by_receipt: dict[str, RecordedOperation] = {}
        self._outcomes: dict[str, _LogOutcome] = {}
        self._reported: list[tuple[RecordedOperation, Receipt]] = []
        self._violation: str | None = None
        self._reads_missing_write: list[tuple[RecordedOperation, RecordedOperation]] = []
        self._reads_showing_write: list[tuple[RecordedOperation, RecordedOperation]] = []
        self._writes: defaultdict[bytes, list[_Write]] = defaultdict(list)
        self._stepped_at = 0  # the log index of the last step of log time
        self._decided: dict[bytes, int] = {}
        self.attempts: list[RecordedOperation] = []

    def __len__(self) -> int:
        return len(self._acknowledged)

    def __iter__(self) -> "Iterator[RecordedOperation]":
        return iter(self._acknowledged)

    def record_acknowledgement(self, operation: "RecordedOperation") -> None:
        """Record a write that was acknowledged with a receipt."""
        assert operation.receipt is not None
        self._acknowledged.append(operation)
        self._by_receipt.setdefault(operation.receipt, operation)

    def record_receipt(self, operation: "RecordedOperation", receipt: Receipt) -> None:
        """Record the final state of a write's receipt."""
        self._reported.append((operation, receipt))

    def record_entry(
        self, index: int, command: Command, results: list[OpResult], changes: Iterable[Change], feature_level: int
    ) -> None:
        """Record a log entry with its results and changes. `feature_level` is the level before it."""
        if command.kind == KIND_CLOCK:
            self._stepped_at = index
        deletions = {
            result.revision
            for op, result in zip((*command.ops, *command.hints), results, strict=True)
            if isinstance(op, Delete | HintedDelete) and result.status == APPLIED
        }
        for change in changes:
            if change.revision in deletions or _counts_as_write(change, feature_level):
                if change.after is not None and self._has_higher_stamp(change.key, change.after):
                    self._violation = f"{change.key!r} went back to the stamp {change.after.stamp}"
                self._writes[change.key].append(_Write(change.revision, index, change.after))
        self._record_outcomes(index, command, results)

    def _record_outcomes(self, index: int, command: Command, results: list[OpResult]) -> None:
        origin = command.origin
        if origin is None:
            return
        for position, (op, result) in enumerate(zip(command.hints, results, strict=True)):
            if result.status in (DUPLICATE, GAP, WRONG_EPOCH):
                continue
            receipt = f"{origin.node}.{origin.epoch:x}.{origin.first_sequence + position}"
            if receipt in self._outcomes:
                self._violation = f"the hint {receipt} was applied twice"
            decided = index if op.idempotency_key is None else self._decided.setdefault(op.idempotency_key, index)
            value = op.value if isinstance(op, HintedPut) else None
            self._outcomes[receipt] = _LogOutcome(op.key, value, result, index, decided)

    def _has_higher_stamp(self, key: bytes, record: Record) -> bool:
        """Whether the last value of `key` so far has a higher stamp than `record`, with no step of log time since."""
        if not self._writes[key]:
            return False
        last = self._writes[key][-1]
        return last.record is not None and last.log_index > self._stepped_at and last.record.stamp > record.stamp

    def _last_write(self, key: bytes, log_index: int) -> int:
        """The revision of the last write of `key` up to the entry `log_index`; 0 if there is none."""
        return max((write.revision for write in self._writes[key] if write.log_index <= log_index), default=0)

    def check_read(
        self, read: "RecordedOperation", key: bytes, record: Record | None, expected: Record | None
    ) -> str | None:
        """Return the violation of a read at level ONE that returned `record` where the log has `expected`, or None.

        Call it once the entries up to the read's revision are recorded.
        """
        own_writes = [each for each in self._acknowledged if (each.node, each.key) == (read.node, key)]
        if record != expected:
            if record is not None and record.mod_revision:
                return "and it is no pending write"
            value = None if record is None else record.value
            if not any(_value_after(write) == value for write in self._writes_sent_to(read, key)):
                return "and no client wrote it at this node"
            if record is not None and self._has_higher_stamp(key, record):
                return "and it would be superseded"
        for write in own_writes:
            shown = (
                record is not None and write.kind == "put" and record.value == write.value and not record.mod_revision
            )
            if shown and write.at_s < read.all_began_s:
                return f"which is older than a write at level all: {write}"
            if shown:
                self._reads_showing_write.append((read, write))
        earlier = [write for write in own_writes if write.incarnation == read.incarnation and write.at_s < read.began_s]
        same = bool(earlier) and (None if record is None else record.value) == _value_after(earlier[-1])
        if earlier and record == expected and not same:
            self._reads_missing_write.append((read, earlier[-1]))
        return None

    def _writes_sent_to(self, read: "RecordedOperation", key: bytes) -> "list[RecordedOperation]":
        """Every write at level ONE that was sent to the node of `read`, acknowledged or not."""
        return [each for each in self.attempts if each.key == key and read.node in dict(each.sent)]

    def _missed_pending_write(self) -> str | None:
        """Describe a read that missed a pending write of the same process, or return None."""
        for read, write in self._reads_missing_write:
            outcome = self._outcomes.get(write.receipt or "")
            if outcome is None or outcome.decided <= read.applied_index:
                continue
            # A write that was losing can still win through a step of log time, or through another node's copy.
            may_have_been_losing = (
                outcome.result.status == SUPERSEDED
                or self._stepped_at > read.applied_index
                or outcome.decided < outcome.log_index
            )
            if may_have_been_losing and self._last_write(write.key, read.applied_index) > write.node_revision:
                continue
            if not (read.shown[write.key] is None and self._deleted_since(read, write)):
                return f"a read at level one without a write of its own node: {read} / {write}"
        return None

    def _shown_superseded_write(self) -> str | None:
        """Describe a read that returned a pending write although its node had applied the winner, or return None."""
        for read, write in self._reads_showing_write:
            outcome = self._outcomes.get(write.receipt or "")
            if outcome is None or outcome.result.status != SUPERSEDED or len(write.sent) > 1:
                continue
            if self._last_write(write.key, outcome.log_index) <= read.revision:
                return f"a read at level one returned a superseded write: {read} / {write}"
        return None

    def _deleted_since(self, read: "RecordedOperation", write: "RecordedOperation") -> bool:
        """Whether a delete that is newer than `write` may have been pending on the node that served `read`.

        Such a delete explains an empty result, unless the node had already applied a copy of that delete.
        """
        for each in self._writes_sent_to(read, write.key):
            if each is write or each.kind != "delete":
                continue
            outcome = self._outcomes.get(each.receipt or "")
            decided = outcome is not None and outcome.decided <= read.applied_index
            sent = any(node == read.node and write.began_s <= at_s <= read.at_s for node, at_s in each.sent)
            if sent and not decided:
                return True
        return False

    def first_violation(
        self,
        written: dict[int, tuple[bytes, bytes | None]],
        operations: "list[RecordedOperation]",
        lost: "Callable[[RecordedOperation], bool]",
        renaming: bool = False,
    ) -> str | None:
        """Check all writes at level ONE against the log, and return the first violation, or None.

        `lost` tells whether a write may have been lost with a disk. `renaming` is true if a disk was restored from a
        copy, after which nodes may have issued new receipts for their writes.
        """
        if self._violation is not None:
            return self._violation
        if renaming:
            self._find_renamed()

        def may_be_lost(write: "RecordedOperation") -> bool:
            return lost(write) or (renaming and self._may_be_renamed_delete(write))

        by_revision = self._requests_by_revision(operations)
        for write in self._acknowledged:
            if write.receipt not in self._outcomes and may_be_lost(write):
                continue
            violation = self._check_outcome(write, written) or self._check_order(write, by_revision)
            if violation is not None:
                return f"{violation}: {write}"
        for read in operations:
            if read.level == "all" and read.kind == "get" and read.outcome == "ok":
                for write in self._acknowledged[: read.level_one_count]:
                    outcome = self._outcomes.get(write.receipt or "")
                    if not may_be_lost(write) and (outcome is None or outcome.log_index > read.applied_index):
                        return f"a read at level all without an earlier write at level one: {read} / {write}"
        return self._missed_pending_write() or self._shown_superseded_write() or self._check_receipts()

    def _find_renamed(self) -> None:
        """Find the log entries of puts that got a new receipt after a disk was restored, by matching their values."""
        unreported = self._unreported_outcomes()
        for write in self._acknowledged:
            outcome = unreported.get((write.node, write.key, write.value)) if write.kind == "put" else None
            if outcome is not None:
                self._outcomes.setdefault(write.receipt or "", outcome)

    def _may_be_renamed_delete(self, write: "RecordedOperation") -> bool:
        """Deletes carry no unique value, so any of that node and key with an unreported receipt may be `write`."""
        if write.kind != "delete" or write.receipt in self._outcomes:
            return False
        return (write.node, write.key, None) in self._unreported_outcomes()

    def _unreported_outcomes(self) -> dict[tuple[str, bytes, bytes | None], _LogOutcome]:
        """The outcomes whose receipts no client has received, by node, key and value."""
        return {
            (receipt.partition(".")[0], outcome.key, outcome.value): outcome
            for receipt, outcome in self._outcomes.items()
            if receipt not in self._by_receipt
        }

    def _requests_by_revision(self, operations: "list[RecordedOperation]") -> "dict[int, RecordedOperation]":
        """The acknowledged writes of any level that took effect."""
        requests = {each.revision: each for each in operations if each.kind in ("put", "delete") and each.revision}
        for write in self._acknowledged:
            outcome = self._outcomes.get(write.receipt or "")
            if outcome is not None and outcome.result.status == APPLIED:
                requests[outcome.result.revision] = write
        return requests

    def _check_outcome(self, write: "RecordedOperation", written: dict[int, tuple[bytes, bytes | None]]) -> str | None:
        outcome = self._outcomes.get(write.receipt or "")
        if outcome is None:
            return "an acknowledged write at level one was lost"
        value = _value_after(write)
        if (outcome.key, outcome.value) != (write.key, value):
            return "a receipt names another write"
        if outcome.result.status == APPLIED and written.get(outcome.result.revision) != (write.key, value):
            return "a write at level one is not where its result says"
        return None

    def _check_order(self, write: "RecordedOperation", by_revision: "dict[int, RecordedOperation]") -> str | None:
        """Rules 2 and 6."""
        outcome = self._outcomes[write.receipt or ""]
        if outcome.result.status == APPLIED:
            for revision, _, _ in self._writes[write.key]:
                if revision < outcome.result.revision and self._precedes(write, by_revision.get(revision)):
                    return f"it has undone the later write of revision {revision}"
            return None
        # Its own entry has only writes of its own node, which cannot have superseded it.
        winner = self._last_write(write.key, outcome.decided - 1)
        if not winner:
            return "superseded by no write of its key"
        if winner <= write.node_revision:
            return f"superseded by revision {winner}, which its node had applied"
        if self._precedes(by_revision.get(winner), write):
            return f"superseded by revision {winner}, which was acknowledged before it began"
        return None

    def _precedes(self, first: "RecordedOperation | None", second: "RecordedOperation | None") -> bool:
        """Whether `first` was acknowledged before `second` began, by any clock."""
        if first is None or second is None:
            return False
        if first.level == "one" and len(first.sent) > 1:
            return False  # another node may have accepted its copy at any later time
        return first.at_s + self.clock_error_s < second.began_s

    def _check_receipts(self) -> str | None:
        for write, receipt in self._reported:
            outcome = self._outcomes.get(write.receipt or "")
            state = {APPLIED: "committed", SUPERSEDED: "superseded"}.get(outcome.result.status if outcome else -1)
            revision = outcome.result.revision if outcome is not None and state == "committed" else None
            if state is not None and (receipt.state, receipt.revision) != (state, revision):
                return f"the receipt says {receipt}, the log {state} at {revision}: {write}"
        return None


def _counts_as_write(change: Change, feature_level: int) -> bool:
    """Whether a change other than a client's delete may supersede a write at level ONE."""
    if change.after is None:
        return feature_level < EXPIRY_IS_NO_WRITE
    if change.before is not None and change.before.value == change.after.value:
        return feature_level < RENEWAL_IS_NO_WRITE
    return True


def _value_after(write: "RecordedOperation") -> bytes | None:
    """The key's value after the write; None for a delete."""
    return write.value if write.kind == "put" else None
