"""Four scenarios of elections and isolated leaders in the library, each on its own cluster."""

from typing import Any

from regressions.stock.stepped_cluster import ELECTION_S, SteppedCluster, print_result


def isolated_node_rejoins() -> dict[str, Any]:
    """Node c is isolated for 3 s, which is less than the library's connection timeout."""
    cluster = SteppedCluster("a", "b", "c")
    leader = cluster.elect("a")
    term_before = leader.raftCurrentTerm

    end = cluster.now + 3.0
    while cluster.now < end:
        cluster.now += 0.05
        cluster.tick()
        cluster.settle(cut={"c"})
    raised = cluster.nodes["c"].raftCurrentTerm - term_before

    cluster.now += ELECTION_S
    cluster.tick("c")
    cluster.settle()
    return {"terms_raised_alone": raised, "leader_deposed_at_return": not leader.leads}


def leader_isolated_for(seconds: float) -> dict[str, Any]:
    """Isolate the leader a while b and c elect b, and then read at a.

    The library can only read from a node's local state.
    """
    cluster = SteppedCluster("a", "b", "c")
    old = cluster.elect("a")
    old.write("k", "old")
    cluster.advance(0.5)

    new = cluster.elect("b", cut={"a"})
    results = new.write("k", "new")
    cluster.advance(seconds, "b", "c", cut={"a"})
    cluster.tick("a")
    return {"leads": old.leads, "newer_acknowledged": results == [0], "reads": old.data["k"]}


def nonmember_votes_twice() -> bool:
    """Return whether the candidate a, one of five nodes, is elected when a non-member sends it the same vote twice."""
    cluster = SteppedCluster("a", "b", "c", "d", "e")
    cluster.now += ELECTION_S
    cluster.tick("a")
    cluster.queues.clear()
    term = cluster.nodes["a"].raftCurrentTerm
    for _ in range(2):
        cluster.queues["stranger", "a"].append({"type": "response_vote", "term": term})
        cluster.deliver(("stranger", "a"))
    return cluster.nodes["a"].leads


def follower_has_higher_term() -> dict[str, Any]:
    """Node b has a higher term than the leader a, which keeps sending to it."""
    cluster = SteppedCluster("a", "b", "c")
    leader = cluster.elect("a")
    request = {"type": "request_vote", "term": 9, "last_log_index": 1, "last_log_term": 0}

    cluster.queues["stranger", "b"].append(request)
    cluster.deliver(("stranger", "b"))
    cluster.advance(0.3, "a", cut={"c"})
    return {"term_of_leader": leader.raftCurrentTerm, "term_of_follower": cluster.nodes["b"].raftCurrentTerm}


print_result(
    isolated=isolated_node_rejoins(),
    alone_25_s=leader_isolated_for(25.0),
    alone_35_s=leader_isolated_for(35.0),
    votes={"leads_by_one_stranger": nonmember_votes_twice()},
    higher_term=follower_has_higher_term(),
)
