"""How far each node's level ONE writes are applied (rules O1 to O5 of kvstore/state/retries/applied_hints.py)."""

import pytest

from kvstore.model.commands import Op, Origin, put
from kvstore.model.results import APPLIED, DUPLICATE, GAP, SUPERSEDED, WRONG_EPOCH, OpResult
from kvstore.state.retries import applied_hints
from tests.support.store.machines import apply, apply_hints, contents_of, hint_put, load, new_machine, small_machine

DUPLICATE_RESULT = OpResult(DUPLICATE, 0, 0)
WRONG_EPOCH_RESULT = OpResult(WRONG_EPOCH, 0, 0)


def origin(node: str, *, epoch: int, previous: int = 0, first: int) -> Origin:
    """The origin of a batch whose hints are numbered from `first`, in an epoch that follows `previous`."""
    return Origin(node, epoch, previous_epoch=previous, first_sequence=first)


def hint_puts(count: int, first: int = 1) -> list[Op]:
    return [hint_put(b"k", b"%d" % number, ms=1_000 + number) for number in range(first, first + count)]


def statuses(results: list[OpResult]) -> list[int]:
    return [each.status for each in results]


def test_hints_apply_in_sequence_and_advance_the_high_water_mark() -> None:
    machine = new_machine()
    assert machine.origins.hint_progress("n2") == (0, 0)

    results = apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(2))
    assert results == [OpResult(APPLIED, 1, 1), OpResult(APPLIED, 2, 2)]
    assert machine.origins.hint_progress("n2") == (7, 2)

    assert apply_hints(machine, origin("n2", epoch=7, first=3), *hint_puts(1, 3)) == [OpResult(APPLIED, 3, 3)]
    assert machine.origins.hint_progress("n2") == (7, 3)


def test_duplicates_are_skipped_and_rest_of_batch_applied() -> None:
    machine = new_machine()
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(3))
    before = (machine.revision, machine.digest)

    assert apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(3)) == [DUPLICATE_RESULT] * 3
    assert apply_hints(machine, origin("n2", epoch=7, first=2), *hint_puts(1, 2)) == [DUPLICATE_RESULT]
    assert (machine.revision, machine.digest, machine.origins.hint_progress("n2")) == (*before, (7, 3))

    results = apply_hints(machine, origin("n2", epoch=7, first=2), *hint_puts(4, 2))
    assert results == [DUPLICATE_RESULT, DUPLICATE_RESULT, OpResult(APPLIED, 4, 4), OpResult(APPLIED, 5, 5)]
    assert machine.origins.hint_progress("n2") == (7, 5)


@pytest.mark.parametrize("first", [5, 6, 2**63])
def test_batch_after_a_sequence_gap_is_refused_with_the_last_applied_number(first: int) -> None:
    machine = new_machine()
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(3))
    before = (machine.revision, machine.digest, machine.origins.hint_progress("n2"))

    assert apply_hints(machine, origin("n2", epoch=7, first=first), *hint_puts(2)) == [OpResult(GAP, 3, 0)] * 2
    assert (machine.revision, machine.digest, machine.origins.hint_progress("n2")) == before


def test_unknown_node_must_start_at_sequence_one() -> None:
    machine = new_machine()
    assert apply_hints(machine, origin("n2", epoch=7, first=2), *hint_puts(1)) == [OpResult(GAP, 0, 0)]
    assert apply_hints(machine, origin("n2", epoch=7, previous=6, first=1), *hint_puts(1)) == [WRONG_EPOCH_RESULT]
    assert machine.origins.hint_progress("n2") == (0, 0)
    assert machine.origins.result("n2", epoch=7, sequence=1) is None


