"""A returning follower rejects two heartbeats before the leader sees the first rejection, and so gets two snapshots.

Between them it applies entries that follow the snapshot. In a second scenario, a node starts with a compacted log but
without its dump.
"""

import os
import sys
from itertools import pairwise
from typing import Any

from regressions.stock.stepped_cluster import SteppedCluster, print_result


def second_snapshot() -> dict[str, Any]:
    cluster = SteppedCluster("a", "b", "c")
    leader = cluster.elect("a")
    results = [leader.write(f"old-{number}") for number in range(10)]
    cluster.advance(1.0, cut={"c"})
    leader.forceLogCompaction()
    cluster.advance(0.5, cut={"c"})
    results += [leader.write(f"new-{number}") for number in range(10)]
    cluster.advance(1.0, cut={"c"})

    c = cluster.nodes["c"]
    while len(cluster.queues["c", "a"]) < 2:  # two heartbeats are refused
        cluster.advance(0.05, "a", cut={"b"}, held={("c", "a")})

    applied = []
    for _ in range(2):  # each refusal is answered, and the answer arrives whole
        cluster.deliver(("c", "a"))
        cluster.now += 0.15
        cluster.tick("a")
        to_c = cluster.queues["a", "c"]
        while to_c:
            cluster.deliver(("a", "c"))
            if not to_c:
                cluster.tick("c")
            applied.append((c.raftLastApplied, len(c.data)))

    steps = applied[:1] + [now for before, now in pairwise(applied) if now != before]
    return {"acknowledged": sum(answer == [0] for answer in results), "applied_index_and_keys": steps}


def start_without_dump() -> dict[str, Any]:
    cluster = SteppedCluster("a", directory=sys.argv[1])
    node = cluster.nodes["a"]
    results = [node.write(f"k{number}") for number in range(10)]
    cluster.advance(2.0)
    node.forceLogCompaction()
    cluster.advance(1.0)

    os.unlink(os.path.join(sys.argv[1], "a.fullDump"))
    restarted = cluster.start("a")
    first_index = restarted.log()[0][0]
    cluster.advance(2.0)
    return {
        "acknowledged": sum(answer == [0] for answer in results),
        "log_begins_at": first_index,
        "starts_and_leads": restarted.leads,
        "keys": len(restarted.data),
    }


print_result(second_snapshot=second_snapshot(), dump_is_gone=start_without_dump())
