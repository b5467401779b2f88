"""A linear-time linearizability checker for histories with revisions. It does not search.

Every acknowledged mutation returns its revision, and every read returns the revision of its value. That already fixes
the order of operations, so only these violations are possible:

1. Two mutations have the same revision, or a read shows a value other than the one written at its revision.
2. A read shows a revision that no mutation returned, and no unused mutation with unknown outcome wrote that value.
   This catches rejected writes that become visible, and writes that take effect twice.
3. A mutation's precondition did not hold: the old value of a cas, the revision in a condition, or the previous
   version. If versions are skipped, each must come from a mutation with unknown outcome that no client observed.
4. Real-time order is violated: operation A completed before B was invoked, but revisions order B before A.
5. An observation without a revision (an absent key, a failed condition) fits no position that real time allows.

An unobserved mutation with unknown outcome may explain 3 or 5. The verdict is then UNKNOWN, and the search decides.
This checker shares no code with the search, so that they can cross-check each other.

Across keys, revisions must increase in real time, and a read must reflect every revision in an earlier response.

Times are indexes in the history: an operation is invoked at `op.i`, and completes at `op.ended`.
"""

import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvjepsen.checking.high_water_mark import HighWaterMark
from kvjepsen.checking.revision_index import MUTATIONS, RevisionIndex
from kvjepsen.checking.verdict import Finding, Findings, Result, Verdict, first_findings
from kvjepsen.records import ABSENT, NEVER, UNMET, History, Operation, comparable


@dataclass(frozen=True, slots=True, kw_only=True)
class Revisions(Result):
    """The result of the revision check. `undecided` counts the keys that revisions alone could not decide."""

    keys: int
    undecided: int
    mutations: int
    reads: int


class KeyResult(NamedTuple):
    """The verdict for one key."""

    verdict: Verdict
    finding: Finding | None = None


def check(history: History) -> Revisions:
    """Check each key separately, then the order of revisions across keys."""
    findings = Findings()
    undecided = 0
    by_key = history.by_key()
    for operations in by_key.values():
        key_result = check_key(operations)
        if key_result.finding is not None:
            findings.append(key_result.finding)
        if key_result.verdict is Verdict.UNKNOWN:
            undecided += 1
    _check_across_keys(history.operations, findings)

    # One undecided key counts as if nothing was checked, so that the verdict cannot be VALID.
    checked_keys = 0 if undecided else len(by_key)
    verdict = findings.verdict(checked_keys)
    with_revision = [op for op in history.operations if op.revision is not None and op.outcome != "fail"]
    reads = sum(op.f == "read" for op in with_revision)
    return Revisions(
        verdict=verdict,
        broken=len(findings),
        findings=first_findings(findings),
        keys=len(by_key),
        undecided=undecided,
        mutations=len(with_revision) - reads,
        reads=reads,
    )


def check_key(operations: Sequence[Operation]) -> KeyResult:
    """Check one key for linearizability. The verdict is UNKNOWN if its revisions alone cannot decide."""
    checker = _KeyChecker()
    try:
        for operation in operations:
            checker.add(operation)
        checker.match_reads_to_writes()
        checker.check_preconditions()
        checker.check_real_time_order()
        checker.check_observations()
    except _NeedsSearch:
        return KeyResult(Verdict.UNKNOWN)
    except _Violation as violation:
        if checker.ambiguous:
            return KeyResult(Verdict.UNKNOWN)
        finding = Finding("not linearizable", violation.problem, tuple(sorted({op.i for op in violation.ops})))
        return KeyResult(Verdict.INVALID, finding)
    return KeyResult(Verdict.VALID)


class _NeedsSearch(Exception):
    """Revisions alone cannot decide whether the key is linearizable."""


class _Violation(Exception):
    def __init__(self, problem: str, *ops: Operation | None) -> None:
        super().__init__(problem)
        self.problem = problem
        self.ops = [op for op in ops if op is not None]


@dataclass(slots=True)
class _Revision:
    """One revision of the key: the mutation that created it and the reads that returned it."""

    revision: int
    mutation: Operation | None = None
    reads: list[Operation] = field(default_factory=list)

    @property
    def value(self) -> Any:
        if self.mutation is not None:
            return _written_value(self.mutation)
        return comparable(self.reads[0].shown) if self.reads else None

    @property
    def reported_version(self) -> int | None:
        """The version that the mutation returned, or else the first version that a read returned."""
        if self.mutation is not None and self.mutation.f != "delete" and self.mutation.version is not None:
            return self.mutation.version
        return next((read.version for read in self.reads if read.version is not None), None)


