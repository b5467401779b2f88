"""Client sessions, tested through the state machine (rules S1 to S7 of kvstore/state/retries/sessions.py).

The token of a write in a session is (session, sequence, floor). The floor is the lowest sequence that the client still
waits for.
"""

import random

import pytest

from kvstore.model.commands import MUST_BE_ABSENT, MUST_EXIST, Op, close_session, delete, open_session, put, set_setting
from kvstore.model.features import SESSION_EVICTION
from kvstore.model.results import (
    APPLIED,
    EXPIRED,
    FULL,
    IDEMPOTENCY_CONFLICT,
    NOT_FOUND,
    PRECONDITION_FAILED,
    OpResult,
    bound_reached,
)
from kvstore.state.machine import Machine
from kvstore.state.retries.sessions import NODE_USER
from tests.support.store.machines import apply, load, new_machine, small_machine

EXPIRED_RESULTS = [OpResult(EXPIRED, 0, 0)]


def new_session(machine: Machine, at: int = 0) -> int:
    (result,) = apply(machine, open_session(), at=at)
    assert result.status == APPLIED
    return result.revision


def test_session_numbers_rise_and_are_never_reused() -> None:
    machine = new_machine()
    assert [new_session(machine), new_session(machine)] == [1, 2]
    assert apply(machine, close_session(2), close_session(2)) == [OpResult(APPLIED, 0, 0), OpResult(NOT_FOUND, 0, 0)]
    assert new_session(machine) == 3
    assert (len(machine.sessions), machine.revision, machine.digest) == (2, 0, 0)


@pytest.mark.parametrize("number", [0, 1, 2, 2**64 - 1])
def test_a_session_that_was_closed_or_never_opened_executes_nothing(number: int) -> None:
    machine = new_machine()
    apply(machine, close_session(new_session(machine)))
    assert apply(machine, put(b"k", b"v", idempotency_token=(number, 1, 1))) == EXPIRED_RESULTS
    assert (len(machine), machine.revision) == (0, 0)


def test_session_expires_exactly_at_the_end_of_its_window() -> None:
    for late, expected in ((99, OpResult(APPLIED, 1, 1)), (100, EXPIRED_RESULTS[0])):
        machine = small_machine(session_window_ms=100)
        session = new_session(machine, at=1_000)
        assert apply(machine, put(b"k", b"v", idempotency_token=(session, 1, 1)), at=1_000 + late) == [expected]
        assert len(machine.sessions) == (expected.status == APPLIED)


def test_every_use_renews_a_session_even_one_that_executes_nothing() -> None:
    machine = small_machine(session_window_ms=100)
    session = new_session(machine, at=1_000)

    apply(machine, put(b"k", b"v", idempotency_token=(session, 2, 2)), at=1_090)
    apply(machine, put(b"k", b"v", idempotency_token=(session, 2, 2)), at=1_180)
    apply(machine, put(b"k", b"v", idempotency_token=(session, 1, 2)), at=1_270)
    results = apply(machine, put(b"k", b"w", idempotency_token=(session, 2, 2)), at=1_360)

    assert results == [OpResult(IDEMPOTENCY_CONFLICT, 0, 0)]
    assert len(machine.sessions) == 1


def test_sessions_expire_in_order_of_last_use() -> None:
    machine = small_machine(session_window_ms=100)
    first = new_session(machine, at=1_000)
    second = new_session(machine, at=1_010)
    apply(machine, put(b"k", b"v", idempotency_token=(first, 1, 1)), at=1_050)

    apply(machine, at=1_110)

    assert len(machine.sessions) == 1
    assert apply(machine, put(b"k", b"v", idempotency_token=(second, 1, 1))) == EXPIRED_RESULTS
    assert apply(machine, put(b"k", b"v", idempotency_token=(first, 1, 1))) == [OpResult(APPLIED, 1, 1)]


def test_shortened_window_applies_from_the_next_entry() -> None:
    machine = small_machine(session_window_ms=100_000)
    new_session(machine, at=1_000)
    apply(machine, set_setting("session_window_ms", 60_000), at=61_000)
    assert len(machine.sessions) == 1

    apply(machine, at=61_001)
    assert len(machine.sessions) == 0


def test_backward_clock_jump_neither_expires_nor_renews_sessions() -> None:
    machine = small_machine(session_window_ms=100)
    session = new_session(machine, at=1_000)
    apply(machine, put(b"k", b"v", idempotency_token=(session, 1, 1)), at=10)
    assert machine.last_stamp.ms == 1_000

    apply(machine, at=1_099)
    assert len(machine.sessions) == 1
    apply(machine, at=1_100)
    assert len(machine.sessions) == 0


