"""The revision-based checker: each of its rules, and when it falls back to the linearizability search."""

import pytest

from kvjepsen.checking.revisions import check, check_key
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import Operation
from tests.support.harness.histories import history, op

VALID = Verdict.VALID
INVALID = Verdict.INVALID
UNKNOWN = Verdict.UNKNOWN

FIRST_WRITE = op("write", 1, (0, 1), revision=5, version=1)


def check_operations(*operations: Operation) -> tuple[Verdict, str, tuple[int, ...]]:
    key_result = check_key(sorted(operations, key=lambda made: made.i))
    finding = key_result.finding
    return key_result.verdict, finding.problem if finding else "", finding.ops if finding else ()


def verdict_of(*operations: Operation) -> Verdict:
    verdict, _, _ = check_operations(*operations)
    return verdict


def test_consistent_revisions_are_valid() -> None:
    assert check_operations(
        FIRST_WRITE,
        op("read", 1, (2, 3), revision=5, version=1),
        op("cas", [1, 2], (4, 5), revision=7, version=2),
        op("cas", [1, 3], (6, 7), fail="precondition_failed"),
        op("delete", None, (8, 9), revision=8),
        op("read", None, (10, 11)),
        op("write", 4, (12, 13), revision=9, version=1, asked_revision=0),
    ) == (VALID, "", ())


def test_unobserved_delete_may_precede_a_write_without_a_version() -> None:
    writes = [op("write", 2, (4, 5), revision=7), op("write", 3, (6, 7), revision=8, version=2)]
    assert verdict_of(FIRST_WRITE, op("delete", None, (2, None)), *writes) is UNKNOWN
    assert verdict_of(FIRST_WRITE, *writes) is INVALID


@pytest.mark.parametrize(
    ("others", "problem", "ops"),
    [
        pytest.param(
            [op("write", 2, (2, 3), revision=5)], "two writes were given revision 5", (0, 2), id="one revision twice"
        ),
        pytest.param(
            [op("read", 2, (2, 3), revision=5)],
            "revision 5 shows 2, not what was written at it",
            (0, 2),
            id="wrong value",
        ),
        pytest.param(
            [op("read", 1, (2, 3), revision=5, version=2)], "revision 5 has two versions", (0, 2), id="two versions"
        ),
        pytest.param(
            [op("read", 1, (2, 3), revision=6)],
            "a read shows 1 at revision 6; it was written at 5",
            (0, 2),
            id="wrong revision",
        ),
        pytest.param([op("read", 9, (2, 3), revision=6)], "no write can have produced it", (2,), id="unwritten value"),
        pytest.param(
            [op("write", 9, (2, 3), fail="no_quorum"), op("read", 9, (4, 5), revision=6)],
            "a write that was refused (no_quorum)",
            (2, 4),
            id="refused write is read",
        ),
        pytest.param(
            [op("cas", [7, 8], (2, 3), revision=6, version=2)],
            "a cas from 7 found 1 at revision 5",
            (0, 2),
            id="cas from another value",
        ),
        pytest.param(
            [op("write", 2, (2, 3), revision=6, asked_revision=4)],
            "on condition of revision 4 found 1",
            (0, 2),
            id="unmet condition",
        ),
        pytest.param(
            [op("write", 2, (2, 3), revision=6, version=4)],
            "version 4 at revision 6, it should be 2",
            (0, 2),
            id="version jumps",
        ),
        pytest.param(
            [op("write", 2, (2, 3), revision=4, version=0)],
            "version 0 at revision 4, it should be 1",
            (2,),
            id="version zero",
        ),
        pytest.param(
            [op("write", 2, (2, 9), revision=6), op("read", 2, (3, 4), revision=6), op("read", 1, (5, 6), revision=5)],
            "revision 6 before a lower one was there",
            (3, 5),
            id="reads go back",
        ),
        pytest.param(
            [op("read", None, (2, 3))],
            "a read shows no value when 1 at revision 5 was there",
            (0, 2),
            id="key is missing",
        ),
        pytest.param(
            [op("delete", None, (2, 3), fail="key_not_found")],
            "a delete failed (key_not_found) when 1",
            (0, 2),
            id="delete fails wrongly",
        ),
        pytest.param(
            [op("cas", [1, 2], (2, 3), fail="precondition_failed")],
            "a cas failed (precondition_failed) when 1",
            (0, 2),
            id="cas fails wrongly",
        ),
        pytest.param(
            [op("write", 2, (2, 3), fail="precondition_failed", asked_revision=5)],
            "a write failed (precondition_failed) when 1",
            (0, 2),
            id="condition fails wrongly",
        ),
    ],
)
def test_each_violation_is_reported_with_its_operations(
    others: list[Operation], problem: str, ops: tuple[int, ...]
) -> None:
    verdict, message, shown = check_operations(FIRST_WRITE, *others)
    assert verdict is INVALID
    assert problem in message
    assert shown == ops


def test_revision_order_against_real_time_is_invalid() -> None:
    verdict, problem, ops = check_operations(op("write", 1, (0, 1), revision=5), op("write", 2, (2, 3), revision=4))
    assert (verdict, problem, ops) == (INVALID, "revision 5 was given before a lower one was requested", (0, 2))


