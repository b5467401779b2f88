"""A follower never overestimates its freshness, even if the leader's messages are delayed, reordered or lost."""

from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.raft.staleness import StalenessTracker, TokenClock

NEVER = float("-inf")


# -- clock tokens


def test_token_decodes_to_its_creation_time() -> None:
    clock = TokenClock(start_s=100.0, base=1 << 39)
    token = clock.token(123.456789)
    assert clock.decode(token, now_s=130.0) == pytest.approx(123.456789, abs=1e-6)
    assert clock.decode(clock.token(100.0), now_s=100.0) == 100.0


def test_token_from_future_or_before_start_is_rejected() -> None:
    clock = TokenClock(start_s=100.0, base=1 << 39)
    assert clock.decode(clock.token(131.0), now_s=130.0) is None
    assert clock.decode((1 << 39) - 1, now_s=130.0) is None
    assert clock.decode(0, now_s=130.0) is None


def test_token_of_another_process_is_rejected() -> None:
    former = TokenClock(start_s=100.0, base=700 << 30)
    present = TokenClock(start_s=150.0, base=3 << 30)
    for now_s in (150.0, 160.0, 1_000.0):
        assert present.decode(former.token(140.0), now_s) is None


@given(start_s=st.floats(0, 1e6), after_s=st.floats(0, 1e6), later_s=st.floats(0, 1e3), base=st.integers(0, 1 << 40))
def test_token_never_decodes_to_a_later_time(start_s: float, after_s: float, later_s: float, base: int) -> None:
    clock = TokenClock(start_s, base)
    created_s = start_s + after_s
    decoded_s = clock.decode(clock.token(created_s), created_s + later_s)
    assert decoded_s is not None
    assert created_s - 2e-6 <= decoded_s <= created_s + 1e-6


# -- freshness records


def test_freshness_is_that_of_the_last_applied_commit() -> None:
    freshness = StalenessTracker()
    assert freshness.as_of(1_000) == NEVER

    freshness.record(commit_index=10, as_of_s=5.0)
    freshness.record(commit_index=12, as_of_s=6.0)
    assert freshness.as_of(9) == NEVER
    assert freshness.as_of(10) == 5.0
    assert freshness.as_of(11) == 5.0
    assert freshness.as_of(12) == 6.0
    assert freshness.as_of(12) == 6.0


def test_idle_heartbeats_refresh_without_adding_records() -> None:
    freshness = StalenessTracker()
    for turn in range(10_000):
        freshness.record(commit_index=10, as_of_s=float(turn))
    assert len(freshness._records) == 1
    assert freshness.as_of(10) == 9_999.0


def test_late_message_does_not_reduce_freshness() -> None:
    freshness = StalenessTracker()
    freshness.record(commit_index=10, as_of_s=5.0)
    assert freshness.as_of(10) == 5.0

    freshness.record(commit_index=8, as_of_s=3.0)
    assert freshness.as_of(10) == 5.0


def test_slow_follower_keeps_bounded_records_and_recovers() -> None:
    freshness = StalenessTracker()
    for index in range(1_000):
        freshness.record(index, float(index))
    assert len(freshness._records) <= 64
    as_of = freshness.as_of(999)
    assert 0.0 <= as_of <= 999.0

    freshness.record(commit_index=999, as_of_s=1_000.0)
    assert freshness.as_of(999) == 1_000.0


class LeaderReport(NamedTuple):
    """A leader's report, sent at `sent_s`: as of `confirmed_s`, nothing beyond `commit` was acknowledged."""

    commit: int
    confirmed_s: float
    sent_s: float


@st.composite
def histories(draw: st.DrawFn) -> list[LeaderReport]:
    """Leaders' reports in time order. The commit index and confirmation time never decrease."""
    reports = []
    commit = 1
    now_s = 0.0
    confirmed_s = 0.0
    for _ in range(draw(st.integers(1, 30))):
        commit += draw(st.sampled_from([0, 0, 1, 2, 5]))
        now_s += draw(st.sampled_from([0.0, 1.0, 2.0]))
        confirmed_s = max(confirmed_s, now_s - draw(st.sampled_from([0.0, 0.5, 3.0])))
        reports.append(LeaderReport(commit, confirmed_s, now_s))
    return reports


@given(sent_reports=histories(), data=st.data())
def test_unreliable_delivery_never_overestimates_freshness(
    sent_reports: list[LeaderReport], data: st.DataObject
) -> None:
    """The bound is the latest confirmation time of any received report whose commit index has been applied."""
    arrivals = data.draw(st.lists(st.sampled_from(sent_reports), max_size=40))
    freshness = StalenessTracker()
    arrived = []
    applied = 0
    previous_as_of = NEVER

    for report in arrivals:
        freshness.record(report.commit, report.confirmed_s)
        arrived.append(report)
        applied = max(applied, data.draw(st.integers(0, sent_reports[-1].commit)))

        as_of = freshness.as_of(applied)
        assert as_of <= max((each.confirmed_s for each in arrived if each.commit <= applied), default=NEVER)
        assert as_of >= previous_as_of, "it is never taken back"
        previous_as_of = as_of

        # Also compare with reports that the follower never received.
        for each in sent_reports:
            if each.commit > applied:
                assert as_of <= each.confirmed_s


@given(sent_reports=histories(), data=st.data())
def test_in_order_reports_give_exact_freshness(sent_reports: list[LeaderReport], data: st.DataObject) -> None:
    freshness = StalenessTracker()
    arrived = []
    applied = 0

    for report in sent_reports:
        freshness.record(report.commit, report.confirmed_s)
        arrived.append(report)
        applied = max(applied, data.draw(st.integers(0, report.commit)))

        confirmed_s = max((each.confirmed_s for each in arrived if each.commit <= applied), default=NEVER)
        assert freshness.as_of(applied) == confirmed_s
