"""Compares the clients' history with a replay of the committed log.

1. An acknowledged write is in the log at the revision that it returned. A refused one is not, and none is there twice.
2. A read returns the state at its revision. At level ONE, a pending write with a higher stamp may cover it.
3. Each hint is applied once, before any later request at level ALL, and its receipt reports its result.
4. The stamps of a key's values never decrease, not even across a deletion. A write has its earliest copy's stamp.
5. The rules of `kvjepsen.simulator.checks.level_one` hold for the exact revision at which each hint was decided.

A write at level ONE that is retried at other nodes reaches the log as several hints with one name. These are its
*copies*. The first in the log decides the write; a copy with an earlier stamp can still *backdate* it.
"""

from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import History, InjectedFaults, RecordedOperation, Violation
from kvjepsen.simulator.checks.level_one import Evidence, Outcome, Write, check_level_one, next_revision_at_all
from kvjepsen.simulator.invariants.deletions import Deletions, deletes_of_nothing
from kvjepsen.simulator.invariants.replay import AppliedEntry, CommittedLog
from kvstore.model.commands import KIND_CLOCK, Delete, HintedDelete, HintedPut, HintedWrite, Put, PutTtl
from kvstore.model.primitives import Stamp
from kvstore.model.results import APPLIED, DUPLICATE, GAP, WRONG_EPOCH, OpResult
from kvstore.state.contents import Contents
from kvstore.state.machine import Machine


class _Hint(NamedTuple):
    """A write at level ONE, as the log shows it."""

    key: bytes
    value: bytes | None
    """None for a delete."""
    revision: int | None
    """None if it was not applied."""
    decided_by: int
    """The last revision that can have superseded it."""
    by_copy: bool
    """Whether another copy came first in the log, and so has decided the write."""
    backdates_after: int
    """The revision before its own entry. From then on, its stamp counts instead of that of a later copy."""
    position: int
    """The number of hints in the log before its first copy."""


class _StampedValue(NamedTuple):
    """The stamp of the value that a key had at `revision`."""

    revision: int
    stamp: Stamp


