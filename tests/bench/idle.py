"""What an idle node of three costs, with all processes that it starts.

    python -m tests.bench.idle [--other OTHER/.venv/bin/kv] [--seconds 30] [--tls]

With `--other`, the cluster of another checkout runs at the same time. Memory is the proportional set size (PSS).
"""

import argparse
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvcluster.supervisor import PROGRAM
from kvfleet.process.shim import descendants
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter

NODES: Final = 3
SETTLE_S: Final = 3.0


def pss_mib(pid: int) -> float:
    """The proportional set size: resident memory, with each shared page divided among the processes that map it."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("Pss:")).split()[1]) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", type=Path, help="the program kv of another checkout")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--tls", action="store_true")
    options = parser.parse_args()

    programs = {"this checkout": PROGRAM} | ({"other": str(options.other.absolute())} if options.other else {})
    rows = []
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory, ExitStack() as stack:
        clusters = [
            stack.enter_context(nodes.running_cluster(Path(directory) / str(side), NODES, tls=options.tls, program=kv))
            for side, kv in enumerate(programs.values())
        ]
        time.sleep(SETTLE_S)

        families = [[pid for node in nodes.pids(cluster) for pid in descendants(node)] for cluster in clusters]
        meters = [Meter(nodes.pids(cluster)) for cluster in clusters]
        time.sleep(options.seconds)

        for name, pids, meter in zip(programs, families, meters, strict=True):
            usage = meter.read()
            totals = (len(pids), sum(map(pss_mib, pids)), 100 * usage.servers_s / usage.seconds)
            rows.append([name, *(f"{total / NODES:.1f}" for total in totals)])
    print(markdown.table(["for each node", "processes", "PSS, MiB", "CPU, % of a core"], rows))


if __name__ == "__main__":
    main()
