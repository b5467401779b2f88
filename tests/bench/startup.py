"""The CPU time of one `kv get` process, compared with that of starting Python and of importing `kv`'s libraries.

python -m tests.bench.startup [--rounds 21]
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from kvstore.client import Client
from tests.bench.support import markdown, nodes

COMMANDS: Final = {
    "Python": (sys.executable, "-c", "pass"),
    "Python with its libraries": (sys.executable, "-c", "import asyncio, click, httptools"),
    "`kv get`": (str(Path(sys.executable).with_name("kv")), "get", "key"),
}


def run_cpu_s(command: tuple[str, ...], environment: dict[str, str]) -> float:
    """User and system time of one run."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    options = parser.parse_args()

    with (
        tempfile.TemporaryDirectory(prefix="kv-bench-") as home,
        nodes.running_cluster(Path(home) / "kv", size=1) as cluster,
    ):
        with Client(cluster.endpoints) as client:
            client.put("key", "value")

        environment = {**os.environ, "KV_ENDPOINTS": cluster.endpoints[0]}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        run_cpu_s(COMMANDS["`kv get`"], environment)  # writes the bytecode, as an installation does
        rounds = [[run_cpu_s(command, environment) for command in COMMANDS.values()] for _ in range(options.rounds)]

    by_command = zip(COMMANDS, zip(*rounds, strict=True), strict=True)
    print(
        markdown.table(
            ["", "CPU, s"], [[title, markdown.median_and_range(cpu_s, digits=3)] for title, cpu_s in by_command]
        )
    )


if __name__ == "__main__":
    main()