class LogInvariants(Evidence):
    """The evidence in the log. Every check raises Violation. `machine` has the state after the replay."""

    def __init__(self, history: History, faults: InjectedFaults) -> None:
        super().__init__(history, faults)
        contents = Contents()
        self.machine = Machine(contents)

        self._written: dict[int, tuple[bytes, bytes | None]] = {}  # puts and deletes, by revision
        self._hints: dict[str, _Hint] = {}  # by receipt
        self._first_copies: dict[bytes, _Hint] = {}  # by the write's name
        self._stamps: defaultdict[bytes, list[_StampedValue]] = defaultdict(list)  # by key, one for each new value
        self._copy_stamps: defaultdict[tuple[bytes, int], list[Stamp]] = defaultdict(list)  # by key and revision
        self._deletions = Deletions(contents, faults.tombstones_max)
        self._clock_steps: list[int] = []  # the revisions at which log time was stepped

    def check_responses(self, log: CommittedLog) -> None:
        """Replay `log`, and check what must hold even while writes are in flight."""
        reads_by_revision: defaultdict[int, list[RecordedOperation]] = defaultdict(list)
        for read in self.history.completed():
            if read.shown:
                reads_by_revision[read.revision].append(read)

        entries = log.replay(self.machine)
        self._check_reads(reads_by_revision.pop(self.machine.revision, []))  # reads of the state before any entry
        for entry in entries:
            self._record_writes(entry)
            self._record_changes(entry)
            self._record_deletions(entry)
            self._record_hints(entry)
            self._check_reads(reads_by_revision.pop(self.machine.revision, []))

        unexplained = [read for reads in reads_by_revision.values() for read in reads]
        if unexplained:
            raise Violation(f"a read of a state that the store never had: {unexplained[0]}")

        self._check_writes()
        self._check_stamps()

    def check_hints(self) -> None:
        """Check the writes at level ONE. Call it after `check_responses`, once none is pending."""
        request_by_revision: dict[float, RecordedOperation] = {
            request.revision: request for request in self.history.completed() if request.is_write and request.revision
        }
        for write in self.history.acknowledged_at_level_one():
            hint = self._hint_of(write)
            if hint is None:
                self.outcomes[write] = None  # it was lost
            elif write.kind == "put" or write.receipt in self._hints:  # a renumbered delete cannot be identified
                self._check_hint(write, hint)
                self.outcomes[write] = Outcome(hint.revision, hint.decided_by, write.node_revision, hint.by_copy)
                request_by_revision[hint.revision or 0] = write

        # The replay has found each write's revision. Now add the request that made it.
        for writes in self.writes.values():
            writes[:] = [Write(revision, request_by_revision.get(revision or 0)) for revision, _ in writes]
        check_level_one(self)

    # -- the evidence

    def _record_writes(self, entry: AppliedEntry) -> None:
        for op, result in zip((*entry.command.ops, *entry.command.hints), entry.results, strict=True):
            has_written = result.status == APPLIED and entry.revision_before < result.revision <= self.machine.revision
            if not has_written:
                continue
            if isinstance(op, Put | PutTtl | HintedPut):
                self._written.setdefault(result.revision, (op.key, op.value))
            elif isinstance(op, Delete | HintedDelete):
                self._written.setdefault(result.revision, (op.key, None))

    def _record_changes(self, entry: AppliedEntry) -> None:
        if entry.command.kind == KIND_CLOCK:
            self._clock_steps.append(entry.revision_before)

        for revision, key, record, previous in entry.changes:
            # Clients never write one value twice, so a change that keeps the value is a renewal.
            has_new_value = record is not None and (previous is None or previous.value != record.value)
            if record is not None and has_new_value:
                self._stamps[key].append(_StampedValue(revision, record.stamp))

            is_client_delete = self._written.get(revision) == (key, None)
            if has_new_value or is_client_delete:
                self.writes[key].append(Write(revision, request=None))

    def _record_deletions(self, entry: AppliedEntry) -> None:
        self._deletions.record(entry)
        for key, place in deletes_of_nothing(entry):
            self.writes[key].append(Write(place, request=None))

    def _record_hints(self, entry: AppliedEntry) -> None:
        origin = entry.command.origin
        if origin is None:
            return  # only a handoff has an origin

        hints_and_results = zip(entry.command.hints, entry.results, strict=True)
        for sequence, (op, result) in enumerate(hints_and_results, start=origin.first_sequence):
            if result.status in (DUPLICATE, GAP, WRONG_EPOCH):
                continue
            receipt = f"{origin.node}.{origin.epoch:x}.{sequence}"
            if receipt in self._hints:
                raise Violation(f"the hint {receipt} was applied twice")

            hint = self._describe_hint(entry, op, result)
            self._hints[receipt] = hint
            if op.idempotency_key is not None:
                self._first_copies.setdefault(op.idempotency_key, hint)
                if hint.revision is not None:
                    self._copy_stamps[op.key, hint.revision].append(Stamp(op.ms, op.counter, origin.node, sequence))

    def _describe_hint(self, entry: AppliedEntry, op: HintedWrite, result: OpResult) -> _Hint:
        """Describe the next hint of the log. A further copy of a write inherits the place of the first."""
        hint = _Hint(
            key=op.key,
            value=op.value if isinstance(op, HintedPut) else None,
            revision=result.revision if result.status == APPLIED else None,
            # Its own entry has only writes of its own node, which cannot have superseded it.
            decided_by=entry.revision_before,
            by_copy=False,
            backdates_after=entry.revision_before,
            position=len(self._hints),
        )
        if op.idempotency_key is None or op.idempotency_key not in self._first_copies:
            return hint

        first_copy = self._first_copies[op.idempotency_key]
        return hint._replace(decided_by=first_copy.decided_by, by_copy=True, position=first_copy.position)

    def _hint_of(self, write: RecordedOperation) -> _Hint | None:
        return self._hints.get(write.receipt or "") or self._renumbered_hint(write)

    def _renumbered_hint(self, write: RecordedOperation) -> _Hint | None:
        """Find `write` in the log under another receipt than its client got.

        A node that starts from an older copy of its data directory gives its pending writes new numbers.
        """
        if not self.faults.rollbacks:
            return None

        issued_receipts = {acknowledged.receipt for acknowledged in self.history.acknowledged_at_level_one()}
        for receipt, hint in self._hints.items():
            is_alike = receipt.startswith(f"{write.node}.") and (hint.key, hint.value) == write.effect
            is_renumbered = is_alike and receipt not in issued_receipts
            if Excuse.RENUMBERED.covers(is_renumbered, write):
                return hint
        return None

    # -- questions about the log; `Evidence` documents those that begin with `may_have`

    def may_have_dropped_tombstone(self, key: bytes, since: float, until: float) -> bool:
        return self._deletions.is_forgotten(key, since, until)

    def may_have_applied_late_copy(self, key: bytes, after: float, before: float) -> bool:
        # The first copy in the log is the one that was applied. It was late if another has an earlier stamp.
        return any(
            written_key == key and after < revision < before and min(stamps) < stamps[0]
            for (written_key, revision), stamps in self._copy_stamps.items()
        )

    def may_have_lost_before(self, rival: RecordedOperation, write: RecordedOperation) -> bool:
        own_hint = self._hint_of(write)
        if own_hint is None or not super().may_have_lost_before(rival, write):
            return False

        if rival.receipt is not None and rival.receipt in self._hints:
            candidates = [self._hints[rival.receipt]]
        else:  # only its key and value identify it
            candidates = [hint for hint in self._hints.values() if (hint.key, hint.value) == rival.effect]
        superseded = [hint for hint in candidates if hint.revision is None]
        return any(hint.position < own_hint.position for hint in superseded)

    def may_have_had_late_stamp(self, write: RecordedOperation, revision: float) -> bool:
        hint = self._hint_of(write)
        if hint is None or hint.revision is None or not hint.by_copy:
            return False
        return revision <= hint.backdates_after  # the earlier stamp did not count yet

    def has_hint(self, receipt: str) -> bool:
        """Whether the write with `receipt` was handed off."""
        return receipt in self._hints

    def revision_of_put(self, key: bytes, value: bytes) -> int:
        """The revision at which `key` got `value`; 0 if it never did."""
        return next((revision for revision, effect in self._written.items() if effect == (key, value)), 0)

    def may_have_stepped(self, since: int, until: int) -> bool:
        return any(since <= revision <= until for revision in self._clock_steps)

    # -- the rules

    def _check_reads(self, reads: list[RecordedOperation]) -> None:
        """Rule 2, for the reads at the revision that the replay has reached."""
        for read in reads:
            for key, record in read.shown.items():
                expected = self.machine.get(key)
                if record == expected:
                    continue

                # A pending delete shows no record, and a pending put shows one without a revision.
                may_be_pending = read.level == "one" and (record is None or not record.mod_revision)
                value = None if record is None else record.value
                local_writes = [write.effect for write in self.history.sent_at_level_one(read.node, key)]
                if not may_be_pending or (key, value) not in local_writes:
                    raise Violation(f"a read showed {record}, the log says {expected}: {read}")

    def _check_writes(self) -> None:
        """Rule 1. Only puts can be counted, because only their values are unique."""
        times_applied = Counter(self._written.values())
        for write in self.history.operations:
            has_revision = write.kind in ("put", "delete") and write.revision
            if has_revision and self._written.get(write.revision) != write.effect:
                raise Violation(f"an acknowledged write was lost: {write}")
            if write.kind != "put":
                continue

            was_refused = write.outcome == "not_applied" and not write.unanswered
            if was_refused and times_applied[write.effect]:
                raise Violation(f"a write that was refused took effect: {write}")
            if times_applied[write.effect] > 1:
                raise Violation(f"a write took effect {times_applied[write.effect]} times: {write}")

    def _check_stamps(self) -> None:
        """Rule 4, for the values in the log and for the pending values that reads have shown."""
        for key in dict.fromkeys(write.key for write in self.history.all_writes()):
            for older, newer in pairwise(self._stamps[key]):
                self._check_stamp(key, older, newer)

        for read in self.history.completed():
            for key, record in read.shown.items():
                if record is None or record.mod_revision:
                    continue  # not a pending value, which has no revision yet
                applied = [value for value in self._stamps[key] if value.revision <= read.revision]
                if applied and not self._has_received_copy(read.node, key, applied[-1].revision):
                    self._check_stamp(key, applied[-1], _StampedValue(read.revision, record.stamp))

    def _has_received_copy(self, node: str, key: bytes, revision: int) -> bool:
        """Whether `node` may know an earlier stamp of the write at `revision` than the log has."""
        received = self.history.sent_at_level_one(node, key)
        return any(len(write.sent) > 1 and write.effect == self._written.get(revision) for write in received)

    def _check_stamp(self, key: bytes, older: _StampedValue, newer: _StampedValue) -> None:
        """Check that `newer` has no lower stamp than the earliest copy of `older`, or has an excuse."""
        since = older.revision
        revision, stamp = newer
        earliest_stamp = min([older.stamp, *self._copy_stamps.get((key, since), ())])
        if stamp >= earliest_stamp:
            return

        if Excuse.STEP_BACK.covers(self.may_have_stepped(since, revision), stamp):
            return
        if not Excuse.NO_TOMBSTONE.covers(self.may_have_dropped_tombstone(key, since, revision), stamp):
            raise Violation(f"{key!r} went back to the stamp {stamp} at revision {revision}")

    def _check_hint(self, write: RecordedOperation, hint: _Hint) -> None:
        """Rule 3, for one acknowledged write and its hint in the log."""
        if (hint.key, hint.value) != write.effect:
            raise Violation(f"a receipt names another write: {write}")
        if hint.revision is not None and self._written.get(hint.revision) != write.effect:
            raise Violation(f"a write at level one is not where its result says: {write}")
        if hint.decided_by > next_revision_at_all(self.history, write) and not self.faults.excuse_loss(write):
            raise Violation(f"a request at level all has not waited for an earlier write at level one: {write}")

        receipt = self.history.receipts.get(write)
        expected = ("superseded" if hint.revision is None else "committed", hint.revision)
        if receipt is not None and (receipt.state, receipt.revision) != expected:
            raise Violation(f"the receipt says {receipt}, the log {expected}: {write}")
