"""Starts cluster nodes quickly by forking them from a process that has already imported their modules.

Most of what starting a node costs is loading its modules, and the tests start hundreds. A node from here is a process
like any other: in its own session and folder, with its own log, arguments and variables, also as `ps` shows them, and
ended by signals. There are several origins, each with a hash seed of its own, and they take turns, so that the replicas
of a cluster differ in the order of their sets as they do elsewhere.

What has other variables for the interpreter is started as usual. So is everything that starts `kv` itself, every node
of tests/integration/cluster/test_supervisor.py, and the published engine, which must not meet what our adapter changes
in it.
"""

import ctypes
import gc
import importlib
import itertools
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvcluster import supervisor
from tests.support.commands import SOURCES, environment

PRELOADED_MODULES = ("kvcli.main", "kvcli.commands.serve", "kvstore.server")
NEVER_FORKED = "kvjepsen.programs.stock_server"
FORK_SERVERS = 3
# Room for the arguments and variables of a node, where the kernel looks for them.
ARGV_BYTES = 16_384
MESSAGE_BYTES_MAX = 65_536
# What an interpreter and its libraries read while they start.
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "MALLOC_", "SSL_")


def startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """What of `environment` an origin cannot make good. Of the path for modules, that is what these sources lack."""
    read = {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLE_PREFIXES)}
    paths = set(read.pop("PYTHONPATH", "").split(os.pathsep)) - {"", *SOURCES.split(os.pathsep)}
    return read | {"PYTHONPATH": os.pathsep.join(sorted(paths))}


class ForkedProcess:
    """As much of subprocess.Popen as the supervisor and the harness use."""

    def __init__(self, server: "ForkServer", pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._server = server

    def poll(self) -> int | None:
        with self._server.lock:  # the kernel tells it once
            if self.returncode is None:
                self.returncode = self._server.request({"poll": self.pid})
            return self.returncode

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        while (status := self.poll()) is None:
            time.sleep(0.01)
        return status


class ForkServer:
    """A process that has imported everything, and forks on request."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # several threads start and end nodes
        self._control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(child_end.fileno()), "-" * ARGV_BYTES],
                env={**environment(), "KV_ROOM": "-" * ARGV_BYTES},
                pass_fds=[child_end.fileno()],
                start_new_session=True,
            )

    def request(self, request: Mapping[str, Any], *files: int) -> Any:
        with self.lock:
            socket.send_fds(self._control, [json.dumps(request).encode()], files)
            return json.loads(self._control.recv(MESSAGE_BYTES_MAX))

    def close(self) -> None:
        self._control.close()
        self._process.wait()


class ForkServerPool:
    """Takes the place of `subprocess` in kvcluster.supervisor."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        self._servers = [ForkServer() for _ in range(FORK_SERVERS)]
        self._round_robin = itertools.cycle(self._servers)
        self._startup_variables = startup_variables(environment())

    def Popen(self, command: Sequence[str], **options: Any) -> "ForkedProcess | subprocess.Popen[bytes]":  # noqa: N802
        is_module = command[:2] == [sys.executable, "-m"] and command[2] != NEVER_FORKED
        if not is_module or startup_variables(options["env"]) != self._startup_variables:
            return subprocess.Popen(command, **options)
        server, log = next(self._round_robin), options["stderr"]
        request = {"command": command, "env": options["env"], "cwd": str(options["cwd"])}
        return ForkedProcess(server, server.request(request, log.fileno()))

    def close(self) -> None:
        for server in self._servers:
            server.close()


@contextmanager
def forked_nodes() -> Iterator[None]:
    """While this lasts, the clusters of this process get their nodes from here."""
    pool = ForkServerPool()
    try:
        with mock.patch.object(supervisor, "subprocess", pool):
            yield
    finally:
        pool.close()


def serve(control: socket.socket) -> SimpleNamespace | None:
    """Answers until nobody asks any more; in a new process, what it is to be."""
    while True:
        message, files, _, _ = socket.recv_fds(control, MESSAGE_BYTES_MAX, 1)
        if not message:
            return None
        request = json.loads(message)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        else:
            response = os.fork()
            if response == 0:
                control.close()
                return SimpleNamespace(**request, log=files[0])
            os.close(files[0])
        control.send(json.dumps(response).encode())


def set_up_child(node: SimpleNamespace) -> None:
    """Makes this process what Popen would have made."""
    os.setsid()
    os.chdir(node.cwd)
    devnull = os.open(os.devnull, os.O_RDONLY)
    for source, target in ((devnull, 0), (node.log, 1), (node.log, 2)):
        os.dup2(source, target)
    os.close(devnull)
    os.close(node.log)
    os.environ.clear()
    os.environ.update(node.env)
    with open("/proc/self/stat", "rb") as file:
        addresses = [int(address) for address in file.read().rpartition(b")")[2].split()[45:49]]
    overwrite_strings(node.command, *addresses[:2])
    overwrite_strings([f"{name}={value}" for name, value in node.env.items()], *addresses[2:])
    sys.argv = node.command[2:]  # the name of the module, where its file will stand


def overwrite_strings(words: Sequence[str], start: int, end: int) -> None:
    """Puts them where the kernel reads the arguments, or the variables, of this process."""
    shown = "".join(f"{word}\0" for word in words).encode()
    assert len(shown) <= end - start, "ARGV_BYTES is too small"
    ctypes.memmove(start, shown.ljust(end - start, b"\0"), end - start)


def main() -> None:
    gc.disable()
    for module in PRELOADED_MODULES:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    node = serve(socket.socket(fileno=int(sys.argv[1])))
    if node is not None:
        set_up_child(node)
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
