"""A leader for the third time, and alone, gets late answers to what it sent in its first two terms, and counts them.

Five nodes. What b and c say was true when they said it: each held a long log of a's, which later leaders replaced. Two
connections stall, from b and then from c to a; what was sent on them arrives in order, once, and late.
"""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", "b", "c", "d", "e")
a = cluster.nodes["a"]
stalled: set[tuple[str, str]] = set()


def lead_with_one_follower(follower: str, cut: set[str]) -> None:
    """The writes of the leader a reach this follower alone, whose answers lie on a connection that stalls."""
    stalled.add((follower, "a"))
    for number in range(8):
        a.write(f"{follower}-{number}")
    cluster.advance(0.3, "a", follower, cut=cut, held=stalled)


def elect_replacement(leader: str, cut: set[str]) -> None:
    """The others elect `leader`, whose log then takes the place of that of `cut`."""
    cluster.elect(leader, cut=cut, held=stalled)
    cluster.advance(0.5, leader, held=stalled)


cluster.elect("a")
lead_with_one_follower("b", cut={"c", "d", "e"})
elect_replacement("c", cut={"a", "b"})
cluster.elect("a", held=stalled)
lead_with_one_follower("c", cut={"b", "d", "e"})
elect_replacement("d", cut={"a", "c"})
cluster.elect("a", held=stalled)
logs_are_equal = all(node.log() == a.log() for node in cluster.nodes.values())

results = a.write("k", "v")
cluster.tick("a")
late = [max(message.get("next_node_idx", 0) - 1 for message in cluster.queues[wire]) for wire in sorted(stalled)]
for wire in stalled:
    while cluster.deliver(wire):
        pass
cluster.advance(0.2, "a", cut=cluster.names)  # nothing that a sends arrives from now on
index, term = a.log()[-1]
print_result(
    logs_were_equal=logs_are_equal,
    index=index,
    late_answers_say=late,
    acknowledged=results == [0],
    holders=[name for name, node in cluster.nodes.items() if (index, term) in node.log()],
)
