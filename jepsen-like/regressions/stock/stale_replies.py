"""Node a is leader for the third time and is isolated, but counts delayed replies from its two earlier terms.

There are five nodes. The replies of b and c were true when they were sent: each held a long log from a, which later
leaders overwrote. The links from b, and then from c, to a stall; their messages arrive late, but once and in order.
"""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", "b", "c", "d", "e")
a = cluster.nodes["a"]
stalled_links: set[tuple[str, str]] = set()


def lead_with_one_follower(follower: str, cut: set[str]) -> None:
    """Replicate the writes of leader a only to `follower`, whose replies stay queued on a stalled link."""
    stalled_links.add((follower, "a"))
    for number in range(8):
        a.write(f"{follower}-{number}")
    cluster.advance(0.3, "a", follower, cut=cut, held=stalled_links)


def elect_replacement(leader: str, cut: set[str]) -> None:
    """Isolate the nodes in `cut`, and elect `leader` among the others.

    Its entries then replace those of the old leader.
    """
    cluster.elect(leader, cut=cut, held=stalled_links)
    cluster.advance(0.5, leader, held=stalled_links)


cluster.elect("a")
lead_with_one_follower("b", cut={"c", "d", "e"})
elect_replacement("c", cut={"a", "b"})
cluster.elect("a", held=stalled_links)
lead_with_one_follower("c", cut={"b", "d", "e"})
elect_replacement("d", cut={"a", "c"})
cluster.elect("a", held=stalled_links)
logs_are_equal = all(node.log() == a.log() for node in cluster.nodes.values())

results = a.write("k", "v")
cluster.tick("a")
late_reply_indices = [
    max(message.get("next_node_idx", 0) - 1 for message in cluster.queues[wire]) for wire in sorted(stalled_links)
]
for wire in stalled_links:
    while cluster.deliver(wire):
        pass
cluster.advance(0.2, "a", cut=cluster.names)  # nothing that a sends arrives from now on
index, term = a.log()[-1]
print_result(
    logs_were_equal=logs_are_equal,
    index=index,
    late_answers_say=late_reply_indices,
    acknowledged=results == [0],
    holders=[name for name, node in cluster.nodes.items() if (index, term) in node.log()],
)
