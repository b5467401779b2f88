"""The linearizability checker on hand-written histories: the search, its bounds, and its witnesses."""

import pytest

from kvjepsen import checker
from kvjepsen.checker import Bounds, Disagreement, check, concurrency
from kvjepsen.checking.models import MODELS, UnknownOperation, to_calls, with_unknown_outcome
from kvjepsen.checking.revisions import KeyResult
from kvjepsen.checking.search import search
from kvjepsen.checking.verdict import Verdict
from kvjepsen.checking.witness import find_witness
from kvjepsen.records import Operation
from tests.support.harness.histories import history, op

VALID = Verdict.VALID
INVALID = Verdict.INVALID
UNKNOWN = Verdict.UNKNOWN


def verdict(*operations: Operation) -> Verdict:
    return check(history(*operations)).verdict


class TestRegister:
    def test_reads_show_the_last_write(self) -> None:
        assert verdict(op("read", None, (0, 1)), op("write", 1, (2, 3)), op("read", 1, (4, 5))) is VALID

    def test_key_is_initially_absent(self) -> None:
        assert verdict(op("read", 1, (0, 1))) is INVALID

    def test_stale_read_is_invalid(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("write", 2, (2, 3)), op("read", 1, (4, 5))) is INVALID

    def test_read_may_show_either_concurrent_write(self) -> None:
        for shown in (1, 2):
            assert verdict(op("write", 1, (0, 3)), op("write", 2, (1, 2)), op("read", shown, (4, 5))) is VALID

    def test_reads_cannot_flip_back_between_concurrent_writes(self) -> None:
        writes = (op("write", 1, (0, 9)), op("write", 2, (1, 8)))
        assert verdict(*writes, op("read", 1, (2, 3)), op("read", 2, (4, 5))) is VALID
        assert verdict(*writes, op("read", 1, (2, 3)), op("read", 2, (4, 5)), op("read", 1, (6, 7))) is INVALID

    def test_a_read_during_a_write_may_show_the_value_before_it(self) -> None:
        assert verdict(op("write", 1, (0, 5)), op("read", None, (1, 2)), op("read", 1, (3, 4))) is VALID
        assert verdict(op("write", 1, (0, 5)), op("read", 1, (1, 2)), op("read", None, (3, 4))) is INVALID

    def test_successful_cas_implies_the_expected_value(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("cas", [1, 2], (2, 3)), op("read", 2, (4, 5))) is VALID
        assert verdict(op("write", 3, (0, 1)), op("cas", [1, 2], (2, 3))) is INVALID

    def test_failed_cas_implies_another_value(self) -> None:
        failed = op("cas", [1, 2], (2, 3), fail="precondition_failed")
        assert verdict(op("write", 3, (0, 1)), failed) is VALID
        assert verdict(op("write", 1, (0, 1)), failed) is INVALID

    def test_other_failures_do_not_constrain_the_value(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("cas", [1, 2], (2, 3), fail="no_quorum")) is VALID

    def test_failed_write_must_not_be_visible(self) -> None:
        assert verdict(op("write", 1, (0, 1), fail="no_quorum"), op("read", 1, (2, 3))) is INVALID

    def test_key_can_be_deleted_and_recreated(self) -> None:
        gone = (op("write", 1, (0, 1)), op("delete", None, (2, 3)))
        assert verdict(*gone, op("read", None, (4, 5)), op("write", 2, (6, 7)), op("read", 2, (8, 9))) is VALID
        assert verdict(*gone, op("read", 1, (4, 5))) is INVALID

    def test_failed_delete_implies_an_absent_key(self) -> None:
        failed = op("delete", None, (2, 3), fail="key_not_found")
        assert verdict(failed) is VALID
        assert verdict(op("write", 1, (0, 1)), failed) is INVALID

    def test_a_write_of_null_deletes(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("write", None, (2, 3)), op("read", None, (4, 5))) is VALID

    def test_appends_concatenate_in_order(self) -> None:
        appends = (op("append", "a", (0, 1)), op("append", "b", (2, 3)))
        assert verdict(*appends, op("read", "ab", (4, 5))) is VALID
        assert verdict(*appends, op("read", "ba", (4, 5))) is INVALID

    def test_json_values_are_compared_by_type(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("read", True, (2, 3))) is INVALID
        assert verdict(op("write", {"a": [1]}, (0, 1)), op("read", {"a": [1]}, (2, 3))) is VALID


