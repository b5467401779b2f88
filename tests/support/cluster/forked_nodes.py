"""Starts cluster nodes quickly, from fork servers that have already imported their modules.

Nodes come from several fork servers in turn, each with its own hash seed, so that the replicas of a cluster iterate
over sets in different orders, as they do in production.

These nodes start normally: those with other interpreter variables, those that `kv` itself starts, those of
tests/integration/cluster/test_supervisor.py, and the unmodified library, which must not see the adapter's patches.
"""

import itertools
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from kvcluster import supervisor
from tests.support.commands import SOURCES, environment
from tests.support.fork_server import ForkedProcess, ForkServer

NODE_MODULES = ("kvcli.main", "kvcli.commands.serve", "kvstore.server")
NEVER_FORKED = "kvjepsen.programs.stock_server"
FORK_SERVERS = 3
# Variables that the interpreter and its libraries read at startup.
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "MALLOC_", "SSL_")


def startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment variables that cannot be changed after a fork.

    Only PYTHONPATH entries outside this source tree count.
    """
    variables = {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLE_PREFIXES)}
    variables.pop("PYTHONUNBUFFERED", None)  # containers often set it, and `environment` leaves it out
    paths = set(variables.pop("PYTHONPATH", "").split(os.pathsep)) - {"", *SOURCES.split(os.pathsep)}
    return variables | {"PYTHONPATH": os.pathsep.join(sorted(paths))}


class ForkServerPool:
    """Replaces the `subprocess` module in kvcluster.supervisor."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        self._servers = [ForkServer(NODE_MODULES) for _ in range(FORK_SERVERS)]
        self._round_robin = itertools.cycle(self._servers)
        self._startup_variables = startup_variables(environment())

    def Popen(self, command: Sequence[str], **options: Any) -> ForkedProcess | subprocess.Popen[bytes]:  # noqa: N802
        is_module = command[:2] == [sys.executable, "-m"] and command[2] != NEVER_FORKED
        if not is_module or startup_variables(options["env"]) != self._startup_variables:
            return subprocess.Popen(command, **options)

        server = next(self._round_robin)
        log = options["stderr"].fileno()
        with open(os.devnull, "rb") as devnull:
            return server.start(command, options["env"], options["cwd"], devnull.fileno(), log, log)

    def close(self) -> None:
        for server in self._servers:
            server.close()


@contextmanager
def forked_nodes() -> Iterator[None]:
    """Within the block, clusters started by this process fork their nodes."""
    pool = ForkServerPool()
    try:
        with mock.patch.object(supervisor, "subprocess", pool):
            yield
    finally:
        pool.close()
