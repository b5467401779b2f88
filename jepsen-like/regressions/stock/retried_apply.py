"""Applying a command raises an exception. The node keeps ticking, as it would in the library's own thread."""

from typing import Any

from pysyncobj import replicated

from regressions.stock import stepped_cluster
from regressions.stock.stepped_cluster import SteppedCluster, print_result

attempts = 0


class FailingStore(stepped_cluster.Store):
    @replicated
    def fail(self) -> Any:
        global attempts
        attempts += 1
        raise ValueError("this cannot be applied")


stepped_cluster.Store = FailingStore  # type: ignore[misc]
cluster = SteppedCluster("a")
node = cluster.nodes["a"]
cluster.advance(2.0)

failing_results: list[Any] = []
node.fail(callback=lambda *answer: failing_results.append(answer))  # type: ignore[attr-defined]
next_write_results = node.write("k", "v")

for _ in range(100):
    cluster.now += 0.05
    try:
        cluster.tick("a")
    except ValueError:  # SyncObj._autoTickThread logs it, waits a little and ticks again
        continue

print_result(
    attempts=attempts,
    still_leads=node.leads,
    committed_behind_applied=node.raftCommitIndex - node.raftLastApplied,
    answers=failing_results,
    answers_to_the_next_write=next_write_results,
)