class TestUnknownOutcomes:
    def test_write_may_or_may_not_take_effect(self) -> None:
        lost = op("write", 1, (0, None))
        assert verdict(lost, op("read", 1, (1, 2))) is VALID
        assert verdict(lost, op("read", None, (1, 2))) is VALID

    def test_write_may_take_effect_late_but_only_once(self) -> None:
        lost = op("write", 1, (0, None))
        other = op("write", 2, (1, 2))
        assert verdict(lost, other, op("read", 2, (3, 4)), op("read", 1, (5, 6))) is VALID

        again = (op("write", 3, (7, 8)), op("read", 1, (9, 10)))
        assert verdict(lost, other, op("read", 1, (3, 4)), *again) is INVALID

    def test_write_cannot_take_effect_before_its_invocation(self) -> None:
        assert verdict(op("read", 1, (0, 1)), op("write", 1, (2, None))) is INVALID

    def test_unknown_writes_may_form_a_cas_chain(self) -> None:
        chain = (op("write", 1, (0, None)), op("cas", [1, 2], (1, None)), op("cas", [2, 3], (2, None)))
        assert verdict(*chain, op("read", 3, (3, 4))) is VALID
        assert verdict(chain[0], chain[2], op("read", 3, (3, 4))) is INVALID

    def test_failed_cas_may_be_the_only_evidence_of_a_write(self) -> None:
        write = op("write", 1, (0, 1))
        failed = op("cas", [1, 5], (3, 4), fail="precondition_failed")
        assert verdict(write, op("write", 9, (2, None)), failed) is VALID

    def test_read_without_response_is_ignored(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("read", None, (2, None))) is VALID


class TestRevisions:
    def test_writes_are_ordered_by_revision(self) -> None:
        writes = (op("write", 1, (0, 3), revision=6), op("write", 2, (1, 2), revision=5))
        assert verdict(*writes, op("read", 1, (4, 5), revision=6)) is VALID
        assert verdict(*writes, op("read", 2, (4, 5), revision=5)) is INVALID

    def test_revision_order_against_real_time_is_invalid(self) -> None:
        assert verdict(op("write", 1, (0, 1), revision=6), op("write", 2, (2, 3), revision=5)) is INVALID

    def test_duplicate_revision_is_invalid(self) -> None:
        assert verdict(op("write", 1, (0, 3), revision=5), op("write", 2, (1, 2), revision=5)) is INVALID

    def test_read_reveals_revision_of_unknown_write(self) -> None:
        lost = op("write", 1, (0, None))
        read = op("read", 1, (1, 2), revision=7)
        assert verdict(lost, read, op("write", 2, (3, 4), revision=8)) is VALID
        assert verdict(lost, read, op("write", 2, (3, 4), revision=6)) is INVALID

    def test_write_applied_at_two_revisions_is_invalid(self) -> None:
        """The write is acknowledged at revision 5, and read at revision 6."""
        assert verdict(op("write", 1, (0, 1), revision=5), op("read", 1, (2, 3), revision=6)) is INVALID

    def test_version_counts_writes_since_creation(self) -> None:
        first = op("write", 1, (0, 1), revision=5, version=1)
        assert verdict(first, op("write", 2, (2, 3), revision=6, version=2)) is VALID
        assert verdict(first, op("write", 2, (2, 3), revision=6, version=3)) is INVALID

        unseen = op("write", 9, (4, None))
        assert verdict(first, unseen, op("write", 2, (5, 6), revision=7, version=3)) is VALID

        recreated = (op("delete", None, (2, 3), revision=6), op("write", 2, (4, 5), revision=7, version=1))
        assert verdict(first, *recreated) is VALID

    def test_revision_conditions_are_checked(self) -> None:
        first = op("write", 1, (0, 1), revision=5)
        assert verdict(first, op("write", 2, (2, 3), revision=6, asked_revision=5)) is VALID
        assert verdict(first, op("write", 2, (2, 3), revision=6, asked_revision=4)) is INVALID
        assert verdict(first, op("write", 2, (2, 3), revision=6, asked_revision=0)) is INVALID

        failed = op("write", 2, (2, 3), fail="precondition_failed", asked_revision=5)
        assert verdict(first, failed) is INVALID
        assert verdict(first, op("write", 3, (4, None)), op("read", 1, (5, 6), revision=5)) is VALID

    def test_failed_condition_rules_out_that_revision(self) -> None:
        lost = op("write", 1, (0, None))
        failed = op("write", 2, (1, 2), fail="precondition_failed", asked_revision=7)
        assert verdict(lost, failed, op("read", 1, (3, 4), revision=8)) is VALID
        assert verdict(lost, failed, op("read", 1, (3, 4), revision=7)) is VALID  # the write took effect in between

        seen = op("read", 1, (1, 2))
        failed_after = op("write", 2, (3, 4), fail="precondition_failed", asked_revision=7)
        assert verdict(lost, seen, failed_after) is VALID
        assert verdict(lost, seen, failed_after, op("read", 1, (5, 6), revision=7)) is INVALID

    def test_write_resolved_later_took_effect_before_its_resolution(self) -> None:
        resolved = op("write", 1, (0, 5), level="one", revision=5, answered=1)
        assert verdict(resolved, op("read", None, (2, 3))) is VALID
        assert verdict(resolved, op("read", None, (6, 7))) is INVALID

    def test_indeterminate_write_with_a_revision_took_effect_at_some_point(self) -> None:
        assert verdict(op("write", 1, (0, None), revision=5), op("read", None, (1, 2))) is VALID
        after = (op("write", 2, (1, 2), revision=7), op("read", 1, (3, 4), revision=5))
        assert verdict(op("write", 1, (0, None), revision=5), *after) is INVALID