def test_new_epoch_must_name_the_current_one() -> None:
    machine = new_machine()
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(2))
    before = (machine.revision, machine.digest, machine.origins.hint_progress("n2"))

    for previous in (0, 6, 8):
        results = apply_hints(machine, origin("n2", epoch=8, previous=previous, first=1), *hint_puts(2))
        assert results == [WRONG_EPOCH_RESULT] * 2
    # The right predecessor, but the batch does not start at sequence 1.
    assert apply_hints(machine, origin("n2", epoch=8, previous=7, first=2), *hint_puts(1)) == [OpResult(GAP, 0, 0)]
    assert (machine.revision, machine.digest, machine.origins.hint_progress("n2")) == before

    assert statuses(apply_hints(machine, origin("n2", epoch=8, previous=7, first=1), *hint_puts(2, 3))) == [
        APPLIED,
        APPLIED,
    ]
    assert machine.origins.hint_progress("n2") == (8, 2)


def test_a_late_copy_of_an_older_epoch_is_never_applied_again() -> None:
    machine = new_machine()
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(2))
    apply_hints(machine, origin("n2", epoch=8, previous=7, first=1), *hint_puts(1, 3))
    apply_hints(machine, origin("n2", epoch=9, previous=8, first=1), *hint_puts(1, 4))
    before = (machine.revision, machine.digest, machine.origins.hint_progress("n2"))

    for late in (
        origin("n2", epoch=7, first=1),
        origin("n2", epoch=7, first=3),
        origin("n2", epoch=8, previous=7, first=1),
        origin("n2", epoch=8, previous=7, first=2),
    ):
        assert apply_hints(machine, late, *hint_puts(2)) == [WRONG_EPOCH_RESULT] * 2
    assert (machine.revision, machine.digest, machine.origins.hint_progress("n2")) == before


def test_later_batches_need_not_name_the_previous_epoch() -> None:
    machine = new_machine()
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(1))
    apply_hints(machine, origin("n2", epoch=8, previous=7, first=1), *hint_puts(1, 2))
    assert statuses(apply_hints(machine, origin("n2", epoch=8, first=2), *hint_puts(1, 3))) == [APPLIED]


def test_each_node_has_its_own_sequence() -> None:
    machine = new_machine()
    for node in ("n1", "n2", "n3"):
        assert statuses(apply_hints(machine, origin(node, epoch=7, first=1), *hint_puts(1))) != [DUPLICATE]
    assert [machine.origins.hint_progress(node) for node in ("n1", "n2", "n3")] == [(7, 1)] * 3


def test_an_empty_batch_begins_its_epoch() -> None:
    machine = new_machine()
    assert apply_hints(machine, origin("n2", epoch=7, first=1)) == []
    assert machine.origins.hint_progress("n2") == (7, 0)
    assert statuses(apply_hints(machine, origin("n2", epoch=8, previous=7, first=1), *hint_puts(1))) == [APPLIED]


def test_results_are_kept_for_each_hint() -> None:
    machine = new_machine()
    apply(machine, put(b"new", b"x"), at=5_000)

    results = apply_hints(
        machine,
        origin("n2", epoch=7, first=1),
        hint_put(b"a", b"1", ms=4_990),
        hint_put(b"b", b"1", ms=4_991),
        hint_put(b"new", b"1", ms=4_992),
        hint_put(b"new", b"1", ms=4_993),
        hint_put(b"c", b"1", ms=4_994),
        at=5_001,
    )
    apply(machine, put(b"between", b"x"))
    results += apply_hints(machine, origin("n2", epoch=7, first=6), hint_put(b"d", b"1", ms=5_002), at=5_002)

    assert statuses(results) == [APPLIED, APPLIED, SUPERSEDED, SUPERSEDED, APPLIED, APPLIED]
    assert [each.revision for each in results] == [2, 3, 0, 0, 4, 6]

    for each in (machine, load(machine.snapshot())):
        for sequence, result in enumerate(results, 1):
            assert each.origins.result("n2", 7, sequence) == OpResult(result.status, result.revision, 0)
        for node, epoch, sequence in (("n2", 7, 7), ("n2", 7, 0), ("n2", 8, 1), ("n3", 7, 1)):
            assert each.origins.result(node, epoch, sequence) is None


