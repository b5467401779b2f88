"""Scenario: a node is killed between writing a dump and compacting its log.

It has acknowledged writes that are newer than the dump.
"""

import sys
from typing import Any

import pysyncobj.journal

from regressions.stock.stepped_cluster import Killed, SteppedCluster, print_result

journal: Any = pysyncobj.journal


def raise_killed(self: Any, entries: int) -> None:
    raise Killed


cluster = SteppedCluster("a", directory=sys.argv[1])
node = cluster.nodes["a"]
results = [node.write(f"dumped-{number}") for number in range(5)]
cluster.advance(2.0)
results += [node.write(f"later-{number}") for number in range(5)]

node.forceLogCompaction()
delete_entries = journal.FileJournal.deleteEntriesTo
journal.FileJournal.deleteEntriesTo = raise_killed
try:
    cluster.advance(1.0)
except Killed:
    at_the_kill = node.last_index()
journal.FileJournal.deleteEntriesTo = delete_entries

restarted = cluster.start("a")
last_journal_index = restarted.last_index()
cluster.tick()
acknowledged = sum(answer == [0] for answer in results)
print_result(
    acknowledged=acknowledged,
    last_index_when_killed=at_the_kill,
    last_index_in_the_journal=last_journal_index,
    last_index_after_the_first_tick=restarted.last_index(),
    lost=acknowledged - len(restarted.data),
)
