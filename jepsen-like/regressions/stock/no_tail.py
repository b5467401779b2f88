"""A follower lacks three small entries when the leader compacts its log."""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", "b", "c")
leader = cluster.elect("a")
for number in range(50):
    leader.write(f"k{number}", "v" * 1_000)
cluster.advance(1.0)

lagging_last_index = cluster.nodes["c"].last_index()
for number in range(3):
    leader.write(f"more-{number}")
cluster.advance(0.5, cut={"c"})
leader.forceLogCompaction()
cluster.advance(0.5, cut={"c"})

snapshots = 0
sent = 0
for _ in range(10):
    cluster.now += 0.15
    cluster.tick("a")
    for message in cluster.queues["a", "c"]:
        if message.get("serialized"):
            snapshots += message["serialized"][2]
            sent += len(message["serialized"][0])
    cluster.settle()
cluster.tick("c")

print_result(
    lag_in_entries=leader.last_index() - lagging_last_index,
    entries_left_in_the_leaders_log=len(leader.log()),
    snapshots_sent=snapshots,
    snapshot_bytes=sent,
    caught_up=len(cluster.nodes["c"].data) == 53,
)