def test_consecutive_results_of_one_kind_are_stored_as_one_run() -> None:
    machine = new_machine()
    for first in range(1, 301, 100):
        apply_hints(machine, origin("n2", epoch=7, first=first), *hint_puts(100, first))
    assert contents_of(machine.snapshot())["runs"] == [["n2", 7, 1, 300, APPLIED, 1]]
    assert machine.origins.result("n2", epoch=7, sequence=250) == OpResult(APPLIED, 250, 0)


@pytest.fixture
def few_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applied_hints, "_HINT_EPOCHS_KEPT", 8)


@pytest.mark.usefixtures("few_epochs")
def test_results_of_earlier_epochs_are_kept_for_a_while() -> None:
    machine = new_machine()
    for epoch in range(1, 21):
        apply_hints(machine, origin("n2", epoch=epoch, previous=epoch - 1, first=1), *hint_puts(1, epoch))

    known = [machine.origins.result("n2", epoch=epoch, sequence=1) for epoch in range(1, 21)]
    assert known == [None] * 12 + [OpResult(APPLIED, epoch, 0) for epoch in range(13, 21)]


def test_receipts_survive_a_hundred_restarts_before_handoff() -> None:
    machine = new_machine()
    for epoch in range(1, 101):
        apply_hints(machine, origin("n2", epoch=epoch, previous=epoch - 1, first=1), *hint_puts(3, 3 * epoch))

    for each in (machine, load(machine.snapshot())):
        known = [each.origins.result("n2", epoch=epoch, sequence=2) for epoch in range(1, 101)]
        assert known == [OpResult(APPLIED, 3 * epoch - 1, 0) for epoch in range(1, 101)]


def test_result_limit_spans_all_epochs_also_on_a_restored_replica() -> None:
    machine = small_machine(receipt_runs_max=50)
    for epoch in range(1, 101):
        apply(machine, put(b"between", b"x"), at=10_000 * epoch)
        hint = hint_put(b"k", b"1", ms=10_000 * epoch + 1)
        apply_hints(machine, origin("n2", epoch=epoch, previous=epoch - 1, first=1), hint)
    restored = load(machine.snapshot())

    for each in (machine, restored):
        for epoch in range(101, 201):
            apply(each, put(b"between", b"x"), at=10_000 * epoch)
            hint = hint_put(b"k", b"1", ms=10_000 * epoch + 1)
            apply_hints(each, origin("n2", epoch=epoch, previous=epoch - 1, first=1), hint)
            assert len(contents_of(each.snapshot())["runs"]) <= 60

    assert list(machine.snapshot()) == list(restored.snapshot())


def test_oldest_results_are_forgotten_but_high_water_marks_are_kept() -> None:
    machine = small_machine(receipt_runs_max=10)
    for number in range(1, 101):
        apply(machine, put(b"between", b"x"), at=1_000 + number)
        apply_hints(machine, origin("n2", epoch=7, first=number), *hint_puts(1, number), at=1_000 + number)
        assert len(contents_of(machine.snapshot())["runs"]) <= 12

    assert machine.origins.hint_progress("n2") == (7, 100)
    assert [machine.origins.result("n2", epoch=7, sequence=number) for number in range(1, 89)] == [None] * 88
    assert [machine.origins.result("n2", epoch=7, sequence=number) for number in range(91, 101)] == [
        OpResult(APPLIED, 2 * number, 0) for number in range(91, 101)
    ]
    assert apply_hints(machine, origin("n2", epoch=7, first=50), *hint_puts(1, 50)) == [DUPLICATE_RESULT]


def test_the_node_that_was_silent_for_longest_is_forgotten() -> None:
    machine = small_machine(origins_max=2)
    apply_hints(machine, origin("n1", epoch=7, first=1), *hint_puts(1))
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(1))

    # A duplicate batch counts as activity; a batch of the wrong epoch does not.
    assert apply_hints(machine, origin("n1", epoch=7, first=1), *hint_puts(1)) == [DUPLICATE_RESULT]
    assert apply_hints(machine, origin("n2", epoch=9, previous=8, first=1), *hint_puts(1)) == [WRONG_EPOCH_RESULT]

    apply_hints(machine, origin("n3", epoch=7, first=1), *hint_puts(1))
    assert [machine.origins.hint_progress(node) for node in ("n1", "n2", "n3")] == [(7, 1), (0, 0), (7, 1)]
    assert machine.origins.result("n2", epoch=7, sequence=1) is None


