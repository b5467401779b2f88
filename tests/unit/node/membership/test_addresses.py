"""Nodes that reach each other at different addresses: one cluster id, and which address is dialed."""

import random

import pytest

from kvstore.config import Address, parse_address
from kvstore.model.membership import Configuration, Member
from kvstore.node.base.directory import Bootstrap, cluster_id_of
from kvstore.node.membership.connections import addresses_to_dial


def cluster_id(members: dict[str, str], token: str) -> str:
    return cluster_id_of(Bootstrap("n1", members, token), random.Random())


def configuration(**peers: str) -> Configuration:
    return Configuration(
        1, tuple(sorted(Member(name, peer, http="", voter=True, identity="") for name, peer in peers.items()))
    )


def test_with_a_token_the_cluster_id_depends_on_token_and_names() -> None:
    one = cluster_id({"n1": "h:1", "n2": "h:2"}, token="t")
    assert cluster_id({"n2": "h:9", "n1": "h:8"}, token="t") == one
    assert cluster_id({"n1": "h:1", "n3": "h:2"}, token="t") != one
    assert cluster_id({"n1": "h:1", "n2": "h:2"}, token="u") != one


def test_without_a_token_the_cluster_id_depends_on_addresses() -> None:
    one = cluster_id({"n1": "h:1", "n2": "h:2"}, token="")
    assert cluster_id({"n2": "h:2", "n1": "h:1"}, token="") == one
    assert cluster_id({"n1": "h:1", "n2": "h:9"}, token="") != one


def test_single_node_without_a_token_gets_a_unique_cluster_id() -> None:
    assert cluster_id({"n1": "h:1"}, token="") != cluster_id({"n1": "h:1"}, token="")


def dialed_addresses(own: dict[str, Address], known: Configuration, *, fixed: bool = False) -> dict[str, list[str]]:
    dialed = addresses_to_dial(own, known, "n1", fixed=fixed)
    return {name: [str(address) for address in addresses] for name, addresses in dialed.items()}


def test_explicit_peer_address_takes_precedence_over_the_configured_one() -> None:
    own = {"n2": parse_address("127.0.0.1:7")}
    known = configuration(n1="127.0.0.1:1", n2="127.0.0.1:2", n3="127.0.0.1:3")
    assert dialed_addresses(own, known) == {"n2": ["127.0.0.1:7", "127.0.0.1:2"], "n3": ["127.0.0.1:3"]}
    assert dialed_addresses(own, known, fixed=True) == {"n2": ["127.0.0.1:7"], "n3": ["127.0.0.1:3"]}


def test_address_usable_only_by_its_owner_is_not_dialed() -> None:
    assert dialed_addresses({"n2": parse_address("h:7")}, configuration(n1="h:1", n2="0.0.0.0:7")) == {"n2": ["h:7"]}


def test_readmitted_member_is_dialed_at_its_new_address() -> None:
    own = {"n2": parse_address("127.0.0.1:7")}
    addresses_to_dial(own, configuration(n1="127.0.0.1:1"), "n1")
    assert dialed_addresses(own, configuration(n1="127.0.0.1:1", n2="127.0.0.1:9")) == {"n2": ["127.0.0.1:9"]}


def test_fixed_address_outlasts_an_old_configuration_without_its_member() -> None:
    own = {"n2": parse_address("tunnel:7")}
    addresses_to_dial(own, configuration(n1="h:1"), "n1", fixed=True)
    assert dialed_addresses(own, configuration(n1="h:1", n2="h:2"), fixed=True) == {"n2": ["tunnel:7"]}


def test_added_member_is_not_dialed_at_its_predecessors_address() -> None:
    added = Configuration(9, (Member("n2", "new:2", http="", voter=False, identity=""),))
    assert dialed_addresses({"n2": parse_address("old:2")}, added) == {"n2": ["new:2"]}


@pytest.mark.parametrize(
    ("reported", "fixed", "expected"),
    [
        ("new:2", False, ["h:2", "new:2"]),
        ("new:2", True, ["h:2"]),
        ("h:2", False, ["h:2"]),
        ("0.0.0.0:2", False, ["h:2"]),
    ],
    ids=["new", "fixed", "known", "wildcard"],
)
def test_reported_address_is_tried_last_if_it_is_usable(reported, fixed, expected):
    dialed = addresses_to_dial({}, configuration(n2="h:2"), "n1", reported={"n2": parse_address(reported)}, fixed=fixed)
    assert list(map(str, dialed["n2"])) == expected
