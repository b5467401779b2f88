"""`kv` postpones the first garbage collection; a long-running command collects as usual."""

import subprocess
import sys

from tests.support.commands import environment

PROGRAM = """
import gc, sys
from kvcli.__main__ import main

def collections():
    return sum(generation["collections"] for generation in gc.get_stats())

gc.collect()
usual, before = gc.get_threshold(), collections()
sys.argv = ["kv", "get", "--help"]
try:
    main()
except SystemExit as end:
    import kvstore.client._http.pool
    print(end.code, collections() - before, file=sys.stderr)
kept = [[] for _ in range(400_000)]
print(gc.get_threshold() == usual, gc.callbacks, file=sys.stderr)
"""


def test_garbage_collection_runs_only_for_long_commands() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment(), capture_output=True, text=True, timeout=120, check=False
    )
    assert done.stderr == "0 0\nTrue []\n"
