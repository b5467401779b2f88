"""`kv` with a bug, and ready to be given orders: `python -m kvjepsen.programs.mutant_server serve ...`, with KV_MUTANT
naming it.
"""

import os
import runpy
import sys
from typing import Final

from kvjepsen import held_disk
from kvjepsen.mutants import odds, servers
from kvjepsen.programs import fault_agent
from kvstore.workers import pool

PROGRAM: Final = "kvjepsen.programs.mutant_server"
VARIABLE: Final = "KV_MUTANT"
_AS_WORKER: Final = "worker"


def main() -> None:
    """One node, or a worker of it, with the bug that the environment names."""
    held_disk.install_if_wanted()  # first, so that an fsync which the bug skips is this disk's
    mutants = odds.MUTANTS | {name: mutant for name, (mutant, _) in servers.MUTANTS.items()}
    with mutants[os.environ[VARIABLE]]():
        if sys.argv[1:2] == [_AS_WORKER]:
            runpy.run_module("kvstore.workers", run_name="__main__")
        else:
            pool.ARGUMENTS = ("-m", PROGRAM, _AS_WORKER)
            fault_agent.main()


if __name__ == "__main__":
    main()
