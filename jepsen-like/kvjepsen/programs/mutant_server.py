"""`kv` with the mutant that KV_MUTANT names: `python -m kvjepsen.programs.mutant_server serve ...`.

It also accepts the commands of kvjepsen.programs.fault_agent.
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
ENV_VARIABLE: Final = "KV_MUTANT"
_WORKER_ARGUMENT: Final = "worker"


def main() -> None:
    """Run a node, or one of its workers, with the mutant that the environment names."""
    held_disk.install_if_enabled()  # first, so that a mutant that skips an fsync skips the held disk's sync
    mutants = odds.MUTANTS | {name: mutant for name, (mutant, _) in servers.MUTANTS.items()}
    with mutants[os.environ[ENV_VARIABLE]]():
        if sys.argv[1:2] == [_WORKER_ARGUMENT]:
            runpy.run_module("kvstore.workers", run_name="__main__")
        else:
            pool.ARGUMENTS = ("-m", PROGRAM, _WORKER_ARGUMENT)
            fault_agent.main()


if __name__ == "__main__":
    main()
