"""One bit of an acknowledged write changes in the journal of a node."""

import sys
from pathlib import Path

from regressions.stock.stepped_cluster import SteppedCluster, print_result

cluster = SteppedCluster("a", directory=sys.argv[1])
results = cluster.nodes["a"].write("k", "a value that was acknowledged")
cluster.advance(2.0)

path = Path(sys.argv[1], "a.journal")
data = bytearray(path.read_bytes())
data[data.index(b"acknowledged")] ^= 0x02
path.write_bytes(data)

restarted = cluster.start("a")
cluster.advance(2.0)
print_result(acknowledged=results == [0], starts_and_leads=restarted.leads, reads=restarted.data["k"])