def test_the_next_hints_of_a_forgotten_node_are_refused() -> None:
    machine = small_machine(origins_max=1)
    apply_hints(machine, origin("n1", epoch=7, first=1), *hint_puts(1))
    apply_hints(machine, origin("n1", epoch=8, previous=7, first=1), *hint_puts(1, 2))
    apply_hints(machine, origin("n2", epoch=7, first=1), *hint_puts(1, 3))
    before = (machine.revision, machine.digest)

    assert apply_hints(machine, origin("n1", epoch=8, previous=7, first=2), *hint_puts(1)) == [WRONG_EPOCH_RESULT]
    assert apply_hints(machine, origin("n1", epoch=9, previous=8, first=1), *hint_puts(1)) == [WRONG_EPOCH_RESULT]
    assert (machine.revision, machine.digest, machine.origins.hint_progress("n1")) == (*before, (0, 0))


@pytest.mark.usefixtures("few_epochs")
def test_empty_epoch_evicts_no_results_even_after_restore() -> None:
    machine = new_machine()
    for epoch in range(1, 9):
        apply_hints(machine, origin("n2", epoch=epoch, previous=epoch - 1, first=1), *hint_puts(1, epoch))
    apply_hints(machine, origin("n2", epoch=9, previous=8, first=1))
    restored = load(machine.snapshot())

    for each in (machine, restored):
        apply_hints(each, origin("n2", epoch=10, previous=9, first=1), *hint_puts(1, 10))
        apply_hints(each, origin("n2", epoch=11, previous=10, first=1), *hint_puts(1, 11))

    assert list(machine.snapshot()) == list(restored.snapshot())
    known = [machine.origins.result("n2", epoch=epoch, sequence=1) for epoch in range(1, 12)]
    assert known == [restored.origins.result("n2", epoch=epoch, sequence=1) for epoch in range(1, 12)]
    assert [each is None for each in known] == [True] * 2 + [False] * 6 + [True] + [False] * 2


@pytest.mark.usefixtures("few_epochs")
def test_reused_epoch_becomes_newest_even_after_restore() -> None:
    machine = new_machine()
    for epoch, previous in ((1, 0), (2, 1), (1, 2)):
        apply_hints(machine, origin("n2", epoch=epoch, previous=previous, first=1), *hint_puts(1, epoch))
    restored = load(machine.snapshot())
    assert list(restored.snapshot()) == list(machine.snapshot())

    for each in (machine, restored):
        previous = 1
        for epoch in range(3, 10):
            apply_hints(each, origin("n2", epoch=epoch, previous=previous, first=1), *hint_puts(1, epoch))
            previous = epoch
        assert each.origins.result("n2", epoch=2, sequence=1) is None
        assert each.origins.result("n2", epoch=1, sequence=1) is not None

    assert list(restored.snapshot()) == list(machine.snapshot())


def test_oldest_epoch_distinguishes_forgotten_hints_from_unapplied_ones() -> None:
    machine = small_machine(receipt_runs_max=2)
    assert machine.origins.oldest_epoch("n2") == 0

    for index, epoch in enumerate((7, 9, 12)):
        previous = (0, 7, 9)[index]
        apply_hints(machine, origin("n2", epoch=epoch, previous=previous, first=1), *hint_puts(1, 1 + index))

    assert machine.origins.oldest_epoch("n2") == 9
    assert machine.origins.last_sequence("n2", 7) is None  # forgotten: below the oldest
    assert machine.origins.last_sequence("n2", 10) is None  # never applied: above it
    assert load(machine.snapshot()).origins.oldest_epoch("n2") == 9
