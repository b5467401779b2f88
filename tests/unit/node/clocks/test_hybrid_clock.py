"""The hybrid clock is strictly increasing, stays above applied stamps, and bounds the drift from remote stamps."""

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import limits
from kvstore.model.primitives import HybridClock, Stamp
from kvstore.node.clocks.log_clock import SteadyClock
from tests.support.store.hint_logs import ManualClock

DRIFT_MS = 100


def new_clock(wall: int = 1_000) -> tuple[HybridClock, ManualClock]:
    wall_clock = ManualClock(wall)
    return HybridClock(wall_clock, "n1", lambda: DRIFT_MS), wall_clock


def test_clock_follows_wall_time_and_counts_within_a_millisecond() -> None:
    clock, wall = new_clock()
    assert [clock.next(), clock.next(7)] == [Stamp(1_000, 0, "n1", 0), Stamp(1_000, 1, "n1", 7)]

    wall.wall = 1_001
    assert clock.next(8) == Stamp(1_001, 0, "n1", 8)


def test_clock_does_not_follow_wall_time_backwards() -> None:
    clock, wall = new_clock()
    clock.next()
    wall.wall = 1
    assert clock.next() == Stamp(1_000, 1, "n1", 0)
    assert clock.highest() == Stamp(1_000, 1, "n1", 0)


def test_clock_advances_past_applied_stamps_however_far_ahead() -> None:
    clock, _ = new_clock()
    clock.resume(1_000_000, 5)
    assert clock.next() == Stamp(1_000_000, 6, "n1", 0)

    clock.resume(999_999, 900)
    assert clock.next() == Stamp(1_000_000, 7, "n1", 0)


def test_remote_stamps_are_followed_only_up_to_the_drift_limit() -> None:
    clock, _ = new_clock()
    clock.observe(Stamp(1_000 + DRIFT_MS + 1, 0, "n9", 0))
    assert clock.next() == Stamp(1_000, 0, "n1", 0)

    clock.observe(Stamp(1_000 + DRIFT_MS, 3, "n9", 0))
    assert clock.next() == Stamp(1_000 + DRIFT_MS, 4, "n1", 0)


def test_replicated_drift_limit_is_read_on_every_use() -> None:
    drift = [0]
    clock = HybridClock(ManualClock(1_000), "n1", lambda: drift[0])
    clock.observe(Stamp(1_050, 0, "n9", 0))
    assert clock.highest().ms == 0

    drift[0] = 50
    clock.observe(Stamp(1_050, 0, "n9", 0))
    assert clock.highest().ms == 1_050


MILLISECONDS = st.integers(0, 2_000)
STEPS = st.lists(
    st.tuples(st.just("wall"), MILLISECONDS)
    | st.tuples(st.just("next"), st.integers(0, 3))
    | st.tuples(st.just("resume"), MILLISECONDS, st.integers(0, 3))
    | st.tuples(st.just("observed"), MILLISECONDS, st.integers(0, 3)),
    max_size=40,
)


@given(steps=STEPS)
def test_every_stamp_exceeds_all_issued_and_observed_stamps(steps: list[tuple[Any, ...]]) -> None:
    clock, wall = new_clock()
    below = (0, 0)
    issued = []

    for kind, *values in steps:
        before = clock.highest()
        if kind == "wall":
            wall.wall = values[0]
        elif kind == "next":
            stamp = clock.next(values[0])
            assert stamp[:2] > below
            assert stamp.ms >= wall.wall
            assert (stamp.node, stamp.sequence) == ("n1", values[0])
            issued.append(stamp)
            below = stamp[:2]
        elif kind == "resume":
            clock.resume(*values)
            below = max(below, tuple(values))
        else:
            clock.observe(Stamp(*values, "n9", 0))
            if values[0] <= wall.wall + DRIFT_MS:
                below = max(below, tuple(values))
        assert clock.highest() >= before
        assert clock.highest()[:2] == below

    assert issued == sorted(set(issued))


@pytest.mark.parametrize(("further_ms", "is_accepted"), [(1_000, True), (1_001, False)])
def test_steady_clock_accepts_a_jump_that_has_stayed_within_the_drift(further_ms, is_accepted) -> None:
    now_s = 0
    jump_ms = 0
    system = SimpleNamespace(monotonic=lambda: now_s, wall_ms=lambda: now_s * 1000 + jump_ms)
    steady = SteadyClock(system, lambda: 1_000)

    jump_ms = 50_000
    assert steady.wall_ms() == 0

    now_s = limits.CLOCK_JUMP_ACCEPTED_S
    jump_ms = jump_ms + further_ms
    assert (steady.wall_ms() == system.wall_ms()) is is_accepted
