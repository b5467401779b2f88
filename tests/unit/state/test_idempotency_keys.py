"""Idempotency keys, tested through the state machine (rules I1 to I4 of kvstore/state/retries/idempotency_keys.py)."""

import pytest

from kvstore.model.commands import MUST_BE_ABSENT, MUST_EXIST, OP_OPEN_SESSION, Origin, delete, put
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
    return Origin("n2", epoch=7, previous_epoch=0, first_sequence=first_sequence)


def test_repeated_request_executes_once_with_the_same_result() -> None:
    machine = new_machine()
    writes = [
        put(b"k", b"a", condition=MUST_BE_ABSENT, idempotency_token=b"one"),
        put(b"k", b"b", condition=MUST_BE_ABSENT, idempotency_token=b"two"),
        delete(b"k", idempotency_token=b"three"),
        delete(b"k", idempotency_token=b"four"),
    ]
    first = apply(machine, *writes)
    assert [each.status for each in first] == [APPLIED, PRECONDITION_FAILED, APPLIED, NOT_FOUND]

    apply(machine, put(b"k", b"y"))
    before = (machine.revision, machine.digest)
    assert apply(machine, *reversed(writes), *writes) == [*first[::-1], *first]
    assert (machine.revision, machine.digest) == before


def test_reusing_an_idempotency_key_for_another_request_is_a_conflict() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"v", idempotency_token=b"once"))

    others = [
        put(b"k", b"w", idempotency_token=b"once"),
        put(b"kv", b"", idempotency_token=b"once"),
        put(b"k", b"v", condition=MUST_BE_ABSENT, idempotency_token=b"once"),
        put(b"k", b"v", condition=MUST_EXIST, idempotency_token=b"once"),
        delete(b"k", idempotency_token=b"once"),
    ]
    assert apply(machine, *others) == [CONFLICT] * len(others)
    assert machine.revision == 1


def test_key_expires_one_window_after_first_use() -> None:
    machine = small_machine(idempotency_window_ms=100)
    write = put(b"k", b"v", idempotency_token=b"once")
    assert apply(machine, write, at=1_000) == [OpResult(APPLIED, 1, 1)]

    # A retry does not renew the key.
    assert apply(machine, write, at=1_050) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_099) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_100) == [OpResult(APPLIED, 2, 2)]
    assert apply(machine, write, at=1_199) == [OpResult(APPLIED, 2, 2)]


def test_a_clock_that_jumps_back_does_not_shorten_the_window() -> None:
    machine = small_machine(idempotency_window_ms=100)
    apply(machine, at=1_000)
    write = put(b"k", b"v", idempotency_token=b"once")
    apply(machine, write, at=500)

    assert apply(machine, write, at=1_099) == [OpResult(APPLIED, 1, 1)]
    assert apply(machine, write, at=1_100) == [OpResult(APPLIED, 2, 2)]


def test_full_table_refuses_new_keys_and_keeps_old_ones() -> None:
    machine = small_machine(idempotency_keys_max=2, idempotency_window_ms=100)
    first = apply(machine, put(b"k", b"1", idempotency_token=b"1"), put(b"k", b"2", idempotency_token=b"2"), at=1_000)

    third = put(b"k", b"3", idempotency_token=b"3")
    assert apply(machine, third, at=1_099) == [TABLE_FULL]
    assert machine.revision == 2
    assert apply(machine, put(b"k", b"1", idempotency_token=b"1"), put(b"k", b"2", idempotency_token=b"2")) == first
    assert apply(machine, put(b"k", b"x")) == [OpResult(APPLIED, 3, 3)]

    assert apply(machine, third, at=1_100) == [OpResult(APPLIED, 4, 4)]
    assert machine.contents.count_kept_results() == 1


def test_idempotency_keys_and_sessions_have_separate_limits() -> None:
    machine = small_machine(idempotency_keys_max=1, answers_max=1)
    apply(machine, (OP_OPEN_SESSION,))
    results = apply(machine, put(b"k", b"v", idempotency_token=b"once"), put(b"k", b"w", idempotency_token=(1, 1, 1)))
    assert [each.status for each in results] == [APPLIED, APPLIED]
    assert machine.contents.count_kept_results() == 2


def test_idempotency_key_of_a_hint_is_stored_even_when_the_table_is_full() -> None:
    machine = small_machine(idempotency_keys_max=1)
    apply(machine, put(b"k", b"1", idempotency_token=b"1"), at=1_000)

    hints = [hint_put(b"k", b"2", ms=1_001, idempotency_key=b"2"), hint_delete(b"k", ms=1_002, idempotency_key=b"3")]
    assert apply_hints(machine, origin(), *hints, at=1_000) == [OpResult(APPLIED, 2, 2), OpResult(APPLIED, 3, 0)]
    assert machine.contents.count_kept_results() == 3

    retries = [put(b"k", b"2", idempotency_token=b"2"), delete(b"k", idempotency_token=b"3")]
    new = put(b"k", b"4", idempotency_token=b"4")
    assert apply(machine, *retries, new) == [OpResult(APPLIED, 2, 2), OpResult(APPLIED, 3, 0), TABLE_FULL]


