"""A `kv` that at SIGUSR1 spends seconds in one builtin call, as the resize of a dict with millions of keys does.

No signal handler and no other thread runs meanwhile. Afterwards it creates the file DONE_FILE in its working directory.
"""

import runpy
import signal
import time
from pathlib import Path

from kvcluster.supervisor import PROGRAM as KV

PROGRAM = "tests.support.programs.stalling_node"
DONE_FILE = "stalled"
STALL_S = 6.0


def stall(_signal, _frame):
    # This loop runs entirely in C. A loop in Python would let signal handlers and other threads run.
    any(map((time.monotonic() + STALL_S).__lt__, iter(time.monotonic, None)))
    Path(DONE_FILE).touch()


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, stall)
    runpy.run_module(KV, run_name="__main__")