class _KeyChecker:
    """Checks one key. It sorts the operations that have a revision by that revision, then fits in the others.

    Call `add` for every operation, then `match_reads_to_writes`, and then the checks.
    """

    def __init__(self) -> None:
        # Filled by `add`.
        self._revisions: dict[int, _Revision] = {}
        self._indeterminate: list[Operation] = []  # mutations with unknown outcome and revision
        self._refused: list[Operation] = []
        # Operations that reveal the state without a revision, each with a test of whether a revision fits it.
        self._observations: list[tuple[Operation, Callable[[_Revision], bool]]] = []

        # Set by `match_reads_to_writes`.
        self.ambiguous = False  # whether another matching of reads to writes might avoid a violation
        self._order: list[_Revision] = []  # ascending; it begins with revision 0, the absent key
        self._unobserved: list[Operation] = []  # unconditional mutations that can still explain a skipped version
        self._unobserved_max = 0  # how many more mutations, conditional or not, may have taken effect unobserved
        self._first_unobserved = NEVER  # invocation of the first mutation that may have taken effect unobserved

    def add(self, op: Operation) -> None:
        """Add an operation.

        Raises _NeedsSearch if it should have a revision but has none, and _Violation if two mutations have the same
        revision.
        """
        if not op.linearizable:
            return
        if op.outcome == "fail":
            self._add_failed(op)
        elif op.f == "read":
            self._add_read(op)
        elif op.f not in MUTATIONS:
            raise _NeedsSearch
        elif op.revision is None:
            if op.outcome == "ok":
                raise _NeedsSearch
            self._indeterminate.append(op)
        else:
            entry = self._revisions.setdefault(op.revision, _Revision(op.revision))
            if entry.mutation is not None:
                raise _Violation(f"two writes were given revision {op.revision}", entry.mutation, op)
            entry.mutation = op

    def _add_read(self, op: Operation) -> None:
        if op.outcome != "ok":
            return
        if op.shown is None:
            self._observations.append((op, lambda entry: entry.value is None))
        elif op.revision is None:
            raise _NeedsSearch
        else:
            self._revisions.setdefault(op.revision, _Revision(op.revision)).reads.append(op)

    def _add_failed(self, op: Operation) -> None:
        condition = op.asked_revision
        if op.f in MUTATIONS:
            self._refused.append(op)
        if op.error == ABSENT:
            self._observations.append((op, lambda entry: entry.value is None))
        elif op.error == UNMET and condition is not None:
            self._observations.append((op, lambda entry: not _condition_holds(entry, condition)))
        elif op.error == UNMET and op.f == "cas":
            old = comparable(op.value[0])
            self._observations.append((op, lambda entry: entry.value != old))

    def match_reads_to_writes(self) -> None:
        """Check that each read returned the value written at its revision.

        A revision that no write reported must come from a mutation with unknown outcome, so match it to one.
        """
        self._order = [_Revision(0), *sorted(self._revisions.values(), key=lambda entry: entry.revision)]
        unexplained: dict[Any, list[_Revision]] = {}  # by value, the revisions that only reads have reported
        for entry in self._order:
            self._check_reads(entry)
            if entry.reads and entry.mutation is None:
                unexplained.setdefault(entry.value, []).append(entry)

        for value, entries in unexplained.items():
            candidates = [op for op in self._indeterminate if _written_value(op) == value]
            if len(candidates) < len(entries):
                first_without_write = entries[len(candidates)]
                raise self._unwritten_value_violation(first_without_write)
            if len(candidates) > 1 and not all(_is_unconditional(op) for op in candidates):
                self.ambiguous = True
            # Match the earliest invocation to the lowest revision. If this matching does not fit, none does.
            for entry, op in zip(entries, sorted(candidates, key=lambda op: op.i), strict=False):
                entry.mutation = op
        self._collect_unobserved()

    def _collect_unobserved(self) -> None:
        """Record the mutations with unknown outcome that were matched to no revision."""
        matched_ids = {id(entry.mutation) for entry in self._order}
        unmatched = [op for op in self._indeterminate if id(op) not in matched_ids]
        self._unobserved_max = len(unmatched)
        self._unobserved = [op for op in unmatched if _is_unconditional(op)]  # these can be placed anywhere

        unobserved_values = {_written_value(op) for op in unmatched}
        # Among mutations that write the same value, any one may be the unobserved one.
        self._first_unobserved = min(
            (op.i for op in self._indeterminate if _written_value(op) in unobserved_values), default=NEVER
        )

    def _check_reads(self, entry: _Revision) -> None:
        value = entry.value
        version = entry.reported_version
        for op in entry.reads:
            if comparable(op.shown) != value:
                other = entry.mutation or entry.reads[0]
                raise _Violation(f"revision {entry.revision} shows {op.shown!r}, not what was written at it", other, op)
            if op.version is not None and op.version != version:
                raise _Violation(f"revision {entry.revision} has two versions", entry.mutation or entry.reads[0], op)

    def _unwritten_value_violation(self, entry: _Revision) -> _Violation:
        value = entry.value
        read = entry.reads[0]
        problem = f"a read shows {read.shown!r} at revision {entry.revision}"
        for other in self._order:
            if other is not entry and other.mutation is not None and _written_value(other.mutation) == value:
                return _Violation(f"{problem}; it was written at {other.revision}", other.mutation, read)
        for op in self._refused:
            if _written_value(op) == value:
                return _Violation(f"{problem}, a write that was refused ({op.error})", op, read)
        return _Violation(f"{problem}; no write can have produced it", read)

    def check_preconditions(self) -> None:
        """Check each mutation's precondition and version against the previous revision."""
        _, ends = self._real_time_bounds()
        version = 0
        for position, (previous, entry) in enumerate(zip(self._order, self._order[1:], strict=False)):
            op = entry.mutation
            assert op is not None
            if op.f == "cas" and previous.value != comparable(op.value[0]):
                self._fail_precondition(
                    f"a cas from {op.value[0]!r} found {_describe_revision(previous)}", previous, op
                )
            if op.asked_revision is not None and not _condition_holds(previous, op.asked_revision):
                self._fail_precondition(
                    f"a write on condition of revision {op.asked_revision} found {_describe_revision(previous)}",
                    previous,
                    op,
                )

            version = 0 if entry.value is None else version + 1
            reported = entry.reported_version
            if reported is not None and reported != version:
                self._explain_version(previous, entry, reported, expected=version, deadline=ends[position])
                version = reported

    def _explain_version(
        self, previous: _Revision, entry: _Revision, reported: int, *, expected: int, deadline: int
    ) -> None:
        """Explain the unexpected version of `entry` by unobserved mutations between `previous` and `entry`.

        Raises _Violation or _NeedsSearch if that is not possible.
        """
        op = entry.mutation
        assert op is not None
        problem = f"version {reported} at revision {entry.revision}, it should be {expected}"

        # An unobserved delete may also precede earlier writes, if they reported no version.
        may_have_restarted_earlier = 1 < reported < expected and previous.reported_version is None
        # Versions begin at 1. And a mutation placed before a conditional `op` could break its condition.
        if reported < 1 or may_have_restarted_earlier or not _is_unconditional(op):
            self._fail_precondition(problem, previous, op)

        if reported > expected:  # unobserved writes were overwritten
            writes = reported - expected
            removals = 0
        else:  # the key was deleted and written again
            writes = reported - 1
            removals = 1
        self._explain_unobserved(writes, removals, deadline, _Violation(problem, previous.mutation, op))

    def _explain_unobserved(self, writes: int, removals: int, deadline: int, violation: _Violation) -> None:
        """Account for `writes` writes and `removals` deletes that a jump in versions implies, but that no client saw.

        Each must be a mutation with unknown outcome that was invoked before `deadline`.
        """
        self._unobserved_max -= writes + removals
        if self._unobserved_max < 0:
            raise violation

        in_time = [op for op in self._unobserved if op.i < deadline]
        fitting_writes = [op for op in in_time if _written_value(op) is not None]
        fitting_removals = [op for op in in_time if _written_value(op) is None]
        for count, fitting in ((writes, fitting_writes), (removals, fitting_removals)):
            if len(fitting) < count:
                raise _NeedsSearch
            # Deadlines increase from call to call, so use the earliest invocations first.
            for op in fitting[:count]:
                self._unobserved.remove(op)

    def _fail_precondition(self, problem: str, previous: _Revision, op: Operation) -> None:
        """Raise a violation, or leave it to the search if an unobserved mutation may have preceded `op`."""
        if self._first_unobserved < op.ended:
            raise _NeedsSearch
        raise _Violation(problem, previous.mutation, op)

    def check_real_time_order(self) -> None:
        """Check that revision order agrees with real-time order."""
        last_invoked: Operation | None = None  # among the operations that revisions order before the current one
        for entry in self._order[1:]:
            op = entry.mutation
            assert op is not None
            if last_invoked is not None and op.ended < last_invoked.i:
                raise _Violation(
                    f"revision {entry.revision} was given before a lower one was requested", op, last_invoked
                )
            if last_invoked is None or op.i > last_invoked.i:
                last_invoked = op

            for read in entry.reads:
                if read.ended < last_invoked.i:
                    raise _Violation(
                        f"a read shows revision {entry.revision} before a lower one was there", read, last_invoked
                    )
            # This is a second loop, because the reads of one revision may be in any order.
            for read in entry.reads:
                if read.i > last_invoked.i:
                    last_invoked = read

    def check_observations(self) -> None:
        """Check the operations that reveal the key's state without a revision: reads of an absent key, and failed
        conditions.

        Each must fit between two revisions, at a position that real time allows. It takes the earliest such position,
        which leaves the most room for later operations.
        """
        begun, ends = self._real_time_bounds()
        reached = HighWaterMark(0)  # the positions that earlier observations have taken
        for op, fits in sorted(self._observations, key=lambda observation: observation[0].i):
            reached.advance_to(op)
            # The first and the last position that real time allows.
            low = bisect.bisect_right(ends, op.i)
            high = bisect.bisect_left(begun, op.ended) - 1

            for position in range(max(low, reached.value), high + 1):
                if fits(self._order[position]):
                    reached.add(op, position)
                    break
            else:
                self._fail_observation(op, low)

    def _fail_observation(self, op: Operation, low: int) -> None:
        if self._first_unobserved < op.ended:
            raise _NeedsSearch
        raise _Violation(
            f"{_describe_read_or_failure(op)} when {_describe_revision(self._order[low])} was there",
            op,
            self._order[low].mutation,
        )

    def _real_time_bounds(self) -> tuple[list[int], list[int]]:
        """Return two lists with an item for each position in the revision order.

        The first has the latest invocation among the operations before that position. The second has the earliest
        completion among the operations after it.
        """
        begun = []
        latest = -1
        for entry in self._order:
            if entry.mutation is not None:
                latest = max(latest, entry.mutation.i)
            begun.append(latest)
            latest = max([latest, *(read.i for read in entry.reads)])

        ends = []
        soonest = NEVER
        for entry in reversed(self._order):
            ends.append(soonest)
            soonest = min([soonest, *(read.ended for read in entry.reads)])
            if entry.mutation is not None:
                soonest = min(soonest, entry.mutation.ended)
        return begun, ends[::-1]


