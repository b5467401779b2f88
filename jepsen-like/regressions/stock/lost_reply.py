"""A follower forwards a command. The leader's reply is lost when the link breaks and at once recovers."""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", "b", "c")
cluster.elect("a")

results = cluster.nodes["b"].write("k", "v")
cluster.tick("b")
cluster.deliver(("b", "a"))
cluster.tick("a")
lost_message_types = [message["type"] for message in cluster.queues["a", "b"]]
cluster.queues["a", "b"].clear()

cluster.advance(120.0)
print_result(
    lost=lost_message_types,
    applied_by=[name for name in cluster.names if cluster.nodes[name].data == {"k": "v"}],
    same_leader=cluster.nodes["a"].leads,
    answers_after_two_minutes=results,
)
