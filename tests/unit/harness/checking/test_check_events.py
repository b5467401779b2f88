"""The events checker: no event is lost, reordered, or redelivered after its acknowledgement."""

from dataclasses import replace

import pytest

from kvjepsen.checking import events
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, Operation
from tests.support.harness.histories import history, op

FIRST_PUBLISH = op("publish", 1, (0, 1), shown="5-0")
SECOND_PUBLISH = op("publish", 2, (2, 3), shown="5-1")
UNANSWERED_PUBLISH = op("publish", 2, (2, None))
PUBLISH_BELOW_ITS_LEVEL = replace(FIRST_PUBLISH, shown=1, error="level_not_met")
REFUSED_ACKNOWLEDGEMENT = op("acknowledge", ["5-0"], (12, 13), fail="overloaded")


def take_op(began: int, *shown: tuple[str, int, int], client: str = "a") -> Operation:
    """A take by the group. Each of `shown` is an event's id, its value, and how often it was delivered."""
    return op("take", None, (began, began + 1), shown=[list(each) for each in shown], client=client)


def read(*shown: tuple[str, int]) -> Operation:
    return op("read", None, (90, 91), shown=[list(each) for each in shown], client=FINAL, level="quorum")


def early_read(began: int, *shown: tuple[str, int]) -> Operation:
    return op("read", None, (began, began + 1), shown=[list(each) for each in shown], level="quorum")


def republish(number: int, event_id: str) -> Operation:
    return op("republish", number, (6, 7), shown=event_id)


def acknowledge(began: int, *ids: str) -> Operation:
    return op("acknowledge", list(ids), (began, began + 1), shown=list(ids))


def receive_op(*shown: tuple[str, int]) -> Operation:
    return op("receive", None, (85, 86), shown=[list(each) for each in shown], client=FINAL)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in events.check(history(*operations)).findings}


READ_OF_BOTH_EVENTS = read(("5-0", 1), ("5-1", 2))


def test_redelivery_before_acknowledgement_is_valid() -> None:
    operations = (
        FIRST_PUBLISH,
        SECOND_PUBLISH,
        take_op(10, ("5-0", 1, 1)),
        take_op(12, ("5-0", 1, 2), ("5-1", 2, 1)),
        acknowledge(14, "5-0", "5-1"),
        take_op(80, client=FINAL),
        READ_OF_BOTH_EVENTS,
    )

    found = events.check(history(*operations))

    assert (found.verdict, found.published, found.given, found.again, found.acknowledged) == (Verdict.VALID, 2, 2, 1, 2)


@pytest.mark.parametrize(
    ("kind", "operations"),
    [
        pytest.param("lost", (FIRST_PUBLISH, SECOND_PUBLISH, read(("5-0", 1))), id="missing from the read"),
        pytest.param("lost", (FIRST_PUBLISH, early_read(2)), id="stale read"),
        pytest.param("lost", (UNANSWERED_PUBLISH, early_read(4, ("5-1", 2)), early_read(6)), id="read goes back"),
        pytest.param(
            "lost",
            (op("publish", 1, (0, 9), shown="5-0"), UNANSWERED_PUBLISH, early_read(4, ("5-1", 2))),
            id="read has a gap",
        ),
        pytest.param("lost", (UNANSWERED_PUBLISH, republish(2, "5-1"), read()), id="confirmed by its repetition"),
        pytest.param("lost", (PUBLISH_BELOW_ITS_LEVEL, read()), id="committed without an id"),
        pytest.param(
            "another id",
            (PUBLISH_BELOW_ITS_LEVEL, take_op(10, ("5-0", 1, 1)), read(("5-1", 1))),
            id="committed without an id, and then shown with two",
        ),
        pytest.param("another id", (FIRST_PUBLISH, republish(1, "5-1")), id="repetition gets a new id"),
        pytest.param(
            "given twice",
            (FIRST_PUBLISH, op("take", None, (9, 12), shown=[["5-0", 1, 1]]), take_op(10, ("5-0", 1, 1))),
            id="new to concurrent polls",
        ),
        pytest.param(
            "never given",
            (
                op("publish", 1, (0, None)),
                SECOND_PUBLISH,
                take_op(10, ("5-1", 2, 1)),
                acknowledge(12, "5-1"),
                take_op(80, client=FINAL),
                READ_OF_BOTH_EVENTS,
            ),
            id="unanswered publish is stored and never taken",
        ),
        pytest.param("unexpected", (FIRST_PUBLISH, READ_OF_BOTH_EVENTS), id="never published"),
        pytest.param(
            "unexpected",
            (FIRST_PUBLISH, op("publish", 2, (2, 3), fail="overloaded"), READ_OF_BOTH_EVENTS),
            id="refused publish is read",
        ),
        pytest.param("order", (FIRST_PUBLISH, op("publish", 2, (2, 3), shown="4-9")), id="ids go back"),
        pytest.param(
            "order",
            (FIRST_PUBLISH, SECOND_PUBLISH, take_op(10, ("5-1", 2, 1)), take_op(12, ("5-0", 1, 1))),
            id="taken out of order",
        ),
        pytest.param(
            "never given",
            (
                FIRST_PUBLISH,
                SECOND_PUBLISH,
                take_op(10, ("5-0", 1, 1)),
                acknowledge(12, "5-0"),
                take_op(80, client=FINAL),
            ),
            id="never taken",
        ),
        pytest.param(
            "forgotten", (FIRST_PUBLISH, take_op(10, ("5-0", 1, 1)), take_op(80, client=FINAL)), id="never acknowledged"
        ),
        pytest.param(
            "forgotten",
            (FIRST_PUBLISH, take_op(10, ("5-0", 1, 1)), REFUSED_ACKNOWLEDGEMENT, take_op(80, client=FINAL)),
            id="acknowledgement refused",
        ),
        pytest.param(
            "given again",
            (FIRST_PUBLISH, take_op(10, ("5-0", 1, 1)), acknowledge(12, "5-0"), take_op(14, ("5-0", 1, 2))),
            id="taken after its acknowledgement",
        ),
        pytest.param("disorder", (FIRST_PUBLISH, SECOND_PUBLISH, read(("5-1", 2), ("5-0", 1))), id="read out of order"),
        pytest.param(
            "disorder",
            (op("publish", 1, (0, None)), UNANSWERED_PUBLISH, read(("5-0", 1), ("5-0", 2))),
            id="one id for two events",
        ),
        pytest.param(
            "order",
            (FIRST_PUBLISH, UNANSWERED_PUBLISH, read(("4-0", 2), ("5-0", 1))),
            id="unanswered publish has an earlier id",
        ),
        pytest.param("another id", (FIRST_PUBLISH, SECOND_PUBLISH, read(("5-0", 2), ("5-1", 1))), id="ids swapped"),
        pytest.param(
            "another id",
            (UNANSWERED_PUBLISH, take_op(10, ("5-0", 2, 1)), read(("5-1", 2))),
            id="taken and read ids differ",
        ),
        pytest.param(
            "another id",
            (UNANSWERED_PUBLISH, receive_op(("5-0", 2)), read(("5-1", 2))),
            id="received and read ids differ",
        ),
        pytest.param("another id", (FIRST_PUBLISH, take_op(10, ("5-7", 1, 1))), id="published and taken ids differ"),
        pytest.param("unexpected", (take_op(10, ("5-0", 1, 1)),), id="taken but never published"),
        pytest.param("never sent", (FIRST_PUBLISH, SECOND_PUBLISH, receive_op(("5-1", 2))), id="never received"),
        pytest.param(
            "disorder", (FIRST_PUBLISH, SECOND_PUBLISH, receive_op(("5-1", 2), ("5-0", 1))), id="received out of order"
        ),
        pytest.param("another id", (FIRST_PUBLISH, receive_op(("5-0", 1), ("5-7", 1))), id="received under two ids"),
        pytest.param(
            "another id",
            (op("publish", 1, (0, None)), receive_op(("5-0", 1), ("5-7", 1))),
            id="unanswered publish received under two ids",
        ),
        pytest.param(
            "unexpected", (FIRST_PUBLISH, receive_op(("5-0", 1), ("5-1", 2))), id="received but never published"
        ),
    ],
)
def test_each_violation_is_reported(kind: str, operations: tuple[Operation, ...]) -> None:
    assert finding_kinds(*operations) == {kind}


