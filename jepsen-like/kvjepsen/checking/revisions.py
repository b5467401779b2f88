"""A linear-time linearizability checker for histories with revisions. It does not search.

Every acknowledged mutation returns its revision, and every read returns the revision of its value. That already fixes
the order of operations, so only these violations are possible:

1. Two mutations have the same revision, or a read shows a value other than the one written at its revision.
2. A read shows a revision that no mutation returned, and no unused mutation with unknown outcome wrote that value.
   This catches rejected writes that become visible, and writes that take effect twice.
3. A mutation's precondition did not hold: the old value of a cas, the revision in a condition, or the previous
   version. A jump in versions counts mutations with unknown outcome that took effect unobserved.
4. Real-time order is violated: an operation completed before one that is ordered earlier was invoked.
5. An observation without a revision (an absent key, a failed condition) fits no position that real time allows.

An unobserved mutation with unknown outcome may explain 3 or 5. The verdict is then UNKNOWN, and the search decides.
This checker shares no code with the search, so that they can cross-check each other.

Across keys, revisions must increase in real time, and a read must reflect every revision in an earlier response.
"""

import bisect
import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvjepsen.checking.placed import MUTATIONS, Placed
from kvjepsen.checking.verdict import Finding, Findings, Result, Verdict, first
from kvjepsen.records import ABSENT, NEVER, UNMET, History, Operation, comparable


@dataclass(frozen=True, slots=True, kw_only=True)
class Revisions(Result):
    """`undecided` keys could not be judged by their revisions alone."""

    keys: int
    undecided: int
    mutations: int
    reads: int


class Judgement(NamedTuple):
    """The verdict for one key."""

    verdict: Verdict
    finding: Finding | None = None


def check(history: History) -> Revisions:
    """Check each key separately, then the order of revisions across keys."""
    findings = Findings()
    undecided = 0
    by_key = history.by_key()
    for operations in by_key.values():
        judgement = check_key(operations)
        if judgement.finding is not None:
            findings.append(judgement.finding)
        undecided += judgement.verdict is Verdict.UNKNOWN
    _check_store(history.operations, findings)
    verdict = Verdict.INVALID if findings else Verdict.UNKNOWN if undecided or not by_key else Verdict.VALID
    placed = [op for op in history.operations if op.revision is not None and op.outcome != "fail"]
    reads = sum(op.f == "read" for op in placed)
    return Revisions(
        verdict=verdict,
        broken=len(findings),
        findings=first(findings),
        keys=len(by_key),
        undecided=undecided,
        mutations=len(placed) - reads,
        reads=reads,
    )


def check_key(operations: Sequence[Operation]) -> Judgement:
    """Check one key for linearizability. The verdict is UNKNOWN if its revisions alone cannot decide."""
    key = _Key()
    try:
        for operation in operations:
            key.take(operation)
        key.attribute()
        key.check_chain()
        key.check_time()
        key.check_looks()
    except _Undecided:
        return Judgement(Verdict.UNKNOWN)
    except _Broken as violation:
        finding = Finding("not linearizable", violation.problem, tuple(sorted({op.i for op in violation.ops})))
        return Judgement(Verdict.UNKNOWN if key.ambiguous else Verdict.INVALID, finding if not key.ambiguous else None)
    return Judgement(Verdict.VALID)


class _Undecided(Exception):
    """Revisions alone cannot decide whether the key is linearizable."""


class _Broken(Exception):
    def __init__(self, problem: str, *ops: Operation | None) -> None:
        super().__init__(problem)
        self.problem = problem
        self.ops = [op for op in ops if op is not None]


@dataclass(slots=True)
class _Place:
    """One revision of the key: the mutation that created it and the reads that returned it."""

    revision: int
    mutation: Operation | None = None
    reads: list[Operation] = field(default_factory=list)

    @property
    def value(self) -> Any:
        if self.mutation is not None:
            return _result(self.mutation)
        return comparable(self.reads[0].shown) if self.reads else None

    @property
    def reported_version(self) -> int | None:
        """The version that the mutation returned, or else the first version that a read returned."""
        versions = [op.version for op in self.reads if op.version is not None]
        if self.mutation is not None and self.mutation.f != "delete" and self.mutation.version is not None:
            return self.mutation.version
        return versions[0] if versions else None


