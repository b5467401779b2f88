"""`kv doctor` names lossy links, and suggests another leader only if that helps."""

from itertools import permutations

import pytest

from kvcli.doctor.network_checks import network
from kvcli.doctor.report import Evidence
from kvcli.exit_codes import Exit
from kvcli.metrics.metrics_text import read
from kvcli.metrics.scraping import Scrape
from kvstore.model.results import ClusterView, MemberView


def links_of(names, value):
    """`value` for all links from and to these members. "ab" is the link from a to b."""
    return {source + target: value for source, target in permutations("abcde", 2) if {source, target} & set(names)}


def findings(*, names="abc", leader="a", loss=None, round_trips=None, **member_changes):
    """The findings by code. Only the links in `loss` export that metric, so the others are as in release 0.17."""
    template = MemberView(
        name="",
        role="follower",
        voter=True,
        reachable=True,
        http=None,
        peer="",
        match_index=9,
        applied_index=9,
        intents_pending=0,
        digest=None,
        priority=50,
    )
    members = [template._replace(name=name, **member_changes.get(name, {})) for name in names]

    scrapes = []
    for name in names:
        lines = ["kv_raft_election_timeout_seconds 3"]
        for other in names.replace(name, ""):
            if seconds := (round_trips or {}).get(name + other, 0.001):
                lines.append(f'kv_peer_round_trip_seconds{{member="{other}"}} {seconds}')
            if ratio := (loss or {}).get(name + other):
                lines.append(f'kv_peer_packet_loss_ratio{{member="{other}"}} {ratio}')
        view = ClusterView(
            cluster_id="cluster",
            node=name,
            leader=leader,
            term=3,
            commit_index=9,
            revision=8,
            members=members,
            alarms=[],
        )
        scrapes.append(Scrape(name, name, view, read("\n".join(lines)), at=1.0))
    return {finding.code: finding for finding in network(Evidence(scrapes)).findings}


@pytest.mark.parametrize(
    ("ratio", "codes"), [(0.01, []), (0.03, [Exit.OK]), (0.04, [Exit.ABSENT])], ids=["ignored", "advisory", "problem"]
)
def test_loss_is_judged_by_its_size(ratio, codes):
    assert [finding.exit_code for finding in findings(loss={"bc": ratio}).values()] == codes


def test_lossy_links_are_named_even_before_a_round_trip_is_known():
    found = findings(loss={"cb": 0.1, "ab": 0.02, "ac": 0.001}, round_trips=links_of("abc", None))
    assert found["packet_loss"].detail == "packets are lost: 2% from a to b, 10% from c to b"
    assert found["packet_loss"].exit_code == Exit.ABSENT


@pytest.mark.parametrize(("measurement", "code"), [("loss", "leader_lossy"), ("round_trips", "leader_distant")])
@pytest.mark.parametrize(
    ("bad_members", "cluster", "successor"),
    [
        pytest.param("a", {}, "b", id="bad leader"),
        pytest.param("b", {}, None, id="bad follower"),
        pytest.param("abc", {}, None, id="all bad"),
        pytest.param("a", {"leader": None}, None, id="no leader"),
        pytest.param("a", {"names": "a"}, None, id="one node"),
        pytest.param("a", {"names": "ab"}, None, id="two nodes"),
        pytest.param("a", {"c": {"reachable": False}}, None, id="one down"),
        pytest.param("a", {"b": {"reachable": False}, "c": {"reachable": False}}, None, id="two down"),
        pytest.param("a", {"names": "abcd", "b": {"voter": False}}, "c", id="learner is skipped"),
        pytest.param("a", {"names": "abcde", "b": {"writable": False}}, "c", id="unwritable is skipped"),
        pytest.param("ab", {"names": "abcde"}, "c", id="bad leader and follower"),
        pytest.param("de", {"names": "abcde"}, None, id="two bad followers"),
    ],
)
def test_a_transfer_is_suggested_if_it_helps(measurement, code, bad_members, cluster, successor):
    found = findings(**{measurement: links_of(bad_members, 0.1)}, **cluster)
    found.pop("packet_loss", None)
    expected = {code: f"kv member transfer {successor}"} if successor else {}
    assert {finding.code: finding.todo for finding in found.values()} == expected


@pytest.mark.parametrize("links", [("ab", "ac"), ("ba", "ca")], ids=["from the leader", "to the leader"])
def test_one_end_of_each_link_is_enough_to_find_a_lossy_leader(links):
    assert "leader_lossy" in findings(loss=dict.fromkeys(links, 0.1))


def test_a_bare_majority_can_have_a_better_leader():
    down = {"reachable": False}
    assert findings(names="abcde", loss={"ab": 0.1}, d=down, e=down)["leader_lossy"].todo == "kv member transfer c"


def test_a_dead_leader_is_not_called_lossy():
    assert not findings(a={"reachable": False})


@pytest.mark.parametrize(("leader_s", "others_s"), [(0.015, 0.001), (0.1, 0.06), (None, 0.001), (0.1, None)])
def test_a_small_or_unknown_gain_is_no_reason_to_transfer(leader_s, others_s):
    assert not findings(round_trips=links_of("bc", others_s) | links_of("a", leader_s))


def test_a_priority_that_would_undo_the_transfer_is_named():
    finding = findings(round_trips=links_of("a", 0.1), a={"priority": 80})["leader_distant"]
    assert finding.detail == "a round trip to a majority takes 100 ms from the leader a, and 1 ms from b"
    assert "leader_priority to 80" in finding.todo
