"""What pipelined Redis writes cost, compared with a plain SET and with Redis.

    python -m tests.bench.pipelines [--rounds 5] [--commands 20480]

`redis-benchmark -c 4 -P 64` loads the leader of three nodes, and Redis with `appendfsync always` and one replica.
"""

import argparse
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Final

from tests.bench.generators import redis_benchmark
from tests.bench.jobs import kvstore, redis_with_replica
from tests.bench.support import markdown
from tests.bench.support.processes import Meter
from tests.bench.support.workloads import VALUE_BYTES, Workload

WORKLOAD: Final = Workload("put", clients=4, pipeline=64)
COMMANDS: Final = {
    "SET": "SET string:__rand_int__ {value}",
    "SET ... EX": "SET expiring:__rand_int__ {value} EX 3600",
    "HSET": "HSET hash:__rand_int__ field {value}",
    "RPUSH": "RPUSH list {value}",
    "INCR": "INCR counter:__rand_int__",
    "XADD": "XADD stream * field {value}",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--commands", type=int, default=20_480, help="of each kind in each round")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    cpu_us: dict[tuple[str, str], list[float]] = defaultdict(list)
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as name, kvstore(Path(name)) as ours, redis_with_replica(Path(name)) as theirs:
        for _ in range(options.rounds):
            for title, command in COMMANDS.items():
                words = command.format(value="v" * VALUE_BYTES).split()
                for system in (ours, theirs):
                    meter = Meter(system.pids)
                    result = redis_benchmark.run(WORKLOAD, system.url.removeprefix("redis://"), options.commands, words)
                    cpu_us[system.name, title].append(1e6 * meter.read().servers_s / result.operations)
                    rates[system.name, title].append(result.operations / result.seconds)

    rows = []
    for title in COMMANDS:
        our_us = cpu_us[ours.name, title]
        set_us = cpu_us[ours.name, "SET"]
        our_cells = [markdown.median(rates[ours.name, title]), markdown.median(our_us), markdown.median(set_us)]
        their_cells = [markdown.median(rates[theirs.name, title]), markdown.median(cpu_us[theirs.name, title], 1)]
        rows.append([f"`{title}`", *our_cells, markdown.ratio(our_us, set_us), *their_cells])

    header = ["", "commands/s", "CPU of all nodes, us", "of a `SET`", "ratio", f"{theirs.name}: commands/s", "CPU, us"]
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{markdown.table(header, rows)}", options.page, "pipelines")


if __name__ == "__main__":
    main()
