"""Which nodes an alarm names when replicas diverge."""

import pytest

from kvstore.node.alarms import minority_nodes


@pytest.mark.parametrize(
    ("held", "odd"),
    [
        ({"n1": "a", "n2": "a", "n3": "a"}, []),
        ({"n1": "b", "n2": "a", "n3": "a"}, ["n1"]),
        ({"n1": "a", "n2": "a", "n3": "b"}, ["n3"]),
        ({"n1": "a", "n2": "b"}, ["n1"]),  # the node that asks follows the leader
        ({"n1": "a", "n3": "b"}, ["n3"]),
        ({"n1": "a", "n2": "b", "n3": "c"}, ["n1", "n3"]),
        ({"n1": "a", "n2": "b", "n3": "a", "n4": "a"}, ["n2"]),
    ],
)
def test_members_that_differ_from_the_majority_are_named(held: dict[str, str], odd: list[str]) -> None:
    assert minority_nodes(held, "n2") == odd
