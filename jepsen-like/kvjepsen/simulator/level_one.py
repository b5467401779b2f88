"""Rules for writes at level ONE. (A hint is such a write while it is pending at the node that accepted it.)

1. An acknowledged write is in the log exactly once, with its result, unless the accepting node lost its disk. The write
   may have a new receipt if that node's data directory was restored from a copy. The node issues new receipts when it
   learns that the epoch in its old receipts is outdated.
2. An acknowledged write W is either applied, or superseded by another write X. X may supersede W only if the accepting
   node had not yet applied X when it acknowledged W. Several nodes may accept W under one idempotency key, and the
   first copy in the log then decides the outcome. In that case, the rule is checked for the node that had applied the
   fewest entries. From feature level 9 on, an expiry, an eviction or the end of a lease is no such write X: only the
   write whose value it has removed is.
3. A read at level ONE returns a pending write that the same process accepted, unless that write will be superseded.
   Once a write at level ALL is acknowledged, older writes are no longer pending on the nodes that were voters. (Older
   means acknowledged before the write at ALL began.) The read may find the key absent if a later delete was sent to the
   same node. That delete may have arrived during the read, or may repeat a delete that another node acknowledged. It
   does not count if the node had already applied a write with the same idempotency key.
4. A read at level ALL reflects every write at level ONE that was acknowledged before the read began.
5. At the end, every receipt agrees with the log.
6. The stamp of a key's record never decreases, except across a deletion or a step of log time.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from kvstore.model.commands import KIND_CLOCK, Command, Delete, HintedDelete, HintedPut, Put
from kvstore.model.features import EXPIRY_KEEPS_STAMP
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, DUPLICATE, GAP, SUPERSEDED, WRONG_EPOCH, OpResult, Receipt, Record
from kvstore.state.machine import Machine

if TYPE_CHECKING:
    from kvjepsen.simulator.checks import RecordedOperation


class _LogOutcome:
    """The outcome of one write at level ONE, according to the log.

    If a newer write superseded it, `winner` is the revision of that write, and otherwise 0. `decided` is the log index
    of the first write with the same idempotency key; any later copy has no effect.
    """

    __slots__ = ("decided", "index", "key", "result", "stamp", "value", "winner")

    def __init__(
        self, key: bytes, value: bytes | None, stamp: Stamp, result: OpResult, index: int, winner: int, decided: int
    ) -> None:
        self.key, self.value, self.stamp = key, value, stamp
        self.result, self.index, self.winner, self.decided = result, index, winner, decided


class LevelOneWrites:
    """The acknowledged writes at level ONE, in order of acknowledgement. `attempts` holds all that were sent."""

    def __init__(self) -> None:
        self._acknowledged: list[RecordedOperation] = []
        self._by_receipt: dict[str, RecordedOperation] = {}
        self._outcomes: dict[str, _LogOutcome] = {}
        self._reported: list[tuple[RecordedOperation, Receipt]] = []
        self._violation: str | None = None
        self._reads_missing_write: list[tuple[RecordedOperation, RecordedOperation, Stamp]] = []
        self._stamps: dict[bytes, Stamp] = {}
        self._stepped_at = 0  # the revision of the last step of log time
        self._decided: dict[bytes, int] = {}
        self._deletes: set[int] = set()  # the revisions of the tombstones that have a stamp of their own
        self._feature_level, self._last_revision = 1, 0  # after the previous entry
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

    def record_entry(self, command: Command, results: list[OpResult], index: int, machine: Machine) -> None:
        """Record a log entry and the results of applying it."""
        self._check_stamps(command, machine)
        self._record_deletes(command, results, machine)
        origin = command.origin
        if origin is None:
            return
        for position, (op, result) in enumerate(zip(command.hints, results, strict=True)):
            if result.status in (DUPLICATE, GAP, WRONG_EPOCH):
                continue
            receipt = f"{origin.node}.{origin.epoch:x}.{origin.first_sequence + position}"
            if receipt in self._outcomes:
                self._violation = f"the hint {receipt} was applied twice"
            winner = self._last_write(op.key, machine) if result.status == SUPERSEDED else 0
            stamp = Stamp(op.ms, op.counter, origin.node, origin.first_sequence + position)
            decided = index if op.idempotency_key is None else self._decided.setdefault(op.idempotency_key, index)
            value = op.value if isinstance(op, HintedPut) else None
            self._outcomes[receipt] = _LogOutcome(op.key, value, stamp, result, index, winner, decided)

    def _record_deletes(self, command: Command, results: list[OpResult], machine: Machine) -> None:
        self._deletes.update(
            result.revision
            for op, result in zip((*command.ops, *command.hints), results, strict=True)
            if isinstance(op, Delete | HintedDelete) and result.status == APPLIED
        )
        if self._feature_level < EXPIRY_KEEPS_STAMP:
            self._deletes.update(range(self._last_revision + 1, machine.revision + 1))
        self._feature_level, self._last_revision = machine.feature_level, machine.revision

    def _last_write(self, key: bytes, machine: Machine) -> int:
        """The revision of the last write of `key` that can supersede a hint."""
        revision = machine.inspect(key)[0]
        removed = revision and revision not in self._deletes and machine.get(key) is None
        expired = machine.get_at(key, revision - 1) if removed else None
        return revision if expired is None else expired.mod_revision

    def _check_stamps(self, command: Command, machine: Machine) -> None:
        if command.kind == KIND_CLOCK:
            self._stamps.clear()
            self._stepped_at = machine.revision
        for op in (*command.ops, *command.hints):
            if not isinstance(op, Put | Delete | HintedPut | HintedDelete):
                continue
            key, record = op.key, machine.get(op.key)
            before = self._stamps.pop(key, None)
            if record is not None and record.mod_revision > self._stepped_at:
                self._stamps[key] = record.stamp
                if before is not None and record.stamp < before:
                    self._violation = f"{key!r} went back from stamp {before} to {record.stamp}"

    def check_read(
        self, read: "RecordedOperation", key: bytes, record: Record | None, expected: Record | None, machine: Machine
    ) -> str | None:
        """Check a read at level ONE that returned `record`, where the log has `expected`. Return the violation, or
        None.

        They may differ only because of a pending write on the read's own node that will not be superseded. `machine` is
        the state at the read's revision.
        """
        own_writes = [each for each in self._acknowledged if (each.node, each.key) == (read.node, key)]
        if record != expected:
            if record is not None and record.mod_revision:
                return "and it is no pending write"
            value = None if record is None else record.value
            if not any(_value_after(write) == value for write in self._writes_sent_to(read, key)):
                return "and no client wrote it at this node"
            if record is not None and record.stamp < machine.stamp_of(key):
                return "and it would be superseded"
        for write in own_writes:
            shown = (
                record is not None and write.kind == "put" and record.value == write.value and not record.mod_revision
            )
            if shown and write.at_s < read.all_began_s:
                return f"which is older than a write at level all: {write}"
        earlier = [write for write in own_writes if write.incarnation == read.incarnation and write.at_s < read.began_s]
        same = bool(earlier) and (None if record is None else record.value) == _value_after(earlier[-1])
        if earlier and record == expected and not same:
            self._reads_missing_write.append((read, earlier[-1], machine.stamp_of(key)))
        return None

    def _writes_sent_to(self, read: "RecordedOperation", key: bytes) -> "list[RecordedOperation]":
        """Every write at level ONE that was sent to the node of `read`, acknowledged or not."""
        return [each for each in self.attempts if each.key == key and read.node in dict(each.sent)]

    def _missed_pending_write(self) -> str | None:
        """Describe a read that missed a pending write which the same process had acknowledged
        earlier; or return None.
        """
        for read, write, shown_stamp in self._reads_missing_write:
            outcome = self._outcomes.get(write.receipt or "")
            if outcome is None or outcome.decided <= read.applied_index or outcome.stamp <= shown_stamp:
                continue
            if not (read.shown[write.key] is None and self._deleted_since(read, write)):
                return f"a read at level one without a write of its own node: {read} / {write}"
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

        An acknowledged write must be in the log, visible to later reads at level ALL, and consistent with its receipt.
        It may be superseded only by a write that the accepting node had not yet seen.

        `lost` tells whether a write may have been lost with a disk. `renaming` is true if a disk was restored from a
        copy, after which nodes may have issued new receipts for their writes.
        """
        if self._violation is not None:
            return self._violation
        if renaming:
            self._find_renamed()

        def may_be_lost(write: "RecordedOperation") -> bool:
            # Deletes carry no unique value, so a renamed one cannot be matched to its original.
            return lost(write) or (renaming and write.kind == "delete" and write.receipt not in self._outcomes)

        for write in self._acknowledged:
            if may_be_lost(write):
                continue
            violations = self._check_outcome(write, written, renaming)
            if violations is not None:
                return f"{violations}: {write}"
        for read in operations:
            if read.level == "all" and read.kind == "get" and read.outcome == "ok":
                for write in self._acknowledged[: read.level_one_count]:
                    outcome = self._outcomes.get(write.receipt or "")
                    if not may_be_lost(write) and (outcome is None or outcome.index > read.applied_index):
                        return f"a read at level all without an earlier write at level one: {read} / {write}"
        return self._missed_pending_write() or self._check_receipts()

    def _find_renamed(self) -> None:
        """Find the log entries of puts that got a new receipt after a disk was restored, by matching their values."""
        unreported = {
            (receipt.partition(".")[0], outcome.key, outcome.value): outcome
            for receipt, outcome in self._outcomes.items()
            if receipt not in self._by_receipt and outcome.value is not None
        }
        for write in self._acknowledged:
            outcome = unreported.get((write.node, write.key, write.value)) if write.kind == "put" else None
            if outcome is not None:
                self._outcomes.setdefault(write.receipt or "", outcome)

    def _check_outcome(
        self, write: "RecordedOperation", written: dict[int, tuple[bytes, bytes | None]], renaming: bool
    ) -> str | None:
        outcome = self._outcomes.get(write.receipt or "")
        if outcome is None:
            return "an acknowledged write at level one was lost"
        value = _value_after(write)
        if (outcome.key, outcome.value) != (write.key, value):
            return "a receipt names another write"
        if outcome.result.status == APPLIED and written.get(outcome.result.revision) != (write.key, value):
            return "a write at level one is not where its result says"
        # After a disk was restored, a node may have applied revisions of the lost log.
        if outcome.result.status == SUPERSEDED and 0 < outcome.winner <= write.node_revision and not renaming:
            return f"superseded by revision {outcome.winner}, which its node had applied"
        return None

    def _check_receipts(self) -> str | None:
        for write, receipt in self._reported:
            outcome = self._outcomes.get(write.receipt or "")
            state = {APPLIED: "committed", SUPERSEDED: "superseded"}.get(outcome.result.status if outcome else -1)
            revision = outcome.result.revision if outcome is not None and state == "committed" else None
            if state is not None and (receipt.state, receipt.revision) != (state, revision):
                return f"the receipt says {receipt}, the log {state} at {revision}: {write}"
        return None


def _value_after(write: "RecordedOperation") -> bytes | None:
    """The key's value after the write; None for a delete."""
    return write.value if write.kind == "put" else None