def test_write_held_by_two_nodes_under_one_idempotency_key_is_applied_once() -> None:
    machine = new_machine()
    hint = hint_put(b"k", b"v", ms=1_000, idempotency_key=b"once")
    copy = hint_put(b"k", b"v", ms=1_005, counter=3, idempotency_key=b"once")

    one = apply_hints(machine, Origin("n2", epoch=7, previous_epoch=0, first_sequence=1), hint, at=1_000)
    other = apply_hints(machine, Origin("n3", epoch=8, previous_epoch=0, first_sequence=1), copy, at=1_010)
    assert one == other == [OpResult(APPLIED, 1, 1)]
    assert machine.origins.hint_progress("n3") == (8, 1)
    assert machine.origins.result("n3", epoch=8, sequence=1) == OpResult(APPLIED, 1, 0)

    conflicting = hint_put(b"k", b"w", ms=1_020, idempotency_key=b"once")
    different = apply_hints(machine, Origin("n4", epoch=9, previous_epoch=0, first_sequence=1), conflicting, at=1_020)
    assert different == [CONFLICT]
    assert machine.origins.result("n4", epoch=9, sequence=1) == CONFLICT
    assert machine.revision == 1


def test_hints_and_client_writes_share_idempotency_keys() -> None:
    machine = new_machine()
    apply(
        machine,
        delete(b"absent", idempotency_token=b"gone"),
        put(b"k", b"v", condition=MUST_BE_ABSENT, idempotency_token=b"conditional"),
        at=1_000,
    )

    results = apply_hints(
        machine,
        origin(),
        hint_delete(b"absent", ms=1_001, idempotency_key=b"gone"),
        hint_put(b"k", b"v", ms=1_001, idempotency_key=b"conditional"),
        at=1_000,
    )

    # The first request had a condition, so this one differs.
    assert results == [OpResult(NOT_FOUND, 0, 0), CONFLICT]
    assert len(machine.contents.tombstones) == 0
    assert machine.origins.result("n2", epoch=7, sequence=1) == OpResult(NOT_FOUND, 0, 0)


def test_retry_of_a_superseded_hint_is_still_superseded() -> None:
    machine = new_machine()
    apply(machine, put(b"k", b"new"), at=1_000)

    hint = hint_put(b"k", b"old", ms=900, idempotency_key=b"once")
    assert apply_hints(machine, origin(), hint, at=1_000) == [OpResult(SUPERSEDED, 0, 0)]
    assert apply(machine, put(b"k", b"old", idempotency_token=b"once")) == [OpResult(SUPERSEDED, 0, 0)]
    assert machine.revision == 1


def test_idempotency_keys_of_hints_expire_by_the_time_of_their_log_entry() -> None:
    machine = small_machine(idempotency_window_ms=100, clock_drift_ms_max=1_000)
    apply_hints(machine, origin(), hint_put(b"k", b"v", ms=400, idempotency_key=b"once"), at=1_000)
    apply(machine, at=1_099)
    assert machine.contents.count_kept_results() == 1
    apply(machine, at=1_100)
    assert machine.contents.count_kept_results() == 0


@pytest.mark.parametrize("keys", [5_000])
def test_keys_expire_oldest_first(keys: int) -> None:
    machine = small_machine(idempotency_window_ms=1_000)
    for number in range(keys):
        apply(machine, put(b"k", b"v", idempotency_token=b"%d" % number), at=10_000 + number)
        assert machine.contents.count_kept_results() == min(number + 1, 1_000)

    remaining = contents_of(machine.snapshot())["idempotency_keys"]
    assert [row[0] for row in remaining] == [b"%d" % number for number in range(keys - 1_000, keys)]


def test_idempotency_keys_are_scoped_per_user() -> None:
    machine = new_machine()
    mine, theirs = (
        put(b"k", user.encode(), idempotency_token=user_scoped_key(user, b"once")) for user in ("ann", "ben")
    )
    first = apply(machine, mine, theirs)
    assert [each.revision for each in first] == [1, 2]

    for again in (machine, load(machine.snapshot())):
        assert apply(again, mine, theirs) == first
        assert apply(again, put(b"k", b"x", idempotency_token=user_scoped_key("ann", b"once"))) == [CONFLICT]
        assert again.revision == 2


@pytest.mark.parametrize("first_of_user", [True, False])
def test_key_is_recognized_after_auth_is_enabled_or_disabled(first_of_user: bool) -> None:
    keys = [user_scoped_key("ann", b"once"), b"once"]
    before, after = keys if first_of_user else keys[::-1]
    machine = small_machine(idempotency_window_ms=100)
    first_results = apply(machine, put(b"k", b"v", idempotency_token=before), at=1_000)

    assert after in machine.idempotency_keys
    assert apply(machine, put(b"k", b"v", idempotency_token=after), at=1_050) == first_results
    assert apply(machine, put(b"k", b"other", idempotency_token=after), at=1_099) == [CONFLICT]

    # The same holds for a write at level ONE, which is handed off later.
    assert apply_hints(machine, origin(), hint_put(b"k", b"v", ms=1_000, idempotency_key=after)) == first_results
    assert apply(machine, put(b"k", b"v", idempotency_token=after), at=1_100) == [OpResult(APPLIED, 2, 2)]
