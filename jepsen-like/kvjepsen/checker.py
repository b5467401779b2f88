"""Checks a history for linearizability, key by key.

    result = check(read_history("history.jsonl"), "kv")
    result.verdict, result.witness

A key whose history has revisions goes through two checkers: the search and the revision checker. If both reach a
verdict, they must agree. If only one does, its verdict counts. If neither does, the verdict for the key is UNKNOWN.
Both checkers are in `checking/`, along with the models and the checkers for other properties.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from kvjepsen import limits
from kvjepsen.checking import counter, written
from kvjepsen.checking.models import MODELS, Call, to_calls
from kvjepsen.checking.revisions import KeyResult, check_key
from kvjepsen.checking.search import SearchResult, linearize, search
from kvjepsen.checking.verdict import Verdict, worst_verdict
from kvjepsen.checking.witness import find_witness
from kvjepsen.records import NEVER, History, Operation

# The functions of the history format that other checkers judge. `append` is among them for its lists, and
# `change`, `compacted` and `watched` for the histories of releases up to 0.20.0.
_OTHER_FUNCTIONS: Final = frozenset({
    "acknowledge", "add", "append", "attach", "change", "compacted", "create", "enqueue", "grant", "increment", "keep",
    "publish", "receive", "republish", "request", "revoke", "take", "transfer", "use", "watch", "watched",
})  # fmt: skip


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits on the search for one key. Calls that never completed do not count towards `concurrent_max`."""

    ops_max: int = limits.CHECK_OPS_PER_KEY_MAX
    concurrent_max: int = limits.CHECK_CONCURRENT_OPS_MAX
    states_max: int = limits.CHECK_STATES_PER_KEY_MAX
    seconds_max: float = limits.CHECK_KEY_S_MAX


class Disagreement(AssertionError):
    """The two checkers contradict each other: one of them is wrong, and no verdict can be trusted."""


class Witness(NamedTuple):
    """A set of operations on one key that proves a violation: they have no linearization, whatever all other operations
    did.

    `ops` holds the history index (`i`) of each.
    """

    key: str | None
    ops: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Linearizability:
    """The result of a linearizability check.

    `keys` and `ops` count the checked keys and operations. `failed` lists the keys that are not linearizable, and
    `witness` proves the earliest violation. `undecided` pairs each key whose verdict is UNKNOWN with the reason.
    """

    verdict: Verdict
    model: str
    keys: int
    ops: int
    failed: tuple[str | None, ...] = ()
    undecided: tuple[tuple[str | None, str], ...] = ()
    witness: Witness | None = None


DEFAULT = Bounds()


def check(
    history: History,
    model: str = "kv",
    bounds: Bounds = DEFAULT,
    *,
    clock: Callable[[], float] = time.monotonic,
    each: Callable[[], None] = lambda: None,
) -> Linearizability:
    """Check every key of the history for linearizability. The callback `each` is called once per key.

    Raises UnknownOperation if the model does not support an operation, and Disagreement if the search and the revision
    checker disagree.
    """
    failed_by_search: dict[str | None, tuple[list[Call], SearchResult[Call]]] = {}
    failed_by_revisions: dict[str | None, tuple[int, ...]] = {}
    undecided: list[tuple[str | None, str]] = []
    by_key = history.by_key()

    for key, operations in by_key.items():
        calls = to_calls(operations, MODELS[model])
        by_search = _search_key(calls, bounds, clock)
        by_revisions = _check_by_revisions(operations)
        both_decided = Verdict.UNKNOWN not in (by_search.verdict, by_revisions.verdict)
        if both_decided and by_search.verdict is not by_revisions.verdict:
            raise Disagreement(
                f"key {key!r}: {by_search.verdict} by search, "
                f"{by_revisions.verdict} by revisions ({by_revisions.finding})"
            )

        if by_search.verdict is Verdict.INVALID:
            failed_by_search[key] = (calls, by_search)
        elif by_revisions.finding is not None:
            failed_by_revisions[key] = by_revisions.finding.ops
        elif Verdict.VALID not in (by_search.verdict, by_revisions.verdict):
            undecided.append((key, by_search.reason))
        each()

    first_witness = None
    if failed_by_search:
        stuck_at = {key: result.reached for key, (_, result) in failed_by_search.items()}
        key = min(stuck_at, key=lambda key: stuck_at[key])
        calls, by_search = failed_by_search[key]
        first_witness = Witness(key, tuple(call.i for call in find_witness(calls, by_search.reached, clock=clock)))
    elif failed_by_revisions:
        key = next(iter(failed_by_revisions))
        first_witness = Witness(key, failed_by_revisions[key])

    invalid_keys = (*failed_by_search, *failed_by_revisions)
    if invalid_keys:
        verdict = Verdict.INVALID
    elif undecided:
        verdict = Verdict.UNKNOWN
    else:
        verdict = Verdict.VALID
    return Linearizability(
        verdict, model, len(by_key), len(history.operations), invalid_keys, tuple(undecided), first_witness
    )


