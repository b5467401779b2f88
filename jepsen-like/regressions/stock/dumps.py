"""How the library writes a dump, and how it starts from a damaged one."""

import os
import sys
import threading
import time
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated, syncobj
from pysyncobj.monotonic import monotonic  # type: ignore[import-untyped]
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from regressions.stock.stepped_cluster import SteppedCluster, print_result

directory = sys.argv[1]
calls: list[str] = []
threads_at_fork: list[int] = []


def spy_on(name: str, note: Any) -> None:
    real = getattr(os, name)

    def call(*arguments: Any) -> Any:
        note()
        return real(*arguments)

    setattr(os, name, call)


class Counter(SyncObj):
    def __init__(self, conf: SyncObjConf) -> None:
        super().__init__(Node("alone"), [], conf, transport=Transport(None, None, []))
        self.count = 0

    @replicated
    def add(self) -> None:
        self.count += 1


def fork_in_default_configuration() -> None:
    """Run a node configured as in the library's manual: with its own thread, and with fork enabled."""
    counter = Counter(SyncObjConf(fullDumpFile=os.path.join(directory, "alone.fullDump")))
    deadline = time.monotonic() + 40.0
    while not counter.isReady() and time.monotonic() < deadline:
        time.sleep(0.01)
    counter.add(sync=True, timeout=20.0)
    counter.forceLogCompaction()
    while not threads_at_fork and time.monotonic() < deadline:
        time.sleep(0.01)
    counter.destroy_synchronous()  # type: ignore[attr-defined]


def start_on_damaged_dump() -> dict[str, Any]:
    """Compact the log, so that a dump is the only copy of acknowledged writes; change one byte of it, and restart."""
    cluster = SteppedCluster("a", directory=directory)
    node = cluster.nodes["a"]
    results = [node.write(f"k{number}") for number in range(10)]
    cluster.advance(2.0)

    node.forceLogCompaction()
    spy_on("fsync", lambda: calls.append("fsync"))
    spy_on("fdatasync", lambda: calls.append("fdatasync"))
    cluster.advance(1.0)

    path = os.path.join(directory, "a.fullDump")
    size = os.path.getsize(path)
    with open(path, "r+b") as file:
        file.seek(size // 2)
        byte = file.read(1)[0]
        file.seek(size // 2)
        file.write(bytes((byte ^ 0x10,)))

    restarted = cluster.start("a")
    cluster.advance(2.0)
    return {
        "acknowledged": sum(answer == [0] for answer in results),
        "synced": calls,
        "starts_and_leads": restarted.leads,
        "keys_after_restart": len(restarted.data),
    }


spy_on("fork", lambda: threads_at_fork.append(threading.active_count()))
syncobj.monotonicTime = monotonic
fork_in_default_configuration()
print_result(threads_at_fork=threads_at_fork[:1], **start_on_damaged_dump())