class _Key:
    """One key's operations: those with a revision in revision order, and those without one."""

    def __init__(self) -> None:
        self.ambiguous = False
        self._places: dict[int, _Place] = {}
        self._indeterminate: list[Operation] = []
        self._unseen: list[Operation] = []
        self._unseen_max = 0
        self._spare_from = NEVER  # invocation of the first mutation that may have taken effect unobserved
        self._refused: list[Operation] = []
        self._observations: list[tuple[Operation, Callable[[_Place], bool]]] = []
        self._order: list[_Place] = []

    def take(self, op: Operation) -> None:
        """Add an operation.

        Raises _Undecided if it should have a revision but has none, and _Broken if two mutations have the same
        revision.
        """
        if not op.linearizable:
            return
        if op.outcome == "fail":
            self._take_failed(op)
        elif op.f == "read":
            self._take_read(op)
        elif op.f not in MUTATIONS or (op.outcome == "ok" and op.revision is None):
            raise _Undecided
        elif op.revision is None:
            self._indeterminate.append(op)
        else:
            place = self._places.setdefault(op.revision, _Place(op.revision))
            if place.mutation is not None:
                raise _Broken(f"two writes were given revision {op.revision}", place.mutation, op)
            place.mutation = op

    def _take_read(self, op: Operation) -> None:
        if op.outcome != "ok":
            return
        if op.shown is None:
            self._observations.append((op, lambda place: place.value is None))
        elif op.revision is None:
            raise _Undecided
        else:
            self._places.setdefault(op.revision, _Place(op.revision)).reads.append(op)

    def _take_failed(self, op: Operation) -> None:
        condition = op.asked_revision
        if op.f in MUTATIONS:
            self._refused.append(op)
        if op.error == ABSENT:
            self._observations.append((op, lambda place: place.value is None))
        elif op.error == UNMET and condition is not None:
            self._observations.append((op, lambda place: not _holds(place, condition)))
        elif op.error == UNMET and op.f == "cas":
            old = comparable(op.value[0])
            self._observations.append((op, lambda place: place.value != old))

    def attribute(self) -> None:
        """Check the values read, and match each revision seen only by reads to a mutation with unknown outcome."""
        self._order = [_Place(0), *sorted(self._places.values(), key=lambda place: place.revision)]
        needs: dict[Any, list[_Place]] = {}
        for place in self._order:
            self._check_reads(place)
            if place.reads and place.mutation is None:
                needs.setdefault(place.value, []).append(place)
        for value, places in needs.items():
            candidates = [op for op in self._indeterminate if _result(op) == value]
            if len(candidates) < len(places):
                raise self._unwritten(places[len(candidates)])
            blind = all(op.f != "cas" and op.asked_revision is None for op in candidates)
            self.ambiguous |= len(candidates) > 1 and not blind
            # Match the earliest invocation to the lowest revision. If this matching does not fit, none does.
            for place, op in zip(places, sorted(candidates, key=lambda op: op.i), strict=False):
                place.mutation = op
        given = {id(place.mutation) for place in self._order}
        self._unseen_max = sum(id(op) not in given for op in self._indeterminate)
        unseen = {_result(op) for op in self._indeterminate if id(op) not in given}
        # Unconditional mutations can be placed anywhere.
        self._unseen = [
            op for op in self._indeterminate if id(op) not in given and op.f != "cas" and op.asked_revision is None
        ]
        # Among mutations that write the same value, any one may be the unobserved one.
        self._spare_from = min((op.i for op in self._indeterminate if _result(op) in unseen), default=NEVER)

    def _check_reads(self, place: _Place) -> None:
        value, version = place.value, place.reported_version
        for op in place.reads:
            if comparable(op.shown) != value:
                other = place.mutation or place.reads[0]
                raise _Broken(f"revision {place.revision} shows {op.shown!r}, not what was written at it", other, op)
            if op.version is not None and op.version != version:
                raise _Broken(f"revision {place.revision} has two versions", place.mutation or place.reads[0], op)

    def _unwritten(self, place: _Place) -> _Broken:
        value, read = place.value, place.reads[0]
        shown = f"a read shows {read.shown!r} at revision {place.revision}"
        for other in self._order:
            if other is not place and other.mutation is not None and _result(other.mutation) == value:
                return _Broken(f"{shown}; it was written at {other.revision}", other.mutation, read)
        for op in self._refused:
            if _result(op) == value:
                return _Broken(f"{shown}, a write that was refused ({op.error})", op, read)
        return _Broken(f"{shown}; nobody can have written it there", read)

    def check_chain(self) -> None:
        """Check each mutation's precondition and version against the previous revision."""
        _, ends = self._times()
        version = 0
        for at, (before, place) in enumerate(zip(self._order, self._order[1:], strict=False)):
            op = place.mutation
            assert op is not None
            if op.f == "cas" and before.value != comparable(op.value[0]):
                self._missing(f"a cas from {op.value[0]!r} found {_shown(before)}", before, op)
            if op.asked_revision is not None and not _holds(before, op.asked_revision):
                self._missing(
                    f"a write on condition of revision {op.asked_revision} found {_shown(before)}", before, op
                )
            version = 0 if place.value is None else version + 1
            reported = place.reported_version
            if reported is not None and reported != version:
                problem = f"version {reported} at revision {place.revision}, it should be {version}"
                if reported < 1 or op.f == "cas" or op.asked_revision is not None:
                    self._missing(problem, before, op)
                # Either unobserved writes were overwritten, or the key was deleted and written again.
                writes, removals = (reported - version, 0) if reported > version else (reported - 1, 1)
                self._explain_unobserved(writes, removals, ends[at], _Broken(problem, before.mutation, op))
                version = reported

    def _explain_unobserved(self, writes: int, removals: int, deadline: int, broken: _Broken) -> None:
        """Explain unobserved writes and removals by mutations with unknown outcome invoked before `deadline`."""
        self._unseen_max -= writes + removals
        if self._unseen_max < 0:
            raise broken
        for count, removing in ((writes, False), (removals, True)):
            fitting = [op for op in self._unseen if op.i < deadline and (_result(op) is None) is removing]
            if len(fitting) < count:
                raise _Undecided
            # Deadlines increase from call to call, so use the earliest invocations first.
            for op in fitting[:count]:
                self._unseen.remove(op)

    def _missing(self, problem: str, before: _Place, op: Operation) -> None:
        if self._spare_from < op.ended:
            raise _Undecided
        raise _Broken(problem, before.mutation, op)

    def check_time(self) -> None:
        """Check that revision order agrees with real-time order."""
        latest: Operation | None = None
        for place in self._order[1:]:
            op = place.mutation
            assert op is not None
            if latest is not None and op.ended < latest.i:
                raise _Broken(f"revision {place.revision} was given before a lower one was requested", op, latest)
            if latest is None or op.i > latest.i:
                latest = op
            for read in place.reads:
                if read.ended < latest.i:
                    raise _Broken(f"a read shows revision {place.revision} before a lower one was there", read, latest)
            for read in place.reads:
                if read.i > latest.i:
                    latest = read

    def check_looks(self) -> None:
        """Check that each observation without a revision fits a position that real time allows.

        Each takes the earliest possible position, which leaves the most room for later observations.
        """
        begun, ends = self._times()
        floor = 0  # highest position of the observations that completed before this one was invoked
        pending: list[tuple[int, int]] = []
        for op, fits in sorted(self._observations, key=lambda look: look[0].i):
            while pending and pending[0][0] < op.i:
                floor = max(floor, heapq.heappop(pending)[1])
            low = bisect.bisect_right(ends, op.i)
            high = bisect.bisect_left(begun, op.ended) - 1
            chosen = next((at for at in range(max(low, floor), high + 1) if fits(self._order[at])), None)
            if chosen is None:
                self._misplaced(op, low)
            else:
                heapq.heappush(pending, (op.ended, chosen))

    def _misplaced(self, op: Operation, low: int) -> None:
        if self._spare_from < op.ended:
            raise _Undecided
        raise _Broken(
            f"{_describe_read_or_failure(op)} when {_shown(self._order[low])} was there", op, self._order[low].mutation
        )

    def _times(self) -> tuple[list[int], list[int]]:
        """For each position, return the latest invocation ordered before it and the earliest completion after it."""
        begun, latest = [], -1
        for place in self._order:
            latest = max(latest, place.mutation.i if place.mutation is not None else -1)
            begun.append(latest)
            latest = max([latest, *(read.i for read in place.reads)])
        ends, soonest = [], NEVER
        for place in reversed(self._order):
            ends.append(soonest)
            soonest = min([soonest, *(read.ended for read in place.reads)])
            soonest = min(soonest, place.mutation.ended if place.mutation is not None else NEVER)
        return begun, ends[::-1]


