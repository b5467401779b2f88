"""Checks the contract of level ONE: an acknowledged write takes effect, unless a later request sets, changes or deletes
that key's value. A delete counts even if it finds nothing.

1. No acknowledged write is lost.
2. It is superseded only by a write of its key that may be later. That excludes what its node had applied, and what was
   acknowledged before it by more than the allowed drift of the clocks.
3. It undoes no write that began after it by more than that drift.
4. A read at level ALL reflects it.
5. A read at level ONE on its node shows it, or a write that may be later.
6. A read shows it as pending only on a node to which it was sent, and only until that node has applied its result, the
   write that supersedes it, or a later write at level ALL.

The rules are applied to `Evidence`, which has only what clients saw. Where that leaves a doubt, the store passes.
`kvjepsen.simulator.invariants.log` then applies the same rules to the exact facts.

A write that is retried at other nodes has several *copies*, each with its own stamp. All but the earliest are *late*.
"""

import math
from collections import defaultdict
from typing import Final, NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import History, InjectedFaults, RecordedOperation, Violation
from kvstore.errors import NotFound

CLOCK_DRIFT_S_MAX: Final = 1.0


class Outcome(NamedTuple):
    """What became of a write at level ONE.

    - `revision`: where it took effect; None if it was superseded.
    - `decided_by`: the store's revision was no higher when that was decided.
    - `node_revision`: each node that accepted it had applied at least this revision.
    - `by_copy`: another node's copy may have decided.
    """

    revision: int | None
    decided_by: float
    node_revision: int
    by_copy: bool


class Write(NamedTuple):
    """A write of a key's value, or a delete. Without a `revision`, it may have taken effect at any time.

    A delete that found nothing lies half-way between two revisions.
    """

    revision: float | None
    request: RecordedOperation | None


class Evidence:
    """What is known about the writes of a run. `outcomes` has None for a write that was lost.

    Among the bounds of revisions, `after` and `before` are exclusive, and `since` and `until` inclusive. The `may_have`
    methods answer roughly here, often without their arguments; `LogInvariants` overrides them with the log's facts.
    """

    def __init__(self, history: History, faults: InjectedFaults) -> None:
        self.history = history
        self.faults = faults
        self.outcomes: dict[RecordedOperation, Outcome | None] = {}
        self.writes: defaultdict[bytes, list[Write]] = defaultdict(list)

    def writes_between(self, key: bytes, after: float, until: float) -> list[Write]:
        """The writes of `key` that may follow the revision `after`, and precede the one after `until`."""
        # `< until + 1` includes a delete that found nothing, which lies half a revision after `until`.
        return [write for write in self.writes[key] if write.revision is None or after < write.revision < until + 1]

    def may_have_dropped_tombstone(self, key: bytes, since: float, until: float) -> bool:
        """Whether `key` may have been deleted at the revision `since` or later, and that was forgotten by `until`."""
        return self.faults.tombstones_max < math.inf

    def may_have_applied_late_copy(self, key: bytes, after: float, before: float) -> bool:
        """Whether a write of `key` between these revisions may have taken effect through a later one of its copies."""
        requests = (write.request for write in self.writes_between(key, after, until=before - 1))
        return any(request is not None and request.level == "one" and len(request.sent) > 1 for request in requests)

    def may_have_lost_before(self, rival: RecordedOperation, write: RecordedOperation) -> bool:
        """Whether `rival` may have been superseded before `write` reached the log. Both are writes at level ONE."""
        outcome = self.outcomes.get(rival)
        if outcome is None:
            return rival.outcome != "not_applied"
        return outcome.revision is None

    def may_have_had_late_stamp(self, write: RecordedOperation, revision: float) -> bool:
        """Whether, at `revision`, `write` may have counted with the stamp of a copy other than the acknowledged one."""
        return len(write.sent) > 1

    def may_have_stepped(self, since: int, until: int) -> bool:
        """Whether log time may have stepped between these revisions."""
        return self.faults.clock_jumps_s > 0


def evidence_of_clients(history: History, faults: InjectedFaults) -> Evidence:
    """Collect the evidence from responses and final receipts. Raises Violation."""
    evidence = Evidence(history, faults)
    for write, receipt in history.receipts.items():
        if receipt.state == "pending":
            raise Violation(f"a write at level one is still pending after a write at level all: {write}")
        if receipt.state == "unknown":
            evidence.outcomes[write] = None
        else:
            decided_by = receipt.revision or _decided_at_latest(history, faults, write)
            evidence.outcomes[write] = Outcome(
                receipt.revision, decided_by, write.shown_revision, by_copy=len(write.sent) > 1
            )

    for write in history.all_writes():
        if (outcome := evidence.outcomes.get(write)) is not None:
            if outcome.revision is not None:
                evidence.writes[write.key].append(Write(outcome.revision, write))
        elif write.outcome != "not_applied" or _may_have_deleted_nothing(write):
            has_known_revision = write.revision and not write.before_log_loss
            evidence.writes[write.key].append(Write(write.revision if has_known_revision else None, write))
    return evidence