def test_retry_gets_the_first_result_despite_later_changes() -> None:
    machine = new_machine()
    session = new_session(machine)
    writes = [
        put(b"k", b"a", condition=MUST_BE_ABSENT, idempotency_token=(session, 1, 1)),
        put(b"k", b"b", condition=MUST_BE_ABSENT, idempotency_token=(session, 2, 1)),
        delete(b"k", condition=1, idempotency_token=(session, 3, 1)),
        delete(b"k", idempotency_token=(session, 4, 1)),
    ]
    first = apply(machine, *writes)
    assert [each.status for each in first] == [APPLIED, PRECONDITION_FAILED, APPLIED, NOT_FOUND]

    apply(machine, put(b"other", b"x"), put(b"k", b"y"))
    before = (machine.revision, machine.digest)
    assert apply(machine, *reversed(writes)) == first[::-1]
    assert apply(machine, *writes) == first
    assert (machine.revision, machine.digest) == before


def test_retry_within_one_entry_is_deduplicated() -> None:
    machine = new_machine()
    write = put(b"k", b"v", idempotency_token=(new_session(machine), 1, 1))
    assert apply(machine, write, write, write) == [OpResult(APPLIED, 1, 1)] * 3
    assert machine.revision == 1


def test_reusing_a_sequence_number_for_another_request_is_a_conflict() -> None:
    machine = new_machine()
    session = new_session(machine)
    name = (session, 1, 1)
    apply(machine, put(b"k", b"v", idempotency_token=name))

    others = [
        put(b"k", b"w", idempotency_token=name),
        put(b"kv", b"", idempotency_token=name),
        put(b"k", b"v", condition=MUST_EXIST, idempotency_token=name),
        put(b"k", b"v", condition=1, idempotency_token=name),
        delete(b"k", idempotency_token=name),
    ]
    assert apply(machine, *others) == [OpResult(IDEMPOTENCY_CONFLICT, 0, 0)] * len(others)
    assert machine.revision == 1
    assert apply(machine, put(b"k", b"v", idempotency_token=name)) == [OpResult(APPLIED, 1, 1)]


def test_sessions_do_not_share_sequences() -> None:
    machine = new_machine()
    one = new_session(machine)
    other = new_session(machine)

    writes = [put(b"k", b"1", idempotency_token=(one, 1, 1)), put(b"k", b"2", idempotency_token=(other, 1, 1))]
    assert apply(machine, *writes) == [OpResult(APPLIED, 1, 1), OpResult(APPLIED, 2, 2)]


def test_sequence_numbers_above_the_session_floor_may_arrive_in_any_order() -> None:
    machine = new_machine()
    session = new_session(machine)
    results = [
        apply(machine, put(b"k", b"%d" % each, idempotency_token=(session, each, 1)))[0] for each in (5, 2, 9, 1)
    ]
    assert [each.revision for each in results] == [1, 2, 3, 4]


@pytest.mark.parametrize("result_count", [3, 40])
def test_sequence_number_below_the_session_floor_is_never_executed(result_count: int) -> None:
    machine = new_machine()
    session = new_session(machine)
    for sequence in range(1, result_count + 1):
        apply(machine, put(b"k", b"v", idempotency_token=(session, sequence, 1)))
    assert machine.contents.count_kept_results() == result_count

    floor = result_count - 1
    retry = put(b"k", b"v", idempotency_token=(session, result_count, floor))
    assert apply(machine, retry) == [OpResult(APPLIED, result_count, result_count)]
    assert machine.contents.count_kept_results() == 2

    # The floor never decreases, and every sequence below it counts as answered.
    for sequence in (1, floor - 1):
        assert apply(machine, put(b"k", b"v", idempotency_token=(session, sequence, 1))) == EXPIRED_RESULTS
    assert apply(machine, put(b"k", b"v", idempotency_token=(session, 0, 0))) == EXPIRED_RESULTS
    assert machine.revision == result_count


def test_write_below_the_session_floor_that_it_declares_is_not_executed() -> None:
    machine = new_machine()
    session = new_session(machine)
    assert apply(machine, put(b"k", b"v", idempotency_token=(session, 4, 5))) == EXPIRED_RESULTS
    assert apply(machine, put(b"k", b"v", idempotency_token=(session, 4, 1))) == EXPIRED_RESULTS
    assert apply(machine, put(b"k", b"v", idempotency_token=(session, 5, 1))) == [OpResult(APPLIED, 1, 1)]


