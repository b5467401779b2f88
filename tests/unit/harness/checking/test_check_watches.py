"""The watch checker: each watcher's events, compared with the changes and with other watchers' events."""

from typing import Any

import pytest

from kvjepsen.checking import watches
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, Operation
from tests.support.harness.histories import history, op

Events = list[list[Any]]

FIRST_CHANGE = op("change", {"n": 1, "put": ["a"], "delete": []}, (0, 1), revision=5)
SECOND_CHANGE = op("change", {"n": 2, "put": ["a", "b"], "delete": ["c", "d"]}, (2, 3), revision=6)
ALL_EVENTS: Events = [[5, "a", 1], [6, "a", 2], [6, "b", 2], [6, "c", None]]


def watch_op(events: Events, moment: int = 50, client: str = "w", f: str = "watched") -> Operation:
    return op(f, events, (moment, moment + 1), client=client)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in watches.check(history(*operations)).findings}


def test_changes_delivered_once_and_in_order_are_valid() -> None:
    result = watches.check(
        history(
            FIRST_CHANGE,
            SECOND_CHANGE,
            watch_op(ALL_EVENTS[:1]),
            watch_op(ALL_EVENTS[1:], moment=60),
            watch_op(ALL_EVENTS, moment=70, client="v"),
        )
    )
    assert (result.verdict, result.changes, result.watchers, result.events) == (Verdict.VALID, 2, 2, 8)


@pytest.mark.parametrize(
    ("events", "kind"),
    [
        pytest.param(ALL_EVENTS[1:], "not told", id="first change missing"),
        pytest.param(ALL_EVENTS[:1], "not told", id="second change missing"),
        pytest.param([*ALL_EVENTS[1:], ALL_EVENTS[0]], "order", id="changes swapped"),
        pytest.param([*ALL_EVENTS, ALL_EVENTS[-1]], "order", id="event repeated"),
        pytest.param([ALL_EVENTS[0], ALL_EVENTS[2], ALL_EVENTS[1], ALL_EVENTS[3]], "order", id="keys swapped"),
        pytest.param([*ALL_EVENTS, [7, "a", 2]], "twice", id="change at two revisions"),
        pytest.param([*ALL_EVENTS, [7, "a", 9]], "wrong", id="invented change"),
        pytest.param(ALL_EVENTS[:2], "wrong", id="half a change"),
        pytest.param([*ALL_EVENTS, [6, "e", None]], "wrong", id="invented delete"),
        pytest.param([ALL_EVENTS[0], [6, "a", 2], [6, "b", 1]], "mixed", id="two changes at one revision"),
    ],
)
def test_missing_reordered_or_wrong_events_are_found(events: Events, kind: str) -> None:
    assert kind in finding_kinds(FIRST_CHANGE, SECOND_CHANGE, watch_op(events))


def test_event_for_a_refused_change_is_found() -> None:
    refused = op("change", {"n": 3, "put": ["a"], "delete": []}, (4, 5), fail="no_quorum")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, refused, watch_op([*ALL_EVENTS, [7, "a", 3]])) == {"wrong"}


def test_change_of_unknown_outcome_is_delivered_whole_or_never() -> None:
    unknown = op("change", {"n": 3, "put": ["a", "b"], "delete": []}, (4, None))
    changes = (FIRST_CHANGE, SECOND_CHANGE, unknown)

    assert finding_kinds(*changes, watch_op(ALL_EVENTS)) == set()
    assert finding_kinds(*changes, watch_op([*ALL_EVENTS, [7, "a", 3], [7, "b", 3]])) == set()
    assert finding_kinds(*changes, watch_op([*ALL_EVENTS, [7, "a", 3]])) == {"wrong"}


def test_watchers_that_disagree_are_found() -> None:
    saw_fewer = watch_op(ALL_EVENTS[:3], moment=60, client="v")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, watch_op(ALL_EVENTS), saw_fewer) == {"differ"}

    unknown = op("change", {"n": 3, "put": ["a"], "delete": []}, (4, None))
    saw_more = watch_op([*ALL_EVENTS, [7, "a", 3]], moment=60, client="v")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, unknown, watch_op(ALL_EVENTS), saw_more) == {"differ"}


def test_reported_compaction_excuses_only_its_own_gap() -> None:
    covers_gap = watch_op([1, 5], moment=48, f="compacted")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, covers_gap, watch_op(ALL_EVENTS[1:])) == set()

    ends_before_gap = watch_op([1, 4], moment=48, f="compacted")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, ends_before_gap, watch_op(ALL_EVENTS[1:])) == {"not told"}


def test_failed_watcher_is_reported() -> None:
    failed = op("watched", None, (60, 61), client="w", fail="no_leader")
    assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, watch_op(ALL_EVENTS), failed) == {"ended"}


def test_final_read_must_match_last_event() -> None:
    def final(key: str, n: int | None) -> Operation:
        return op("read", n, (90, 91), key=key, client=FINAL, level="quorum")

    for key, n in (("a", 2), ("c", None), ("never", None)):
        assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, watch_op(ALL_EVENTS), final(key, n)) == set()
    for key, n in (("a", 1), ("a", None), ("c", 4), ("never", 3)):
        assert finding_kinds(FIRST_CHANGE, SECOND_CHANGE, watch_op(ALL_EVENTS), final(key, n)) == {"end"}


def test_history_without_watchers_is_unknown() -> None:
    assert watches.check(history(FIRST_CHANGE, SECOND_CHANGE)).verdict is Verdict.UNKNOWN