def _check_store(operations: Sequence[Operation], found: Findings) -> None:
    """Check across keys that revisions are unique and increase in real time, and that no read is stale."""
    given: dict[int, Operation] = {}
    for op in operations:
        if op.f in MUTATIONS and op.outcome != "fail" and op.revision is not None:
            twin = given.setdefault(op.revision, op)
            if twin is not op and twin.key != op.key:
                found.note("repeated revision", f"two writes were given revision {op.revision}", twin, op)
    placed = Placed(operations)
    acknowledged = sorted((op for op in operations if op.outcome == "ok" and op.revision), key=lambda op: op.ended)
    at, floor, known = 0, 0, None
    for op in operations:
        while at < len(acknowledged) and acknowledged[at].ended < op.i:
            if (acknowledged[at].revision or 0) > floor:
                floor, known = acknowledged[at].revision or 0, acknowledged[at]
            at += 1
        if op.outcome != "ok":
            continue
        if op.f == "read":
            hidden = placed.hidden_by(op, floor) if op.linearizable else None
            if hidden is not None:
                problem = f"a read hides revision {hidden.revision}, although {floor} was known before it began"
                found.note("stale read", problem, hidden, known, op)
        elif op.f in MUTATIONS and op.revision is not None and op.revision <= floor:
            problem = f"revision {op.revision} was given to a write that began when {floor} was known"
            found.note("revision went back", problem, known, op)


def _result(op: Operation) -> Any:
    return comparable(op.value[1]) if op.f == "cas" else comparable(op.value) if op.f == "write" else None


def _holds(place: _Place, condition: int) -> bool:
    """Whether a revision condition (0: the key is absent) holds at `place`."""
    return place.value is None if condition == 0 else place.value is not None and place.revision == condition


def _shown(place: _Place) -> str:
    return "nothing" if place.value is None else f"{place.value!r} at revision {place.revision}"


def _describe_read_or_failure(op: Operation) -> str:
    return "a read shows no value" if op.f == "read" else f"a {op.f} failed ({op.error})"