def _check_across_keys(operations: Sequence[Operation], findings: Findings) -> None:
    """Check across keys that revisions are unique and increase in real time, and that no read is stale."""
    write_by_revision: dict[int, Operation] = {}
    for op in operations:
        if op.f in MUTATIONS and op.outcome != "fail" and op.revision is not None:
            first_write = write_by_revision.setdefault(op.revision, op)
            if first_write is not op and first_write.key != op.key:
                findings.add("repeated revision", f"two writes were given revision {op.revision}", first_write, op)

    revision_index = RevisionIndex(operations)
    known = HighWaterMark(0)  # the highest revision in any response so far
    for op in operations:
        if op.outcome != "ok":
            continue

        known.advance_to(op)
        floor = known.value
        if op.f == "read":
            missed_write = revision_index.staleness_witness(op, floor) if op.linearizable else None
            if missed_write is not None:
                problem = f"a read misses revision {missed_write.revision}, although {floor} was known before it began"
                findings.add("stale read", problem, missed_write, known.witness, op)
        elif op.f in MUTATIONS and op.revision is not None and op.revision <= floor:
            problem = f"revision {op.revision} was given to a write that began when {floor} was known"
            findings.add("revision went back", problem, known.witness, op)
        known.add(op, op.revision or 0)


def _written_value(op: Operation) -> Any:
    if op.f == "cas":
        return comparable(op.value[1])
    return comparable(op.value) if op.f == "write" else None


def _is_unconditional(mutation: Operation) -> bool:
    return mutation.f != "cas" and mutation.asked_revision is None


def _condition_holds(entry: _Revision, condition: int) -> bool:
    """Whether `entry` has the revision that a conditional write expects. Condition 0 expects an absent key."""
    if condition == 0:
        return entry.value is None
    return entry.value is not None and entry.revision == condition


def _describe_revision(entry: _Revision) -> str:
    return "nothing" if entry.value is None else f"{entry.value!r} at revision {entry.revision}"


def _describe_read_or_failure(op: Operation) -> str:
    return "a read shows no value" if op.f == "read" else f"a {op.f} failed ({op.error})"