class TestLevels:
    def test_level_one_reads_are_ignored(self) -> None:
        assert verdict(op("write", 1, (0, 1)), op("read", None, (2, 3), level="one")) is VALID
        for level in ("quorum", "all", None):
            assert verdict(op("write", 1, (0, 1)), op("read", None, (2, 3), level=level)) is INVALID


class TestKeys:
    def test_keys_are_checked_independently(self) -> None:
        result = check(history(op("write", 1, (0, 1), key="a"), op("read", None, (2, 3), key="b")))
        assert (result.verdict, result.keys, result.ops, result.witness) == (VALID, 2, 2, None)

    def test_witness_is_earliest_failure_and_all_failed_keys_listed(self) -> None:
        late = (op("write", 1, (0, 1), key="a"), op("read", None, (10, 11), key="a"))
        soon = (op("write", 1, (2, 3), key="b"), op("read", None, (4, 5), key="b"))
        result = check(history(*late, *soon, op("read", None, (6, 7), key="c")))
        assert result.failed == ("a", "b")
        assert result.witness == ("b", (2, 4))

    def test_operation_unknown_to_the_model_is_rejected(self) -> None:
        with pytest.raises(UnknownOperation, match="operation 4 is 'append'"):
            check(history(op("append", "a", (4, 5))), "register")
        with pytest.raises(UnknownOperation, match="'add'"):
            check(history(op("add", 1)))
        with pytest.raises(UnknownOperation, match="not a string"):
            check(history(op("append", 1)))


def hard_history(writes: int = 26) -> list[Operation]:
    """Many concurrent writes, and reads that can be refuted only by trying every order."""
    concurrent = [op("write", value, (value, 100 + value)) for value in range(1, writes + 1)]
    reads = [op("read", value % 13 + 1, (30 + value, 200 + value)) for value in range(14)]
    return [*concurrent, *reads, op("read", 5, (300, 301)), op("read", 6, (302, 303)), op("read", 5, (304, 305))]


