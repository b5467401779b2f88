"""A single node acknowledges writes, and is killed while it compacts its log after a dump."""

import sys
from pathlib import Path
from typing import Any

import pysyncobj.journal

from regressions.stock.stepped_cluster import Killed, SteppedCluster, print_result

journal: Any = pysyncobj.journal

write = journal.ResizableFile.write
delete_entries = journal.FileJournal.deleteEntriesTo


def run(directory: Path, writes_before_kill: int) -> dict[str, Any]:
    """Run the scenario.

    Return the acknowledged writes, those present after the restart, and whether the kill happened.
    """
    directory.mkdir()
    writes_left = [writes_before_kill]

    def killing_write(self: Any, offset: int, values: bytes) -> None:
        if writes_left[0] == 0:
            raise Killed
        writes_left[0] -= 1
        write(self, offset, values)

    def killing_cut(self: Any, entries: int) -> None:
        journal.ResizableFile.write = killing_write
        delete_entries(self, entries)

    cluster = SteppedCluster("a", directory=str(directory))
    node = cluster.nodes["a"]
    results = [node.write(f"dumped-{number}") for number in range(5)]
    cluster.advance(2.0)
    results += [node.write(f"later-{number}") for number in range(5)]

    node.forceLogCompaction()
    journal.FileJournal.deleteEntriesTo = killing_cut
    try:
        cluster.advance(1.0)
        killed = False
    except Killed:
        killed = True
    journal.FileJournal.deleteEntriesTo = delete_entries
    journal.ResizableFile.write = write

    restarted = cluster.start("a")
    cluster.advance(2.0)
    acknowledged = sum(answer == [0] for answer in results)
    return {"killed": killed, "acknowledged": acknowledged, "lost": acknowledged - len(restarted.data)}


runs: list[dict[str, Any]] = []
while not runs or runs[-1]["killed"]:
    runs.append(run(Path(sys.argv[1]) / str(len(runs)), len(runs)))
print_result(runs=runs)