def test_full_session_refuses_writes_without_evicting_results() -> None:
    machine = small_machine(session_answers_max=3)
    one = new_session(machine)
    other = new_session(machine)

    writes = [put(b"k", b"v", idempotency_token=(one, sequence, 1)) for sequence in (1, 2, 3, 4)]
    first = apply(machine, *writes)
    assert [each.status for each in first] == [APPLIED, APPLIED, APPLIED, FULL]
    assert apply(machine, *writes) == first
    assert apply(machine, put(b"k", b"v", idempotency_token=(other, 1, 1)))[0].status == APPLIED

    # The refused write was not executed, so it succeeds once there is room.
    assert apply(machine, put(b"k", b"v", idempotency_token=(one, 4, 2))) == [OpResult(APPLIED, 5, 5)]


def test_total_stored_results_are_bounded() -> None:
    machine = small_machine(answers_max=3)
    one = new_session(machine)
    other = new_session(machine)
    apply(machine, *(put(b"k", b"v", idempotency_token=(one, sequence, 1)) for sequence in (1, 2, 3)))

    assert apply(machine, put(b"k", b"w", idempotency_token=(other, 1, 1))) == [bound_reached("answers_max")]
    assert apply(machine, put(b"k", b"v", idempotency_token=(one, 1, 1))) == [OpResult(APPLIED, 1, 1)]

    apply(machine, close_session(one))
    assert machine.contents.count_kept_results() == 0
    assert apply(machine, put(b"k", b"w", idempotency_token=(other, 1, 1))) == [OpResult(APPLIED, 4, 4)]


def test_results_of_expired_sessions_are_freed() -> None:
    machine = small_machine(answers_max=2, session_window_ms=100)
    old = new_session(machine, at=1_000)
    apply(
        machine,
        put(b"k", b"v", idempotency_token=(old, 1, 1)),
        put(b"k", b"v", idempotency_token=(old, 2, 1)),
        at=1_000,
    )
    young = new_session(machine, at=1_050)

    assert apply(machine, put(b"k", b"v", idempotency_token=(young, 1, 1)), at=1_099) == [bound_reached("answers_max")]
    assert apply(machine, put(b"k", b"v", idempotency_token=(young, 1, 1)), at=1_100)[0].status == APPLIED
    assert machine.contents.count_kept_results() == 1


def test_unused_session_is_evicted_for_a_new_one() -> None:
    machine = small_machine(sessions_max=2)
    used = new_session(machine)
    unused = new_session(machine)
    apply(machine, put(b"k", b"v", idempotency_token=(used, 1, 1)))

    assert new_session(machine) == 3
    assert apply(machine, put(b"k", b"v", idempotency_token=(unused, 1, 1)))[0].status == EXPIRED
    assert apply(machine, put(b"k", b"v", idempotency_token=(used, 2, 2)))[0].status == APPLIED


def test_greedy_sessions_cannot_use_up_the_shared_result_limit() -> None:
    machine = small_machine(answers_max=64, session_answers_max=32)

    def count_applied(session: int, writes: int) -> int:
        puts = [put(b"k", b"v", idempotency_token=(session, sequence, 1)) for sequence in range(1, writes + 1)]
        return [apply(machine, op)[0].status for op in puts].count(APPLIED)

    greedy = new_session(machine)
    assert count_applied(greedy, writes=40) == 32

    others = [new_session(machine) for _ in range(3)]
    assert [count_applied(other, writes=32) for other in others] == [16, 16, 0]


def test_the_number_of_sessions_is_bounded() -> None:
    machine = small_machine(sessions_max=2, session_window_ms=100)
    first = new_session(machine, at=1_000)
    second = new_session(machine, at=1_050)
    assert apply(
        machine,
        put(b"k", b"v", idempotency_token=(first, 1, 1)),
        put(b"k", b"v", idempotency_token=(second, 1, 1)),
        at=1_055,
    )

    assert apply(machine, open_session(), at=1_060) == [bound_reached("sessions_max")]
    assert apply(machine, put(b"k", b"v", idempotency_token=(first, 2, 2)))[0].status == APPLIED
    assert apply(machine, close_session(second), open_session()) == [OpResult(APPLIED, 3, 0), OpResult(APPLIED, 3, 0)]

    # The first session's window restarted with its use at 1,060.
    assert new_session(machine, at=1_160) == 4