class TestBounds:
    def test_time_limit_gives_unknown(self) -> None:
        now = iter(range(1_000_000))
        result = check(history(*hard_history()), bounds=Bounds(seconds_max=3), clock=lambda: next(now))
        assert (result.verdict, result.undecided) == (UNKNOWN, (("x", "not decided within 3 s"),))

    def test_state_limit_leaves_key_undecided(self) -> None:
        result = check(history(*hard_history()), bounds=Bounds(states_max=100))
        assert result.undecided == (("x", "more than 100 configurations"),)

    def test_operation_and_concurrency_limits_leave_key_undecided(self) -> None:
        two = history(op("write", 1, (0, 3)), op("write", 2, (1, 2)))
        assert check(two, bounds=Bounds(ops_max=1)).undecided == (("x", "2 operations, more than 1"),)
        assert check(two, bounds=Bounds(concurrent_max=1)).undecided == (("x", "2 operations at once, more than 1"),)
        assert check(two, bounds=Bounds(ops_max=2, concurrent_max=2)).verdict is VALID

    def test_unfinished_operations_do_not_count_as_concurrent(self) -> None:
        operations = [op("write", 1, (0, None)), op("write", 2, (1, 4)), op("read", 2, (2, 3))]
        assert concurrency(to_calls(operations, MODELS["kv"])) == 2

    def test_invalid_key_outweighs_undecided_key(self) -> None:
        bad = (op("write", 1, (400, 401), key="y"), op("read", None, (402, 403), key="y"))
        result = check(history(*hard_history(), *bad), bounds=Bounds(states_max=100))
        assert result.verdict is INVALID
        assert result.undecided
        assert result.witness == ("y", (400, 402))

    def test_revisions_decide_when_the_search_cannot(self) -> None:
        writes = [op("write", value, (value, 100 + value), revision=value) for value in range(1, 20)]
        no_search = Bounds(ops_max=0)
        assert check(history(*writes), bounds=no_search).verdict is VALID

        stale = op("read", 3, (200, 201), revision=3)
        result = check(history(*writes, stale), bounds=no_search)
        assert (result.verdict, result.failed) == (INVALID, ("x",))
        assert result.witness is not None
        assert 200 in result.witness.ops

    def test_the_two_checkers_must_not_contradict_each_other(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(checker, "check_key", lambda _: KeyResult(INVALID))
        with pytest.raises(Disagreement, match="key 'x'"):
            check(history(op("write", 1, (0, 1), revision=5)))


class TestWitness:
    def window(self, *operations: Operation) -> tuple[int, ...]:
        result = check(history(*operations))
        assert result.witness is not None
        return result.witness.ops

    def test_witness_of_unwritten_value_is_the_read_alone(self) -> None:
        others = [op("write", value, (2 * value, 2 * value + 1)) for value in range(20)]
        assert self.window(*others, op("read", 99, (50, 51))) == (50,)

    def test_witness_of_a_stale_read_has_the_old_and_the_new_write(self) -> None:
        before = [op("write", value, (2 * value, 2 * value + 1)) for value in range(20)]
        after = [op("write", value, (2 * value, 2 * value + 1)) for value in range(40, 60)]
        found = self.window(
            *before, op("write", 30, (60, 61)), op("write", 31, (62, 63)), op("read", 30, (64, 65)), *after
        )
        assert found == (60, 62, 64)

    def test_revisions_shorten_the_witness(self) -> None:
        writes = [op("write", value, (2 * value, 2 * value + 1), revision=value + 1) for value in range(20)]
        newer, read = self.window(*writes, op("read", 7, (60, 61), revision=8))
        assert (newer > 14, read) == (True, 60)

    def test_wrong_version_alone_has_a_witness(self) -> None:
        writes = [
            op("write", value, (2 * value, 2 * value + 1), revision=value + 1, version=value + 1) for value in range(5)
        ]
        found = self.window(*writes, op("read", 4, (60, 61), revision=5, version=9))
        assert found[-1] == 60

    def test_witness_is_sufficient_and_minimal(self) -> None:
        """The witness stays invalid when the outcomes of all other operations are made unknown.

        Without any one of its operations, it is valid.
        """
        operations = [
            op("write", 1, (0, 5)),
            op("write", 2, (1, 4)),
            op("read", 1, (2, 3)),
            op("read", 2, (6, 7)),
            op("cas", [2, 3], (8, 11)),
            op("write", 4, (9, None)),
            op("read", 3, (10, 13)),
            op("read", 2, (14, 15)),
        ]

        calls = to_calls(operations, MODELS["kv"])
        outcome = search(calls)
        assert outcome.verdict is INVALID

        needed = {call.i for call in find_witness(calls, outcome.reached)}
        for left_out in [None, *needed]:
            kept = needed - {left_out}
            trial = [
                call if call.i in kept else with_unknown_outcome(call)
                for call in calls
                if call.i in kept or not call.is_read_only
            ]
            assert search(trial).verdict is (INVALID if left_out is None else VALID)

    def test_timeout_leaves_a_longer_witness(self) -> None:
        operations = [op("write", 1, (0, 1)), op("write", 2, (2, 3)), op("read", 1, (4, 5)), op("write", 3, (6, 7))]
        calls = to_calls(operations, MODELS["kv"])
        found = find_witness(calls, search(calls).reached, seconds_max=0.0, clock=lambda: 0.0)
        assert [call.i for call in found] == [0, 2, 4, 6]


def test_valid_history_returns_its_linearization() -> None:
    operations = [op("write", 1, (0, 5)), op("write", 2, (1, 4)), op("read", 1, (2, 3)), op("write", 3, (6, None))]
    outcome = search(to_calls(operations, MODELS["kv"]))
    assert outcome.verdict is VALID
    assert [call.i for call in outcome.linearization] == [0, 2, 1]