def test_a_write_of_unknown_outcome_accounts_for_a_revision_once() -> None:
    lost = op("write", 9, (2, None))
    seen = op("read", 9, (3, 4), revision=6)
    assert verdict_of(FIRST_WRITE, lost, seen) is VALID

    seen_again = (op("write", 2, (5, 6), revision=7), op("read", 9, (7, 8), revision=8))
    assert verdict_of(FIRST_WRITE, lost, seen, *seen_again) is INVALID
    assert verdict_of(FIRST_WRITE, op("read", 9, (2, 3), revision=6), op("write", 9, (4, None))) is INVALID


def test_unobserved_write_may_explain_a_version_jump() -> None:
    jump = op("write", 2, (4, 5), revision=7, version=3)
    assert verdict_of(FIRST_WRITE, jump) is INVALID
    assert verdict_of(FIRST_WRITE, op("write", 9, (2, None)), jump) is VALID
    assert verdict_of(FIRST_WRITE, op("write", 9, (6, None)), jump) is UNKNOWN

    recreated = op("write", 2, (4, 5), revision=7, version=1)
    assert verdict_of(FIRST_WRITE, op("delete", None, (2, None)), recreated) is VALID


def test_possible_unobserved_write_falls_back_to_the_linearizability_search() -> None:
    lost = op("write", 9, (2, None))
    assert verdict_of(FIRST_WRITE, lost, op("cas", [9, 2], (4, 5), revision=7)) is UNKNOWN
    assert verdict_of(FIRST_WRITE, op("delete", None, (2, None)), op("read", None, (4, 5))) is UNKNOWN
    assert verdict_of(FIRST_WRITE, op("read", None, (4, 5)), op("delete", None, (6, None))) is INVALID


@pytest.mark.parametrize(
    "untold",
    [op("write", 2, (2, 3)), op("read", 1, (2, 3)), op("append", "a", (2, 3), revision=6)],
    ids=["write", "read", "append"],
)
def test_verdict_is_unknown_without_revisions(untold: Operation) -> None:
    assert verdict_of(FIRST_WRITE, untold) is UNKNOWN


def test_reads_between_the_same_writes_keep_real_time_order() -> None:
    around = (
        FIRST_WRITE,
        op("delete", None, (2, 11), revision=6),
        op("write", 2, (3, 12), revision=7),
    )

    absent = op("read", None, (4, 5))
    failed = op("cas", [2, 3], (6, 7), fail="precondition_failed")
    assert verdict_of(*around, absent, failed) is VALID

    present = op("cas", [1, 3], (8, 9), fail="precondition_failed")
    assert verdict_of(*around, absent, present) is VALID

    only_first = op("write", 5, (6, 7), fail="precondition_failed", asked_revision=0)
    assert verdict_of(*around, only_first) is VALID
    assert verdict_of(*around, absent, only_first, op("read", 1, (8, 9), revision=5)) is INVALID


class TestWholeStore:
    def test_revisions_rise_in_real_time_across_keys(self) -> None:
        result = check(
            history(op("write", 1, (0, 1), key="a", revision=7), op("write", 1, (2, 3), key="b", revision=6))
        )
        assert [(finding.kind, finding.ops) for finding in result.findings] == [("revision went back", (0, 2))]

    def test_revision_seen_by_a_read_bounds_later_writes(self) -> None:
        lost = op("write", 1, (0, None), key="a")
        seen = op("read", 1, (1, 2), key="a", revision=7)
        result = check(history(lost, seen, op("write", 1, (3, 4), key="b", revision=7)))
        assert result.findings[0].kind == "revision went back"

    def test_one_revision_for_two_keys_is_invalid(self) -> None:
        result = check(
            history(op("write", 1, (0, 3), key="a", revision=7), op("write", 1, (1, 2), key="b", revision=7))
        )
        assert result.findings[0].kind == "repeated revision"

    def test_stale_read_is_found_through_another_key(self) -> None:
        a = op("write", 1, (0, 9), key="a", revision=5)
        b = op("write", 1, (1, 2), key="b", revision=6)
        hidden = op("read", None, (3, 4), key="a")
        assert check_key([a, hidden]).verdict is VALID

        result = check(history(a, b, hidden))
        assert [(finding.kind, finding.ops) for finding in result.findings] == [("stale read", (0, 1, 3))]

        deleted = op("delete", None, (5, None), key="a")
        assert check(history(a, b, op("read", None, (6, 7), key="a"), deleted)).verdict is VALID

    def test_a_key_that_fails_is_among_the_findings(self) -> None:
        old = op("read", 1, (4, 5), revision=5, level="one")
        newer = op("write", 2, (2, 3), revision=6)
        stale = op("read", 1, (6, 7), revision=5)
        assert check(history(FIRST_WRITE, newer, old)).verdict is VALID

        result = check(history(FIRST_WRITE, newer, old, stale))
        assert [(finding.kind, finding.ops) for finding in result.findings] == [
            ("not linearizable", (2, 6)),
            ("stale read", (2, 6)),
        ]

    def test_counts_keys_mutations_and_reads(self) -> None:
        result = check(history(FIRST_WRITE, op("read", 1, (2, 3), revision=5), op("write", 1, (4, 5), key="b")))
        assert (result.verdict, result.keys, result.undecided, result.mutations, result.reads) == (UNKNOWN, 2, 1, 1, 1)
        assert check(history()).verdict is UNKNOWN