def test_event_that_is_stored_twice_is_reported() -> None:
    assert finding_kinds(FIRST_PUBLISH, read(("5-0", 1), ("5-1", 1))) == {"twice", "another id"}


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param((op("publish", 1, (0, None)), read()), id="unanswered publish is absent"),
        pytest.param((op("publish", 1, (0, None)), read(("5-0", 1))), id="unanswered publish is present"),
        pytest.param(
            (op("publish", 1, (0, 9), shown="5-0"), op("publish", 2, (2, 3), shown="4-9")), id="concurrent publishes"
        ),
        pytest.param(
            (UNANSWERED_PUBLISH, op("publish", 3, (8, 9), shown="5-9"), read(("5-9", 3), ("5-10", 2))),
            id="publish arrives late",
        ),
        pytest.param((op("publish", 1, (0, 9), shown="5-0"), early_read(4)), id="read during a publish"),
        pytest.param(
            (replace(PUBLISH_BELOW_ITS_LEVEL, ended=9), early_read(4)), id="read before a commit without an id"
        ),
        pytest.param((PUBLISH_BELOW_ITS_LEVEL, read(("5-0", 1))), id="committed without an id"),
        pytest.param(
            (op("publish", 1, (0, 1), fail="overloaded"), republish(1, "5-0"), read(("5-0", 1))),
            id="only the repetition succeeds",
        ),
        pytest.param(
            (UNANSWERED_PUBLISH, take_op(80, client=FINAL), read(("5-1", 2))), id="publish arrives after the last poll"
        ),
        pytest.param((FIRST_PUBLISH, take_op(10)), id="empty take before the final phase"),
        pytest.param(
            (
                FIRST_PUBLISH,
                take_op(10, ("5-0", 1, 1)),
                op("acknowledge", ["5-0"], (12, None)),
                take_op(14, ("5-0", 1, 2)),
            ),
            id="unanswered acknowledgement had no effect",
        ),
        pytest.param(
            (
                FIRST_PUBLISH,
                take_op(10, ("5-0", 1, 1)),
                op("acknowledge", ["5-0"], (12, None)),
                take_op(80, client=FINAL),
            ),
            id="unanswered acknowledgement took effect",
        ),
        pytest.param(
            (
                FIRST_PUBLISH,
                SECOND_PUBLISH,
                take_op(10, ("5-1", 2, 1)),
                take_op(12, ("5-0", 1, 2)),
            ),
            id="response to the first take was lost",
        ),
        pytest.param(
            (
                FIRST_PUBLISH,
                SECOND_PUBLISH,
                receive_op(("5-0", 1), ("5-1", 2), ("5-0", 1), ("5-1", 2)),
            ),
            id="another agent starts from the beginning",
        ),
    ],
)
def test_permitted_histories_have_no_findings(operations: tuple[Operation, ...]) -> None:
    assert finding_kinds(*operations) == set()
