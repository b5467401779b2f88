"""How much memory and disk a node returns after all keys were deleted and the history was compacted.

    python -m tests.bench.reclaim [--kv OTHER_RELEASE/bin/kv]

Prints MiB of resident memory and of the data directory: empty, full, and some seconds after the compaction.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Final

from kvcluster.supervisor import PROGRAM, Cluster
from kvcluster.topology import Topology
from kvstore.client import Client, Delete, Put
from tests.bench.support.nodes import disk_mib, resident_mib

DATA_SETS: Final = ((3_000, 100_000), (300_000, 100))  # number of keys, bytes per value
BATCH_BYTES: Final = 1 << 20
SETTLE_S: Final = 6.0


def measure(program: str, directory: Path, keys: int, value_bytes: int) -> dict[str, tuple[float, float]]:
    """The MiB of memory and disk space that a node uses when empty, when full, and after the compaction."""
    topology = Topology.create(directory, 1)
    topology.directory.mkdir()
    topology.save()
    cluster = Cluster(topology, program=program)

    names = [b"key/%07d" % number for number in range(keys)]
    step = min(2_000, BATCH_BYTES // value_bytes)
    batches = [names[start : start + step] for start in range(0, keys, step)]

    try:
        cluster.up()
        stages = {"empty": (resident_mib(cluster)[0], disk_mib(cluster)[0])}
        with Client(topology.endpoints, timeout_s=60) as client:
            for batch in batches:
                client.batch([Put(name, os.urandom(value_bytes)) for name in batch])
            stages["full"] = resident_mib(cluster)[0], disk_mib(cluster)[0]

            for batch in batches:
                client.batch([Delete(name) for name in batch])
            assert client.range(prefix="key/", limit=1).count == 0
            client.compact(client.cluster().revision)
        time.sleep(SETTLE_S)
        stages["after"] = resident_mib(cluster)[0], disk_mib(cluster)[0]
    finally:
        cluster.down()
    return stages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kv", default=PROGRAM)
    program = parser.parse_args().kv

    for keys, value_bytes in DATA_SETS:
        with tempfile.TemporaryDirectory() as directory:
            stages = measure(program, Path(directory) / "cluster", keys, value_bytes)
        summary = "; ".join(
            f"{stage}: memory {memory:.0f}, disk {disk:.0f}" for stage, (memory, disk) in stages.items()
        )
        print(f"{keys:,} values of {value_bytes:,} bytes. {summary}", flush=True)


if __name__ == "__main__":
    main()
