"""The CPU time of one `kv get`, as a whole process: `python -m tests.bench.startup`. Python by itself, and with the
libraries that `kv` imports, is measured beside it in each round.
"""

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from kvcluster import lifecycle
from kvstore.client import Client
from tests.bench.table import markdown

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
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as home:
        directory = Path(home) / "cluster"
        try:
            cluster = lifecycle.bring_up(directory, 1)
            with Client(cluster.endpoints) as client:
                client.put("key", "value")
            environment = {**os.environ, "KV_ENDPOINTS": cluster.endpoints[0]}
            environment.pop("PYTHONDONTWRITEBYTECODE", None)
            run_cpu_s(COMMANDS["`kv get`"], environment)  # compiles what an installation has compiled
            rounds = [[run_cpu_s(command, environment) for command in COMMANDS.values()] for _ in range(options.rounds)]
        finally:
            lifecycle.end(directory, keep=False)
    rows = [
        [title, f"{statistics.median(each_s):.3f} ({min(each_s):.3f} to {max(each_s):.3f})"]
        for title, each_s in zip(COMMANDS, zip(*rounds, strict=True), strict=True)
    ]
    print(markdown(["", "CPU, s"], rows))


if __name__ == "__main__":
    main()