def check_everything(history: History, model: str, bounds: Bounds, each: Callable[[], None]) -> Linearizability:
    """Like `check`, but also for counters and reads at ONE. `keys` and `ops` omit the keys that no model covers.

    The verdict is VALID only if every operation was judged.
    """
    by_key = history.by_key()
    outside = _keys_outside_models(history)
    left_out = [key for key in by_key if key in outside and not counter.is_counter(by_key[key])]
    result = check(history.select(lambda op: op.key not in outside), model, bounds, each=each)

    for key, operations in by_key.items():
        if key in outside:
            judged = _check_counter(operations, bounds)
            each()
        else:
            judged = _check_reads_at_one(operations)

        if judged.verdict is Verdict.INVALID and key not in result.failed:
            result = replace(result, failed=(*result.failed, key), witness=result.witness or Witness(key, judged.ops))
        elif judged.verdict is Verdict.UNKNOWN:
            result = replace(result, undecided=(*result.undecided, (key, judged.reason)))
        result = replace(result, verdict=worst_verdict([result.verdict, judged.verdict]))

    ops = len(history.operations) - sum(len(by_key[key]) for key in left_out)
    return replace(result, keys=len(by_key) - len(left_out), ops=ops)


class _Judgement(NamedTuple):
    """The verdict on one key, with the `ops` that show a violation, or the `reason` why it is unknown."""

    verdict: Verdict
    ops: tuple[int, ...] = ()
    reason: str = ""


def _check_counter(operations: list[Operation], bounds: Bounds) -> _Judgement:
    if not counter.is_counter(operations):
        functions = ", ".join(sorted({repr(op.f) for op in operations}))
        return _Judgement(Verdict.UNKNOWN, reason=f"left out, because no model covers its operations ({functions})")
    if witness := counter.check(History(operations, [], [])).witness:
        return _Judgement(Verdict.INVALID, witness)

    found = linearize(counter.search_space(operations), 0, states_max=bounds.states_max, seconds_max=bounds.seconds_max)
    return _Judgement(found.verdict, tuple(op.i for op in operations if op.ended == found.reached), found.reason)


def _check_reads_at_one(operations: list[Operation]) -> _Judgement:
    has_reads_at_one = any(op.outcome == "ok" and not op.linearizable for op in operations)
    if has_reads_at_one and any(op.f == "append" for op in operations):
        return _Judgement(Verdict.UNKNOWN, reason="no checker covers reads at ONE of appended values")
    witness = written.check(History(operations, [], [])).witness
    return _Judgement(Verdict.INVALID if witness else Verdict.VALID, witness)


def _keys_outside_models(history: History) -> set[str | None]:
    """The keys that `check` cannot judge with any model. A wrong model or a misspelt operation must not hide a key."""
    others = (op for op in history.operations if op.f in _OTHER_FUNCTIONS)
    outside = {op.key for op in others if not any(model.knows(op) for model in MODELS.values())}

    # A key that was only read does not show its type. It is taken to have that of its workload, as in "set/7".
    workloads = tuple({key[: key.index("/") + 1] for key in outside if key and "/" in key})
    for key, operations in history.by_key().items():
        if key and key.startswith(workloads) and all(op.f == "read" for op in operations):
            outside.add(key)
    return outside


def _check_by_revisions(operations: list[Operation]) -> KeyResult:
    """Check one key with the revision checker. The verdict is UNKNOWN if no operation has a revision or version."""
    has_revisions = any(op.revision is not None or op.version is not None for op in operations)
    return check_key(operations) if has_revisions else KeyResult(Verdict.UNKNOWN)


def _search_key(calls: list[Call], bounds: Bounds, clock: Callable[[], float]) -> SearchResult[Call]:
    if len(calls) > bounds.ops_max:
        return SearchResult(Verdict.UNKNOWN, reason=f"{len(calls):,} operations, more than {bounds.ops_max:,}")
    width = concurrency(calls)
    if width > bounds.concurrent_max:
        return SearchResult(Verdict.UNKNOWN, reason=f"{width} operations at once, more than {bounds.concurrent_max}")
    return search(calls, seconds_max=bounds.seconds_max, states_max=bounds.states_max, clock=clock)


def concurrency(calls: list[Call]) -> int:
    """Return the maximum number of concurrent calls, ignoring calls that never completed."""
    events = [(call.invoked, 1) for call in calls if call.ended != NEVER]
    events += [(call.ended, -1) for call in calls if call.ended != NEVER]
    peak = 0
    in_flight = 0
    for _, change in sorted(events):
        in_flight += change
        peak = max(peak, in_flight)
    return peak
