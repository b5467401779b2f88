"""The expected checker detects each of sixteen bugs in a small store, and no checker reports a correct store.

All bugs use the same seeds, which were not selected. A bug shows only in some runs (two leaders need a partition, and
figure 8 of the Raft paper needs five steps), so each bug gets several runs. The long tests measure the detection rate.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from kvjepsen import checker
from kvjepsen.checking import (
    agreement,
    appends,
    counter,
    durability,
    levels,
    replicas,
    revisions,
    sessions,
    set_full,
    staleness,
)
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import History
from tests.support.harness.small_runs import COUNTER, LIST, REGISTERS, SET, run
from tests.support.harness.small_state import BUGS
from tests.support.long_cases import long_except

SEEDS = range(7_000, 7_040)
MANY_SEEDS = range(20_000, 20_100)
RARE_BUG = "commit of an older term's entry"  # it takes many seeds to show


def _select_keys(*keys: str) -> Callable[[History], History]:
    return lambda history: history.select(lambda op: op.key in keys)


# Each checker by its name, with the part of the history that it is made for.
CHECKS: dict[str, Callable[[History], Any]] = {
    "linearizability": lambda history: checker.check(_select_keys(*REGISTERS)(history)),
    "revisions": lambda history: revisions.check(_select_keys(*REGISTERS)(history)),
    "durability": lambda history: durability.check(_select_keys(*REGISTERS)(history)),
    "sessions": lambda history: sessions.check(_select_keys(*REGISTERS)(history)),
    "levels": lambda history: levels.check(_select_keys(*REGISTERS)(history)),
    "staleness": lambda history: staleness.check(_select_keys(*REGISTERS)(history)),
    "replicas": replicas.check,
    "agreement": lambda history: agreement.check(history.observations),
    "counter": lambda history: counter.check(_select_keys(COUNTER)(history)),
    "list": lambda history: appends.check(_select_keys(LIST)(history)),
    "set": lambda history: set_full.check(_select_keys(SET)(history)),
}

EXPECTED_CHECKERS: dict[str, set[str]] = {
    "stale read": {"linearizability"},
    "lost acknowledged write": {"durability", "linearizability"},
    "lost tail after restart": {"durability", "linearizability"},
    "two leaders acknowledging": {"linearizability", "agreement"},
    "dirty read of a failed write": {"linearizability"},
    "double apply of a retried cas": {"linearizability"},
    "cas that ignores the comparison": {"linearizability"},
    "delete resurrection": {"linearizability"},
    "cross-key swap": {"linearizability"},
    "ALL acknowledged at n-1": {"levels"},
    "acknowledged before fsync": {"durability", "linearizability"},
    "vote forgotten": {"agreement"},
    "follower read served as QUORUM": {"linearizability"},
    "non-monotonic session": {"sessions"},
    "replica divergence": {"replicas"},
    "commit of an older term's entry": {"agreement"},
}


def failing_checkers(history: History) -> set[str]:
    """The checkers that report a violation."""
    return {name for name, check in CHECKS.items() if check(history).verdict is Verdict.INVALID}


def assert_no_false_positives(seeds: Iterable[int]) -> None:
    judged: Counter[str] = Counter()
    undecided = 0
    keys = 0

    for seed in seeds:
        history = run(seed)
        results = {name: check(history) for name, check in CHECKS.items()}
        violations = {
            name: result.findings for name, result in results.items() if name != "linearizability" and result.broken
        }
        assert not violations, f"seed {seed}: {violations}"
        assert results["linearizability"].verdict is Verdict.VALID, f"seed {seed}: {results['linearizability']}"
        judged.update(name for name, result in results.items() if result.verdict is Verdict.VALID)
        undecided += results["revisions"].undecided
        keys += results["revisions"].keys

    # A checker that has nothing to say would never accuse either.
    assert set(judged) == set(CHECKS)
    print(f"\nno bug: {judged.total()} verdicts, none wrong; {undecided} of {keys} keys undecided by revisions")


def test_every_bug_is_assigned_to_a_checker() -> None:
    assert set(EXPECTED_CHECKERS) == set(BUGS)
    assert len(BUGS) == 16


def test_a_run_replays_from_its_seed() -> None:
    assert [str(op) for op in run(7).operations] == [str(op) for op in run(7).operations]


def test_correct_store_has_no_violations() -> None:
    assert_no_false_positives(SEEDS[:6])


@pytest.mark.parametrize("bug", long_except(BUGS, set(BUGS) - {RARE_BUG}))
def test_a_bug_is_caught_by_the_right_checker(bug: str) -> None:
    for seed in SEEDS:
        history = run(seed, bug)
        if any(CHECKS[name](history).verdict is Verdict.INVALID for name in EXPECTED_CHECKERS[bug]):
            return
    pytest.fail(f"not caught in {len(SEEDS)} runs")


@pytest.mark.long
def test_correct_store_has_no_violations_over_many_seeds() -> None:
    assert_no_false_positives(MANY_SEEDS)


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_each_bug_is_detected_often_enough(bug: str) -> None:
    by_checker: Counter[str] = Counter()
    by_expected = 0
    by_any = 0

    for seed in MANY_SEEDS:
        found = failing_checkers(run(seed, bug))
        by_checker.update(found)
        by_expected += bool(found & EXPECTED_CHECKERS[bug])
        by_any += bool(found)

    summary = ", ".join(f"{name} {count}" for name, count in by_checker.most_common())
    print(f"\n{bug}: caught {by_any} of {len(MANY_SEEDS)}, by the right checker {by_expected} ({summary})")
    assert by_expected >= len(MANY_SEEDS) // 40
