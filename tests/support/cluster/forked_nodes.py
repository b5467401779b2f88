"""Starts nodes and `kv` commands quickly by forking them from a server that has already imported their modules.

Importing modules is most of a process's startup time, and the tests start hundreds. A forked process behaves like any
other: it has its own session, directory, streams, arguments and environment (also as `ps` shows them), and signals end
it. Nodes come from several fork servers in turn, each with its own hash seed, so that the replicas of a cluster
iterate over sets in different orders, as they do in production.

These nodes start normally: those with other interpreter variables, those that `kv` itself starts, those of
tests/integration/cluster/test_supervisor.py, and the unmodified engine, which must not see the adapter's patches.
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

NODE_MODULES = ("kvcli.main", "kvcli.commands.serve", "kvstore.server")
NEVER_FORKED = "kvjepsen.programs.stock_server"
FORK_SERVERS = 3
# Space reserved for a child's arguments and environment, in the area that the kernel reads.
ARGV_BYTES = 16_384
MESSAGE_BYTES_MAX = 65_536
# Variables that the interpreter and its libraries read at startup.
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "MALLOC_", "SSL_")


def startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that cannot be changed after a fork. Of PYTHONPATH, only entries outside this source tree count."""
    read = {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLE_PREFIXES)}
    paths = set(read.pop("PYTHONPATH", "").split(os.pathsep)) - {"", *SOURCES.split(os.pathsep)}
    return read | {"PYTHONPATH": os.pathsep.join(sorted(paths))}


class ForkedProcess:
    """The part of subprocess.Popen that the supervisor and the harness use."""

    def __init__(self, server: "ForkServer", pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._server = server

    def poll(self) -> int | None:
        with self._server.lock:  # the kernel reports an exit status only once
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
    """A process that imports the `preloaded` modules once, and forks on request."""

    def __init__(self, preloaded: Sequence[str]) -> None:
        self.lock = threading.RLock()  # several threads start and end nodes
        self._control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(child_end.fileno()), "-" * ARGV_BYTES, *preloaded],
                env={**environment(), "KV_ROOM": "-" * ARGV_BYTES},
                pass_fds=[child_end.fileno()],
                start_new_session=True,
            )

    def request(self, request: Mapping[str, Any], *files: int) -> Any:
        with self.lock:
            socket.send_fds(self._control, [json.dumps(request).encode()], files)
            return json.loads(self._control.recv(MESSAGE_BYTES_MAX))

    def start(self, command: Sequence[str], env: Mapping[str, str], cwd: object, *streams: int) -> ForkedProcess:
        """Fork `python -m MODULE ...`. `streams` are the descriptors of its standard input, output and error."""
        return ForkedProcess(self, self.request({"command": command, "env": env, "cwd": str(cwd)}, *streams))

    def close(self) -> None:
        self._control.close()
        self._process.wait()


class ForkServerPool:
    """Replaces the `subprocess` module in kvcluster.supervisor."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        self._servers = [ForkServer(NODE_MODULES) for _ in range(FORK_SERVERS)]
        self._round_robin = itertools.cycle(self._servers)
        self._startup_variables = startup_variables(environment())

    def Popen(self, command: Sequence[str], **options: Any) -> "ForkedProcess | subprocess.Popen[bytes]":  # noqa: N802
        is_module = command[:2] == [sys.executable, "-m"] and command[2] != NEVER_FORKED
        if not is_module or startup_variables(options["env"]) != self._startup_variables:
            return subprocess.Popen(command, **options)
        server, log = next(self._round_robin), options["stderr"].fileno()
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


def serve(control: socket.socket) -> SimpleNamespace | None:
    """Serve fork and poll requests until `control` is closed. In a forked child, return the child's request."""
    while True:
        message, files, _, _ = socket.recv_fds(control, MESSAGE_BYTES_MAX, 3)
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
                return SimpleNamespace(**request, streams=files)
            for file in files:
                os.close(file)
        control.send(json.dumps(response).encode())


def set_up_child(child: SimpleNamespace) -> None:
    """Give this forked process the session, directory, streams, environment and arguments that Popen would."""
    os.setsid()
    os.chdir(child.cwd)
    for target, source in enumerate(child.streams):
        os.dup2(source, target)
        os.close(source)
    # The inherited stream objects remember whether the fork server's own files were seekable or terminals.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old, mode, buffering = getattr(sys, name), "w" if number else "r", 1 if name == "stderr" else -1
        setattr(sys, name, os.fdopen(number, mode, buffering, old.encoding, old.errors, closefd=False))
    os.environ.clear()
    os.environ.update(child.env)
    with open("/proc/self/stat", "rb") as file:
        addresses = [int(address) for address in file.read().rpartition(b")")[2].split()[45:49]]
    overwrite_strings(child.command, *addresses[:2])
    overwrite_strings([f"{name}={value}" for name, value in child.env.items()], *addresses[2:])
    sys.argv = child.command[2:]  # runpy replaces the module name with its path


def overwrite_strings(words: Sequence[str], start: int, end: int) -> None:
    """Overwrite the memory from which the kernel reads this process's arguments or environment."""
    data = os.fsencode("".join(f"{word}\0" for word in words))
    assert len(data) <= end - start, "ARGV_BYTES is too small"
    ctypes.memmove(start, data.ljust(end - start, b"\0"), end - start)


def main() -> None:
    gc.disable()
    for module in sys.argv[3:]:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    child = serve(socket.socket(fileno=int(sys.argv[1])))
    if child is not None:
        set_up_child(child)
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
