"""Which links a partition cuts."""

import pytest

from kvcluster.faults import BadPartition, cut_pairs, parse_groups


@pytest.mark.parametrize(
    ("text", "groups"),
    [
        ("n1,n2|n3", [["n1", "n2"], ["n3"]]),
        (" n1 , n2 | n3 ", [["n1", "n2"], ["n3"]]),
        ("n1|n2|n3", [["n1"], ["n2"], ["n3"]]),
    ],
    ids=["two groups", "spaces", "three groups"],
)
def test_groups_are_separated_by_bars(text: str, groups: list[list[str]]) -> None:
    assert parse_groups(text) == groups


@pytest.mark.parametrize("text", ["", "n1", "n1,n2", "n1|", "|n1", "n1,|n2", "n1||n2"])
def test_fewer_than_two_groups_or_an_empty_one_is_refused(text: str) -> None:
    with pytest.raises(BadPartition, match="does not name two groups"):
        parse_groups(text)


def test_node_named_twice_through_an_alias_is_refused() -> None:
    with pytest.raises(BadPartition, match="names n1 twice"):
        parse_groups("leader|n1", lambda word: "n1" if word == "leader" else word)


def test_partition_cuts_both_directions_only_between_groups() -> None:
    assert set(cut_pairs([["n1", "n2"], ["n3"]])) == {("n1", "n3"), ("n2", "n3"), ("n3", "n1"), ("n3", "n2")}


def test_one_way_partition_cuts_links_from_left_to_right() -> None:
    assert cut_pairs([["n1"], ["n2", "n3"]], one_way=True) == [("n1", "n2"), ("n1", "n3")]
    assert set(cut_pairs([["n1"], ["n2"], ["n3"]], one_way=True)) == {("n1", "n2"), ("n1", "n3"), ("n2", "n3")}


def test_node_in_no_group_stays_connected_to_all_groups() -> None:
    assert {name for pair in cut_pairs([["n1", "n2"], ["n4", "n5"]]) for name in pair} == {"n1", "n2", "n4", "n5"}
