"""Fact 5: there is no pre-vote, reads are not confirmed, a leader steps down only after 30 s without a majority and not
for a higher term in a reply, and duplicate votes count twice.

PySyncObj: `SyncObj._onTick` (election, leaderFallbackTimeout) and `SyncObj.__onMessageReceived` (request_vote,
response_vote).

kvstore: `Elections` runs a pre-vote and counts each voter once. `ReadRounds` confirms leadership. A leader steps
down after one election timeout without a majority, or for any higher term.
"""

import pytest

from kvstore.transport import messages as wire
from regressions.published import run_on_published_library
from regressions.schedules import followers
from tests.support.store.lab import Lab


@pytest.fixture(scope="module")
def published_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, object]]:
    results: dict[str, dict[str, object]] = run_on_published_library("elections", tmp_path_factory.mktemp("elections"))
    return results


@pytest.mark.long
def test_published_library_rejoining_node_deposes_the_leader(published_results: dict[str, dict[str, object]]) -> None:
    isolated = published_results["isolated"]
    assert isolated["leader_deposed_at_return"]
    assert isinstance(isolated["terms_raised_alone"], int)
    assert isolated["terms_raised_alone"] >= 2


def test_kvstore_rejoining_node_keeps_the_term_and_the_leader() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    term = leader.member.term

    lab.advance(3.0, followers(lab, leader)[0].name)
    lab.advance(1.0)

    assert lab.leaders() == [leader]
    assert {node.member.term for node in lab.nodes.values()} == {term}


@pytest.mark.long
def test_published_library_isolated_leader_serves_stale_reads_for_30_s(
    published_results: dict[str, dict[str, object]],
) -> None:
    assert published_results["alone_25_s"] == {"leads": True, "newer_acknowledged": True, "reads": "old"}
    assert not published_results["alone_35_s"]["leads"]


def test_kvstore_isolated_leader_steps_down_and_confirms_no_read() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()

    refused: list[bool] = []
    leader.member.read_index(lambda _index, error: refused.append(error is not None))
    lab.advance(0.35, leader.name)

    assert not leader.member.leads
    assert refused == [True]

    leader.member.read_index(lambda _index, error: refused.append(error is not None))
    assert refused == [True, True]


@pytest.mark.long
def test_published_library_elects_a_candidate_with_votes_of_one_nonmember(
    published_results: dict[str, dict[str, object]],
) -> None:
    assert published_results["votes"]["leads_by_one_stranger"]


def start_campaign(lab: Lab, *, pre: bool) -> int:
    """Let node a campaign until it requests votes or pre-votes. Return the requested term."""
    for _ in range(100):
        lab.now += 0.01
        lab.nodes["a"].run()
        for request in lab.wires["a", "b"]:
            if isinstance(request, wire.VoteRequest) and request.pre == pre:
                return request.term
    raise AssertionError("a does not ask")


def send_votes(lab: Lab, *voters: str, term: int, pre: bool) -> None:
    for voter in voters:
        lab.nodes["a"].member.peer_message(voter, wire.VoteReply(term=term, granted=True, pre=pre))
        lab.nodes["a"].run()


def test_kvstore_counts_each_vote_once_and_ignores_nonmembers() -> None:
    lab = Lab("a", "b", "c", "d", "e")
    candidate = lab.nodes["a"].member

    term = start_campaign(lab, pre=True)
    send_votes(lab, "b", "b", "b", "stranger", "stranger", term=term, pre=True)
    assert candidate.term == term - 1, "the pre-vote is not won by two of five"

    send_votes(lab, "c", term=term, pre=True)
    assert start_campaign(lab, pre=False) == candidate.term == term

    send_votes(lab, "b", "b", "b", "stranger", "stranger", term=term, pre=False)
    assert not candidate.leads
    send_votes(lab, "c", term=term, pre=False)
    assert candidate.leads


@pytest.mark.long
def test_published_library_leader_does_not_learn_of_a_higher_term(
    published_results: dict[str, dict[str, object]],
) -> None:
    assert published_results["higher_term"] == {"term_of_leader": 1, "term_of_follower": 9}


def test_kvstore_leader_steps_down_on_any_higher_term_reply() -> None:
    lab = Lab("a", "b", "c")
    leader = lab.elect()
    follower = followers(lab, leader)[0]

    request = wire.VoteRequest(term=9, last_index=1, last_term=0, pre=False, transfer=True)
    follower.member.peer_message(followers(lab, leader)[1].name, request)
    follower.run()
    assert follower.member.term == 9

    lab.now += 0.06
    leader.run()
    lab.deliver((leader.name, follower.name))
    lab.deliver((follower.name, leader.name))

    assert leader.member.term == 9
    assert not leader.member.leads
