"""A follower's acknowledgements are delayed, so the leader resends entries, and the follower truncates its log.

In the first scenario, acknowledged writes are lost when the leader then fails. In the second, applied entries are
truncated. The network reorders and duplicates nothing.
"""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

VALUE = "v" * 40_000  # two of them fill a batch of the default 64 KiB
INITIAL_ENTRIES = 2  # index of the last entry before the writes: the leader's no-op


def five_writes(cluster: SteppedCluster, cut: set[str]) -> list[list[int]]:
    """Make five writes at node a, each replicated in its own message, while the acknowledgements of b are delayed."""
    results = []
    for number in range(5):
        results.append(cluster.nodes["a"].write(f"k{number}", VALUE))
        cluster.advance(0.25, cut=cut, held={("b", "a")})
    return results


def deliver_first_acknowledgement(cluster: SteppedCluster) -> None:
    """Deliver b's acknowledgements up to that of the first write. The leader then resends the rest of its log."""
    arrived = 0
    while arrived < INITIAL_ENTRIES + 1:
        arrived = cluster.queues["b", "a"][0]["next_node_idx"] - 1
        cluster.deliver(("b", "a"))
    cluster.now += 0.15
    cluster.tick("a")


def lose_acknowledged_writes() -> tuple[int, int]:
    cluster = SteppedCluster("a", "b", "c")
    cluster.elect("a")
    results = five_writes(cluster, cut={"c"})

    deliver_first_acknowledgement(cluster)
    while cluster.deliver(("b", "a")):
        pass
    cluster.tick("a")
    acknowledged = sum(answer == [0] for answer in results)

    cluster.deliver(("a", "b"))
    cluster.queues.clear()  # a fails, with what was still to be sent
    cluster.elect("b", cut={"a"})
    cluster.advance(1.0, "b", "c", cut={"a"})
    return acknowledged, acknowledged - len(cluster.nodes["b"].data)


def truncate_applied_entries() -> tuple[int, int]:
    cluster = SteppedCluster("a", "b", "c")
    cluster.elect("a")
    five_writes(cluster, cut=set())
    cluster.advance(0.5, held={("b", "a")})
    deliver_first_acknowledgement(cluster)
    cluster.deliver(("a", "b"))
    return cluster.nodes["b"].raftLastApplied, cluster.nodes["b"].last_index()


acknowledged, lost = lose_acknowledged_writes()
applied, last = truncate_applied_entries()
print_result(acknowledged=acknowledged, lost=lost, applied_index=applied, last_index=last)
