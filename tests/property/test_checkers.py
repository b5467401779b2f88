"""The linearizability checkers agree with each other, and with a brute-force oracle."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvjepsen.checking.models import (
    ILLEGAL,
    MODELS,
    Call,
    State,
    history_prefix,
    initial_state_and_step,
    to_calls,
    with_unknown_outcome,
)
from kvjepsen.checking.revisions import check_key
from kvjepsen.checking.search import search
from kvjepsen.checking.verdict import Verdict
from kvjepsen.checking.witness import find_witness
from kvjepsen.records import NEVER, Operation
from tests.support.examples import examples
from tests.support.harness.oracle import is_linearizable
from tests.support.harness.random_histories import random_history

KV_MODEL = MODELS["kv"]


def format_operations(operations: list[Operation]) -> str:
    return "\n".join(str(op) for op in operations)


def compare_with_oracle(seeds: range) -> None:
    """Assert that the search agrees with the oracle, and that the revision checker contradicts neither.

    Both verdicts must occur.
    """
    seen = {True: 0, False: 0}
    decided = 0

    for seed in seeds:
        versions = seed % 2 == 1
        operations = random_history(seed, ops_max=7 if seed % 20 < 2 else 6, versions=versions)
        expected = is_linearizable(operations)
        found = search(to_calls(operations, KV_MODEL)).verdict
        assert found is (Verdict.VALID if expected else Verdict.INVALID), (
            f"seed {seed}:\n{format_operations(operations)}"
        )
        seen[expected] += 1

        if versions:
            by_revisions = check_key(operations).verdict
            assert by_revisions in (found, Verdict.UNKNOWN), (
                f"seed {seed}: {by_revisions}\n{format_operations(operations)}"
            )
            decided += by_revisions is not Verdict.UNKNOWN

    assert min(seen.values()) > len(seeds) // 10
    assert decided > 0.9 * len(seeds) / 2


@pytest.mark.long
def test_search_and_oracle_agree_on_3_000_histories() -> None:
    compare_with_oracle(range(3_000))


@pytest.mark.long
def test_search_and_oracle_agree_on_100_000_histories() -> None:
    compare_with_oracle(range(1_000_000, 1_100_000))


def plain_search(calls: list[Call]) -> bool:
    """The same search with memoization as its only optimization."""
    first, step = initial_state_and_step(calls)
    seen = set()
    stack: list[tuple[frozenset[int], State]] = [(frozenset(), first)]

    while stack:
        done, state = stack.pop()
        left = [call for call in calls if call.i not in done]
        if not any(call.required for call in left):
            return True

        moment = min(call.ended for call in left if call.required)
        for call in left:
            after = step(state, call)
            if call.invoked <= moment and after is not ILLEGAL and (done | {call.i}, after) not in seen:
                seen.add((done | {call.i}, after))
                stack.append((done | {call.i}, after))
    return False


@settings(max_examples=examples(200), deadline=None)
@given(st.randoms(use_true_random=False), st.integers(5, 13), st.booleans())
def test_search_pruning_does_not_change_the_verdict(rng: random.Random, ops_max: int, versions: bool) -> None:
    operations = random_history(rng, ops_max=ops_max, versions=versions)
    calls = to_calls(operations, KV_MODEL)
    expected = Verdict.VALID if plain_search(calls) else Verdict.INVALID
    assert search(calls).verdict is expected, format_operations(operations)


@settings(max_examples=examples(300), deadline=None)
@given(st.randoms(use_true_random=False), st.integers(1, 25))
def test_the_two_checkers_agree(rng: random.Random, ops_max: int) -> None:
    operations = random_history(rng, ops_max=ops_max, versions=True)
    by_search = search(to_calls(operations, KV_MODEL)).verdict
    by_revisions = check_key(operations).verdict
    assert by_search is not Verdict.UNKNOWN
    assert by_revisions in (by_search, Verdict.UNKNOWN), format_operations(operations)


@settings(max_examples=examples(200), deadline=None)
@given(st.randoms(use_true_random=False), st.booleans())
def test_violation_window_fails_alone_and_is_minimal(rng: random.Random, versions: bool) -> None:
    operations = random_history(rng, ops_max=12, versions=versions)
    calls = to_calls(operations, KV_MODEL)
    outcome = search(calls)
    if outcome.verdict is Verdict.VALID:
        return

    needed = {call.i for call in find_witness(calls, outcome.reached)}
    assert needed

    # Versions are part of the witness only if the history up to the failure is valid without them.
    without_versions = [call._replace(version=None) for call in calls]
    needs_versions = search(history_prefix(without_versions, outcome.reached)).verdict is Verdict.VALID

    for left_out in [None, *needed]:
        kept = needed - {left_out}
        trial = [
            call if call.i in kept else with_unknown_outcome(call)
            for call in (calls if needs_versions else without_versions)
            if call.i in kept or not call.is_read_only
        ]
        if left_out is None:
            assert search(trial).verdict is Verdict.INVALID
        elif not needs_versions:
            assert search(trial).verdict is Verdict.VALID


@settings(max_examples=examples(200), deadline=None)
@given(st.randoms(use_true_random=False), st.booleans())
def test_less_information_never_creates_a_violation(rng: random.Random, versions: bool) -> None:
    """A linearizable history stays linearizable when a response is removed or the history is truncated."""
    operations = random_history(rng, ops_max=12, versions=versions)
    if search(to_calls(operations, KV_MODEL)).verdict is Verdict.INVALID:
        return

    forgotten = rng.choice(operations)
    if forgotten.outcome == "ok":
        forgotten.outcome = "info"
        forgotten.ended = NEVER
        forgotten.revision = None
        forgotten.version = None
    assert search(to_calls(operations, KV_MODEL)).verdict is Verdict.VALID

    cut_at = rng.randint(0, 30)
    known = [op for op in operations if op.i <= cut_at]
    for op in known:
        if op.ended > cut_at:
            op.outcome = "info"
            op.ended = NEVER
            op.revision = None
            op.version = None
    assert search(to_calls(known, KV_MODEL)).verdict is Verdict.VALID
