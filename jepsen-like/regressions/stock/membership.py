"""Two scenarios of membership changes: two changes at once, and a restart after a change was appended but before it was
applied.
"""

import sys
from typing import Any

from pysyncobj.node import Node

from regressions.stock.stepped_cluster import SteppedCluster, print_result


def two_concurrent_changes() -> dict[str, Any]:
    cluster = SteppedCluster("a", "b", "c", dynamicMembershipChange=True)
    leader = cluster.elect("a")

    reasons: list[int] = []
    for name in ("d", "e"):
        leader.addNodeToCluster(  # type: ignore[attr-defined]
            Node(name), callback=lambda _result, reason: reasons.append(reason)
        )
    cluster.advance(0.3, "a", cut={"b", "c"})
    committed = leader.raftCommitIndex
    return {
        "denied": len(reasons),
        "uncommitted_changes": leader.last_index() - committed,
        "others": sorted(node.id for node in leader.otherNodes),
    }


def restart() -> dict[str, Any]:
    cluster = SteppedCluster("a", "b", "c", directory=sys.argv[1], dynamicMembershipChange=True)
    leader = cluster.elect("a")
    leader.addNodeToCluster(Node("d"))  # type: ignore[attr-defined]
    cluster.advance(0.3, "a", cut={"b", "c"})
    others_before = sorted(node.id for node in leader.otherNodes)
    last_index = leader.last_index()

    restarted = cluster.start("a")
    cluster.tick("a")
    return {
        "others_before": others_before,
        "entry_survived": restarted.last_index() == last_index,
        "others_after": sorted(node.id for node in restarted.otherNodes),
    }


print_result(two_at_once=two_concurrent_changes(), restart=restart())
