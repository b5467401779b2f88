"""Three nodes with journals acknowledge a write. Counts every call that could make a file durable."""

import mmap
import os
import sys
from typing import Any

calls: list[str] = []


class CountedMmap(mmap.mmap):
    def flush(self, *arguments: Any) -> None:
        calls.append("mmap.flush")
        super().flush(*arguments)


def counting_wrapper(name: str) -> Any:
    real = getattr(os, name)

    def call(*arguments: Any) -> Any:
        calls.append(name)
        return real(*arguments)

    return call


for name in ("fsync", "fdatasync", "sync"):
    setattr(os, name, counting_wrapper(name))
mmap.mmap = CountedMmap  # type: ignore[misc]

from regressions.stock.stepped_cluster import SteppedCluster, print_result  # noqa: E402 - it imports the library, which must find the above

cluster = SteppedCluster("a", "b", "c", directory=sys.argv[1])
leader = cluster.elect("a")
results = leader.write("k", "v")
cluster.advance(2.0)

calls_before = list(calls)
for node in cluster.nodes.values():
    node._doDestroy()
print_result(
    acknowledged=results == [0],
    on_every_node=all(node.data == {"k": "v"} for node in cluster.nodes.values()),
    synced_by_then=calls_before,
    synced_at_an_orderly_end=sorted(set(calls)),
)
