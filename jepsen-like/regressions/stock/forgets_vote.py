"""A node votes, is killed and restarted, and receives a second vote request in the same term."""

import sys

from pysyncobj.version import VERSION  # type: ignore[import-untyped]

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", "b", "c", directory=sys.argv[1])


def request_vote(candidate: str) -> None:
    request = {"type": "request_vote", "term": 5, "last_log_index": 1, "last_log_term": 0}
    cluster.queues[candidate, "a"].append(request)
    cluster.deliver((candidate, "a"))


def count_votes(candidate: str) -> int:
    return sum(message["type"] == "response_vote" for message in cluster.queues["a", candidate])


request_vote("b")
first_votes = count_votes("b")

restarted = cluster.start("a")
term = restarted.raftCurrentTerm
request_vote("c")
print_result(
    version=VERSION, first_vote=first_votes, term_after_restart=term, second_vote_in_the_same_term=count_votes("c")
)
