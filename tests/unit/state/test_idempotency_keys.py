"""Idempotency keys, tested through the state machine (rules I1 to I4 of kvstore/state/retries/idempotency_keys.py)."""

import pytest

from kvstore.model.commands import Origin, delete, put
from kvstore.model.idempotency import user_scoped_key
from kvstore.model.results import (
    APPLIED,
    FULL,
    IDEMPOTENCY_CONFLICT,
    NOT_FOUND,
    PRECONDITION_FAILED,
    SUPERSEDED,
    OpResult,
)
from tests.support.store.machines import (
    apply,
    apply_hints,
    contents_of,
    hint_delete,
    hint_put,
    load,
    new_machine,
    small_machine,
)

CONFLICT = OpResult(IDEMPOTENCY_CONFLICT, 0, 0)
TABLE_FULL = OpResult(FULL, 0, 0, b"idempotency_keys_max")


def origin(first_sequence: int = 1) -> Origin:
    return Origin("n2", 7, 0, first_sequence)


def test_repeated_request_executes_once_with_the_same_result() -> None:
    machine = new_machine()
    writes = [
        put(b"k", b"a", 0, b"one"),
        put(b"k", b"b", 0, b"two"),
        delete(b"k", None, b"three"),
        delete(b"k", None, b"four"),
    ]
    first = apply(machine, *writes)
    assert [each.status for each in first] == [APPLIED, PRECONDITION_FAILED, APPLIED, NOT_FOUND]
    apply(machine, put(b"k", b"y"))
    before = (machine.revision, machine.digest)
    assert apply(machine, *reversed(writes), *writes) == [*first[::-1], *first]
    assert (machine.revision, machine.digest) == before


def test_reusing_an_idempotency_key_for_another_request_is_a_conflict() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"v", None, b"once"))
    others = [
        put(b"k", b"w", None, b"once"),
        put(b"kv", b"", None, b"once"),
        put(b"k", b"v", 0, b"once"),
        put(b"k", b"v", -1, b"once"),
        delete(b"k", None, b"once"),
    ]
    assert apply(machine, *others) == [CONFLICT] * len(others)
    assert machine.revision == 1


def test_key_expires_one_window_after_first_use() -> None:
    machine = small_machine(idempotency_window_ms=100)
    write = put(b"k", b"v", None, b"once")
    assert apply(machine, write, at=1_000) == [OpResult(APPLIED, 1, 1)]
    # A retry does not renew the key.
    assert apply(machine, write, at=1_050) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_099) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_100) == [OpResult(APPLIED, 2, 2)]
    assert apply(machine, write, at=1_199) == [OpResult(APPLIED, 2, 2)]


def test_a_clock_that_jumps_back_does_not_shorten_the_window() -> None:
    machine = small_machine(idempotency_window_ms=100)
    apply(machine, at=1_000)
    write = put(b"k", b"v", None, b"once")
    apply(machine, write, at=500)
    assert apply(machine, write, at=1_099) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_100) == [OpResult(APPLIED, 2, 2)]


def test_full_table_refuses_new_keys_and_keeps_old_ones() -> None:
    machine = small_machine(idempotency_keys_max=2, idempotency_window_ms=100)
    first = apply(machine, put(b"k", b"1", None, b"1"), put(b"k", b"2", None, b"2"), at=1_000)
    third = put(b"k", b"3", None, b"3")
    assert apply(machine, third, at=1_099) == [TABLE_FULL]
    assert machine.revision == 2
    assert apply(machine, put(b"k", b"1", None, b"1"), put(b"k", b"2", None, b"2")) == first
    assert apply(machine, put(b"k", b"x")) == [OpResult(APPLIED, 3, 3)]
    assert apply(machine, third, at=1_100) == [OpResult(APPLIED, 4, 4)]
    assert machine.answers_kept == 1


def test_idempotency_keys_and_sessions_have_separate_limits() -> None:
    machine = small_machine(idempotency_keys_max=1, answers_max=1)
    apply(machine, (2,))
    results = apply(machine, put(b"k", b"v", None, b"once"), put(b"k", b"w", None, (1, 1, 1)))
    assert [each.status for each in results] == [APPLIED, APPLIED]
    assert machine.answers_kept == 2


def test_idempotency_key_of_a_hint_is_stored_even_when_the_table_is_full() -> None:
    machine = small_machine(idempotency_keys_max=1)
    apply(machine, put(b"k", b"1", None, b"1"), at=1_000)
    hints = [hint_put(b"k", b"2", 1_001, 0, b"2"), hint_delete(b"k", 1_002, 0, b"3")]
    assert apply_hints(machine, origin(), *hints, at=1_000) == [OpResult(APPLIED, 2, 2), OpResult(APPLIED, 3, 0)]
    assert machine.answers_kept == 3
    assert apply(machine, put(b"k", b"2", None, b"2"), delete(b"k", None, b"3"), put(b"k", b"4", None, b"4")) == [
        OpResult(APPLIED, 2, 2),
        OpResult(APPLIED, 3, 0),
        TABLE_FULL,
    ]


