"""The events checker: no event is lost, reordered, or redelivered after its acknowledgement."""

import pytest

from kvjepsen.checking import events
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, Operation
from tests.support.harness.histories import history, op

FIRST = op("publish", 1, (0, 1), shown="5-0")
SECOND = op("publish", 2, (2, 3), shown="5-1")
REFUSED_ACKNOWLEDGEMENT = op("acknowledge", ["5-0"], (12, 13), fail="overloaded")


def take(began: int, *shown: tuple[str, int, int], client: str = "a") -> Operation:
    return op("take", None, (began, began + 1), shown=[list(each) for each in shown], client=client)


def read(*shown: tuple[str, int]) -> Operation:
    return op("read", None, (90, 91), shown=[list(each) for each in shown], client=FINAL, level="quorum")


def acknowledge(began: int, *ids: str) -> Operation:
    return op("acknowledge", list(ids), (began, began + 1), shown=list(ids))


def received(*shown: tuple[str, int]) -> Operation:
    return op("receive", None, (85, 86), shown=[list(each) for each in shown], client=FINAL)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in events.check(history(*operations)).findings}


ALL = read(("5-0", 1), ("5-1", 2))


def test_redelivery_before_acknowledgement_is_valid() -> None:
    operations = (
        FIRST,
        SECOND,
        take(10, ("5-0", 1, 1)),
        take(12, ("5-0", 1, 2), ("5-1", 2, 1)),
        acknowledge(14, "5-0", "5-1"),
        take(80, client=FINAL),
        ALL,
    )
    found = events.check(history(*operations))
    assert (found.verdict, found.published, found.given, found.again, found.acknowledged) == (Verdict.VALID, 2, 2, 1, 2)


@pytest.mark.parametrize(
    ("kind", "operations"),
    [
        ("lost", (FIRST, SECOND, read(("5-0", 1)))),
        ("twice", (FIRST, read(("5-0", 1), ("5-1", 1)))),
        ("unexpected", (FIRST, ALL)),
        ("unexpected", (FIRST, op("publish", 2, (2, 3), fail="overloaded"), ALL)),
        ("order", (FIRST, op("publish", 2, (2, 3), shown="4-9"))),
        ("order", (FIRST, SECOND, take(10, ("5-1", 2, 1)), take(12, ("5-0", 1, 1)))),
        ("never given", (FIRST, SECOND, take(10, ("5-0", 1, 1)), acknowledge(12, "5-0"), take(80, client=FINAL))),
        ("forgotten", (FIRST, take(10, ("5-0", 1, 1)), take(80, client=FINAL))),
        ("forgotten", (FIRST, take(10, ("5-0", 1, 1)), REFUSED_ACKNOWLEDGEMENT, take(80, client=FINAL))),
        ("given again", (FIRST, take(10, ("5-0", 1, 1)), acknowledge(12, "5-0"), take(14, ("5-0", 1, 2)))),
        ("never sent", (FIRST, SECOND, received(("5-1", 2)))),
        ("disorder", (FIRST, SECOND, received(("5-1", 2), ("5-0", 1)))),
        ("another id", (FIRST, received(("5-0", 1), ("5-7", 1)))),
        ("another id", (op("publish", 1, (0, None)), received(("5-0", 1), ("5-7", 1)))),
        ("unexpected", (FIRST, received(("5-0", 1), ("5-1", 2)))),
    ],
)
def test_each_violation_is_reported(kind: str, operations: tuple[Operation, ...]) -> None:
    assert finding_kinds(*operations) == {kind}


@pytest.mark.parametrize(
    "operations",
    [
        (op("publish", 1, (0, None)), read()),  # the outcome of the publish is unknown
        (op("publish", 1, (0, None)), read(("5-0", 1))),
        (op("publish", 1, (0, 9), shown="5-0"), op("publish", 2, (2, 3), shown="4-9")),  # concurrent publishes
        (FIRST, take(10)),  # an empty take before the final phase proves nothing
        (FIRST, take(10, ("5-0", 1, 1)), op("acknowledge", ["5-0"], (12, None)), take(14, ("5-0", 1, 2))),
        (FIRST, take(10, ("5-0", 1, 1)), op("acknowledge", ["5-0"], (12, None)), take(80, client=FINAL)),
        (FIRST, SECOND, take(10, ("5-1", 2, 1)), take(12, ("5-0", 1, 2))),  # the first response was lost
        (
            FIRST,
            SECOND,
            received(("5-0", 1), ("5-1", 2), ("5-0", 1), ("5-1", 2)),
        ),  # another agent starts from the beginning
    ],
)
def test_permitted_histories_have_no_findings(operations: tuple[Operation, ...]) -> None:
    assert finding_kinds(*operations) == set()