@pytest.mark.long
def test_high_write_rate_stays_exactly_once_with_few_results_kept() -> None:
    """Five seconds of log time with the default settings, in entries of 100 writes.

    One write in 50 is sent again, one or two entries later.
    """
    machine = new_machine()
    rng = random.Random(5)
    sessions = [new_session(machine) for _ in range(4)]
    retries_by_entry: dict[int, list[tuple[Op, OpResult]]] = {}
    kept_max = 0
    repeated = 0

    for entry in range(1_000):
        turn, index = divmod(entry, len(sessions))
        session = sessions[index]
        floor = 100 * turn + 1
        writes = [put(b"count/%d" % session, b"", idempotency_token=(session, floor + k, floor)) for k in range(100)]
        results = apply(machine, *writes, at=5 * entry)
        assert {result.status for result in results} == {APPLIED}
        kept_max = max(kept_max, machine.contents.count_kept_results())

        for op, result in retries_by_entry.pop(entry, ()):
            repeated += 1
            assert apply(machine, op, at=5 * entry) == [result]
        for k in rng.sample(range(100), 2):
            retries_by_entry.setdefault(entry + rng.choice((1, 2)), []).append((writes[k], results[k]))

    assert repeated > 1_900
    assert [machine.get(b"count/%d" % session).version for session in sessions] == [25_000] * len(sessions)
    assert kept_max <= 100 * len(sessions)


def test_idempotency_keys_are_refused_once_their_table_is_full() -> None:
    machine = small_machine(idempotency_keys_max=950)

    taken = 0
    for entry in range(11):
        writes = [put(b"k", b"", idempotency_token=b"%d/%d" % (entry, number)) for number in range(100)]
        taken += sum(result.status == APPLIED for result in apply(machine, *writes, at=5_000))

    assert taken == machine.settings["idempotency_keys_max"]


def test_session_keeps_its_owner_across_snapshots() -> None:
    machine = new_machine()
    (mine,) = apply(machine, open_session("ann"))
    (shared,) = apply(machine, open_session())
    written = put(b"k", b"v", idempotency_token=(mine.revision, 1, 1))
    results = apply(machine, written)
    assert machine.sessions.user(3) is None

    for each in (machine, load(machine.snapshot())):
        assert (each.sessions.user(mine.revision), each.sessions.user(shared.revision)) == ("ann", "")
        assert each.contents.count_kept_results() == 1
        assert apply(each, written) == results

    apply(machine, put(b"k", b"v", idempotency_token=(mine.revision, 9, 9)), close_session(shared.revision))
    assert load(machine.snapshot()).sessions.user(mine.revision) == "ann"

    apply(machine, close_session(mine.revision))
    assert machine.sessions.user(mine.revision) == ""


def test_longest_idle_session_makes_room_and_its_retry_is_not_applied() -> None:
    machine = small_machine(sessions_max=3)
    (of_node,) = (result.revision for result in apply(machine, open_session(NODE_USER), at=1_000))
    sessions = [of_node, new_session(machine), new_session(machine)]
    apply(machine, *(put(b"k", b"v", idempotency_token=(each, 1, 1)) for each in sessions), at=1_000)

    assert apply(machine, open_session(), at=5_999) == [bound_reached("sessions_max")]  # it may still be retrying
    assert new_session(machine, at=6_000) == 4

    retries = apply(machine, *(put(b"k", b"v", idempotency_token=(each, 1, 1)) for each in sessions))
    assert [result.status for result in retries] == [APPLIED, EXPIRED, APPLIED]
    assert machine.get(b"k").version == 3


def test_results_of_idle_sessions_do_not_restrict_an_active_one() -> None:
    machine = small_machine(answers_max=64, session_answers_max=31)
    for session in [new_session(machine, at=1_000) for _ in range(4)]:
        apply(machine, *(put(b"k", b"v", idempotency_token=(session, number, 1)) for number in range(1, 17)))

    active = new_session(machine, at=6_000)
    results = apply(machine, *(put(b"k", b"v", idempotency_token=(active, number, 1)) for number in range(1, 32)))
    assert {result.status for result in results} == {APPLIED}


def test_no_session_is_evicted_before_the_feature_level_allows_it() -> None:
    machine = small_machine(SESSION_EVICTION - 1, sessions_max=1)
    apply(machine, put(b"k", b"v", idempotency_token=(new_session(machine, at=1_000), 1, 1)))
    assert apply(machine, open_session(), at=60_000) == [bound_reached("sessions_max")]
