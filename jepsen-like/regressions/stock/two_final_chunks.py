"""A command a little shorter than twice the batch size is replicated in chunks, on a healthy network."""

from regressions.stock.stepped_cluster import SteppedCluster, print_result

BATCH_BYTES = 2**16  # appendEntriesBatchSizeBytes, by default

cluster = SteppedCluster("a", "b", "c")
leader = cluster.elect("a")
results = leader.write("k", "v" * (2 * BATCH_BYTES - 64))

errors: list[str] = []
chunks: list[list[str]] = []
for _ in range(20):
    cluster.now += 0.15
    cluster.tick("a")
    sent = [message["transmission"] for message in cluster.queues["a", "b"] if "transmission" in message]
    if sent:
        chunks.append(sent)
    for peer in ("b", "c"):
        while cluster.queues["a", peer]:
            try:
                cluster.deliver(("a", peer))
            except Exception as error:
                errors.append(type(error).__name__)
    cluster.deliver(("b", "a"), ("c", "a"))

print_result(chunks=chunks[:1], errors=sorted(set(errors)), attempts=len(chunks), acknowledged=results == [0])