def test_write_held_by_two_nodes_under_one_idempotency_key_is_applied_once() -> None:
    machine = new_machine()
    one = apply_hints(machine, Origin("n2", 7, 0, 1), hint_put(b"k", b"v", 1_000, 0, b"once"), at=1_000)
    other = apply_hints(machine, Origin("n3", 8, 0, 1), hint_put(b"k", b"v", 1_005, 3, b"once"), at=1_010)
    assert one == other == [OpResult(APPLIED, 1, 1)]
    assert machine.hint_progress("n3") == (8, 1)
    assert machine.hint_result("n3", 8, 1) == OpResult(APPLIED, 1, 0)
    different = apply_hints(machine, Origin("n4", 9, 0, 1), hint_put(b"k", b"w", 1_020, 0, b"once"), at=1_020)
    assert different == [CONFLICT]
    assert machine.hint_result("n4", 9, 1) == CONFLICT
    assert machine.revision == 1


def test_hints_and_client_writes_share_idempotency_keys() -> None:
    machine = new_machine()
    apply(machine, delete(b"absent", None, b"gone"), put(b"k", b"v", 0, b"conditional"), at=1_000)
    results = apply_hints(
        machine,
        origin(),
        hint_delete(b"absent", 1_001, 0, b"gone"),
        hint_put(b"k", b"v", 1_001, 0, b"conditional"),
        at=1_000,
    )
    # The first request had a condition, so this one differs.
    assert results == [OpResult(NOT_FOUND, 0, 0), CONFLICT]
    assert machine.tombstone_count == 0
    assert machine.hint_result("n2", 7, 1) == OpResult(NOT_FOUND, 0, 0)


def test_retry_of_a_superseded_hint_is_still_superseded() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"new"), at=1_000)
    assert apply_hints(machine, origin(), hint_put(b"k", b"old", 900, 0, b"once"), at=1_000) == [
        OpResult(SUPERSEDED, 0, 0)
    ]
    assert apply(machine, put(b"k", b"old", None, b"once")) == [OpResult(SUPERSEDED, 0, 0)]
    assert machine.revision == 1


def test_idempotency_keys_of_hints_expire_by_the_time_of_their_log_entry() -> None:
    machine = small_machine(idempotency_window_ms=100, clock_drift_ms_max=1_000)
    apply_hints(machine, origin(), hint_put(b"k", b"v", 400, 0, b"once"), at=1_000)
    apply(machine, at=1_099)
    assert machine.answers_kept == 1
    apply(machine, at=1_100)
    assert machine.answers_kept == 0


@pytest.mark.parametrize("keys", [5_000])
def test_keys_expire_oldest_first(keys: int) -> None:
    machine = small_machine(idempotency_window_ms=1_000)
    for number in range(keys):
        apply(machine, put(b"k", b"v", None, b"%d" % number), at=10_000 + number)
        assert machine.answers_kept == min(number + 1, 1_000)
    remaining = contents_of(machine.snapshot())["idempotency_keys"]
    assert [row[0] for row in remaining] == [b"%d" % number for number in range(keys - 1_000, keys)]


def test_idempotency_keys_are_scoped_per_user() -> None:
    machine = new_machine()
    mine, theirs = (put(b"k", user.encode(), None, user_scoped_key(user, b"once")) for user in ("ann", "ben"))
    first = apply(machine, mine, theirs)
    assert [each.revision for each in first] == [1, 2]
    for again in (machine, load(machine.snapshot())):
        assert apply(again, mine, theirs) == first
        assert apply(again, put(b"k", b"x", None, user_scoped_key("ann", b"once"))) == [CONFLICT]
        assert again.revision == 2


@pytest.mark.parametrize("first_of_user", [True, False])
def test_key_is_recognized_after_auth_is_enabled_or_disabled(first_of_user: bool) -> None:
    keys = [user_scoped_key("ann", b"once"), b"once"]
    before, after = keys if first_of_user else keys[::-1]
    machine = small_machine(idempotency_window_ms=100)
    first_results = apply(machine, put(b"k", b"v", None, before), at=1_000)
    assert machine.has_idempotency_key(after)
    assert apply(machine, put(b"k", b"v", None, after), at=1_050) == first_results
    assert apply(machine, put(b"k", b"other", None, after), at=1_099) == [CONFLICT]
    # The same holds for a write at level ONE, which is handed off later.
    assert apply_hints(machine, origin(), hint_put(b"k", b"v", 1_000, 0, after)) == first_results
    assert apply(machine, put(b"k", b"v", None, after), at=1_100) == [OpResult(APPLIED, 2, 2)]
