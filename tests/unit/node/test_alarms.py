"""Which nodes an alarm names when replicas diverge."""

import pytest

from kvstore.node.base.alarms import minority_nodes


@pytest.mark.parametrize(
    ("digests", "diverged"),
    [
        ({"n1": "a", "n2": "a", "n3": "a"}, []),
        ({"n1": "b", "n2": "a", "n3": "a"}, ["n1"]),
        ({"n1": "a", "n2": "a", "n3": "b"}, ["n3"]),
        ({"n1": "a", "n2": "b"}, ["n1"]),  # a tie: the leader's digest counts as correct
        ({"n1": "a", "n3": "b"}, ["n3"]),
        ({"n1": "a", "n2": "b", "n3": "c"}, ["n1", "n3"]),
        ({"n1": "a", "n2": "b", "n3": "a", "n4": "a"}, ["n2"]),
    ],
)
def test_members_that_differ_from_the_majority_are_named(digests: dict[str, str], diverged: list[str]) -> None:
    assert minority_nodes(digests, "n2") == diverged