def _decided_at_latest(history: History, faults: InjectedFaults, write: RecordedOperation) -> float:
    """The revision by which a superseded write must have been decided."""
    # A request at level ALL waits for earlier writes at level ONE. A restored disk voids that promise.
    return math.inf if faults.rollbacks else next_revision_at_all(history, write)


def _is_applied_by(outcome: Outcome | None, revision: int) -> bool:
    """Whether the write with this outcome took effect at `revision` or earlier."""
    if outcome is None or not outcome.revision:
        return False
    return outcome.revision <= revision


def _may_have_deleted_nothing(write: RecordedOperation) -> bool:
    # Only the error of the last attempt is known.
    return write.kind == "delete" and (write.error == NotFound.code or len(write.sent) > 1)


def next_revision_at_all(history: History, write: RecordedOperation) -> float:
    """The lowest revision among the requests at level ALL that began after `write` was acknowledged."""
    later = (request for request in history.completed() if request.level == "all" and request.began_s > write.at_s)
    return min((request.revision for request in later), default=math.inf)


def check_level_one(evidence: Evidence) -> None:
    """Apply all rules. Raises Violation."""
    for write, outcome in evidence.outcomes.items():
        if outcome is None:
            if not evidence.faults.excuse_loss(write):
                raise Violation(f"an acknowledged write at level one was lost: {write}")
        elif outcome.revision is None:
            _check_superseded(evidence, write, outcome)
        else:
            _check_applied(evidence, write, outcome.revision)

    for read in evidence.history.completed():
        for key, record in read.shown.items():
            if read.level == "all":
                _check_read_at_all(evidence, read)
            elif record is not None and not record.mod_revision:  # a pending value has no revision yet
                _check_pending_value(evidence, read, key, record.value)
            elif read.level == "one":
                _check_last_local_write(evidence, read, key)


def _must_precede(first: RecordedOperation | None, second: RecordedOperation | None) -> bool:
    """Whether `first` was acknowledged so long before `second` began that no allowed drift can reverse them."""
    if first is None or second is None or first.outcome != "ok":
        return False
    return _gap_s(first, second) > CLOCK_DRIFT_S_MAX


def _gap_s(first: RecordedOperation, second: RecordedOperation) -> float:
    # At level ONE, each copy that a client sends gets a stamp of its own.
    first_ended_s = first.last_attempt_ended_s if first.level == "one" else first.at_s
    return second.began_s - first_ended_s


def _excuse_reversal(evidence: Evidence, first: RecordedOperation, second: RecordedOperation, revision: float) -> bool:
    """Whether an excuse lets `first` count as later than `second` at `revision`."""
    clock_error_s = CLOCK_DRIFT_S_MAX + evidence.faults.clock_jumps_s
    if Excuse.WRONG_CLOCKS.covers(_gap_s(first, second) <= clock_error_s, first):
        return True

    # An abandoned copy may come first only if a fault holds up the node with the acknowledged copy.
    was_held_up = evidence.faults.impaired_until_s.get(first.node, -math.inf) > first.at_s
    was_abandoned = first.level == "one" and first.unanswered
    was_late = was_abandoned and was_held_up and evidence.may_have_had_late_stamp(first, revision)
    return Excuse.LATE_COPY.covers(was_late, first)


def _excuse_by_undone_write(evidence: Evidence, write: RecordedOperation, outcome: Outcome) -> bool:
    """Whether `write` may have lost to a later write that has no revision, because a late copy superseded it."""
    if not evidence.may_have_applied_late_copy(write.key, after=outcome.node_revision, before=outcome.decided_by + 1):
        return False

    for other in evidence.history.all_writes():
        is_rival = other is not write and other.key == write.key and other.level == "one"
        if not is_rival or _must_precede(other, write):
            continue
        # A node hands off in order, so only a write at another node can have arrived first.
        was_elsewhere = other.node != write.node or len(other.sent) > 1
        if Excuse.LATE_COPY.covers(was_elsewhere and evidence.may_have_lost_before(other, write), write):
            return True
    return False


def _check_superseded(evidence: Evidence, write: RecordedOperation, outcome: Outcome) -> None:
    """Rule 2: a write that may be later must explain why `write` was superseded."""
    after = outcome.node_revision
    until = outcome.decided_by
    rivals = [other.request for other in evidence.writes_between(write.key, after, until)]
    if not all(_must_precede(rival, write) for rival in rivals):
        return  # one of them may be the later write

    if any(_excuse_reversal(evidence, rival, write, outcome.decided_by) for rival in rivals if rival is not None):
        return
    if _excuse_by_undone_write(evidence, write, outcome):
        return

    if rivals:
        raise Violation(f"superseded by a write that was acknowledged before it began: {write} / {rivals[-1]}")
    raise Violation(f"superseded by no write since revision {outcome.node_revision}, which its node had: {write}")


def _check_applied(evidence: Evidence, write: RecordedOperation, revision: int) -> None:
    """Rule 3: by taking effect at `revision`, `write` has undone no write that is certainly later."""
    for undone_at, undone in evidence.writes_between(write.key, after=0, until=revision - 1):
        if undone_at is None or undone is None or not _must_precede(write, undone):
            continue
        if Excuse.NO_TOMBSTONE.covers(evidence.may_have_dropped_tombstone(write.key, undone_at, revision), write):
            continue
        if not _excuse_reversal(evidence, write, undone, revision):
            raise Violation(f"it has undone the later write of revision {undone_at}: {write}")


def _check_read_at_all(evidence: Evidence, read: RecordedOperation) -> None:
    """Rule 4: no write that was acknowledged before `read` takes effect after it."""
    for write, outcome in evidence.outcomes.items():
        if outcome is None or outcome.revision is None:
            continue  # it never took effect
        is_missed = write.at_s < read.began_s and outcome.revision > read.revision
        if is_missed and not evidence.faults.excuse_loss(write):
            raise Violation(f"a read at level all without an earlier write at level one: {read} / {write}")


def _check_last_local_write(evidence: Evidence, read: RecordedOperation, key: bytes) -> None:
    """Rule 5, for a read that shows no pending value of `key`."""
    local_writes = evidence.history.sent_at_level_one(read.node, key)
    earlier = [
        other for other in local_writes if other.receipt and other.node == read.node and other.at_s < read.began_s
    ]
    write = max(earlier, key=lambda other: other.at_s, default=None)
    if write is None or (outcome := evidence.outcomes.get(write)) is None:
        return

    if outcome.revision is not None and outcome.revision <= read.revision:
        return  # the state that was read includes it
    if read.shown[key] is None and any(_may_hide(evidence, other, write, read) for other in local_writes):
        return  # the read may have shown a pending delete
    if _may_have_shown_rival(evidence, read, key, write, outcome):
        return

    # A lost disk is no excuse: the write was handed off, and a successor catches up before it serves this level.
    if not evidence.faults.excuse_rollback(write):
        raise Violation(f"a read at level one without a write of its own node: {read} / {write}")


def _may_have_shown_rival(
    evidence: Evidence, read: RecordedOperation, key: bytes, write: RecordedOperation, outcome: Outcome
) -> bool:
    """Whether `read` may have shown another write of `key`, which its node took for later than `write`."""
    after = outcome.node_revision
    if not evidence.writes_between(key, after, until=read.revision):
        return False
    if outcome.revision is None or outcome.by_copy:
        return True

    # The write was losing when it was read, and has won nevertheless. That needs an excuse.
    if Excuse.WRONG_CLOCKS.covers(evidence.may_have_stepped(read.revision, outcome.revision), write):
        return True
    if Excuse.LATE_COPY.covers(evidence.may_have_applied_late_copy(key, after, before=read.revision + 1), write):
        return True
    return Excuse.NO_TOMBSTONE.covers(evidence.may_have_dropped_tombstone(key, after, outcome.revision), write)


def _may_hide(evidence: Evidence, delete: RecordedOperation, write: RecordedOperation, read: RecordedOperation) -> bool:
    """Whether `delete` is a delete that may be no older than `write`, and may have been pending during `read`."""
    if delete.kind != "delete" or _is_applied_by(evidence.outcomes.get(delete), read.revision):
        return False
    may_be_later = delete.unanswered > 0 or write.began_s <= delete.last_attempt_ended_s
    return delete.began_s <= read.at_s and may_be_later


def _check_pending_value(evidence: Evidence, read: RecordedOperation, key: bytes, value: bytes) -> None:
    """Rule 6, for a read that shows `value` as pending."""
    write = next((sent for sent in evidence.history.sent_at_level_one(read.node, key) if sent.value == value), None)
    if write is None or write.outcome == "not_applied" or read.level != "one":
        raise Violation(f"a read showed {value!r} as pending, which its node had not accepted: {read}")

    outcome = evidence.outcomes.get(write)
    if outcome is None or write.node != read.node:
        return
    precedes_write_at_all = write.at_s < read.all_began_s
    if precedes_write_at_all or _is_applied_by(outcome, read.revision):
        raise Violation(f"a read showed a write as pending after its handoff: {read} / {write}")

    after = read.revision
    until = outcome.decided_by
    if outcome.revision is not None or outcome.by_copy or evidence.writes_between(key, after, until):
        return  # it has won, or may have lost only after the read
    if not _excuse_by_undone_write(evidence, write, outcome):
        raise Violation(f"a read at level one returned a superseded write: {read} / {write}")
