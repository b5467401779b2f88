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

LOADED = ("kvcli.main", "kvcli.commands.serve", "kvstore.server")
NOT_BESIDE_THEM = "kvjepsen.programs.stock_server"
ORIGINS = 3
# Room for the arguments and variables of a node, where the kernel looks for them.
ROOM_BYTES = 16_384
MESSAGE_BYTES_MAX = 65_536
# What an interpreter and its libraries read while they start.
READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "SSL_")


def read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    """What of `environment` an origin cannot make good. Of the path for modules, that is what these sources lack."""
    read = {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}
    paths = set(read.pop("PYTHONPATH", "").split(os.pathsep)) - {"", *SOURCES.split(os.pathsep)}
    return read | {"PYTHONPATH": os.pathsep.join(sorted(paths))}


class Forked:
    """As much of subprocess.Popen as the supervisor and the harness use."""

    def __init__(self, origin: "Origin", pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._origin = origin

    def poll(self) -> int | None:
        with self._origin.lock:  # the kernel tells it once
            if self.returncode is None:
                self.returncode = self._origin.ask({"poll": self.pid})
            return self.returncode

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        while (status := self.poll()) is None:
            time.sleep(0.01)
        return status


class Origin:
    """A process that has imported everything, and forks on request."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # several threads start and end nodes
        self._ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno()), "-" * ROOM_BYTES],
                env={**environment(), "KV_ROOM": "-" * ROOM_BYTES},
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )

    def ask(self, question: Mapping[str, Any], *files: int) -> Any:
        with self.lock:
            socket.send_fds(self._ours, [json.dumps(question).encode()], files)
            return json.loads(self._ours.recv(MESSAGE_BYTES_MAX))

    def close(self) -> None:
        self._ours.close()
        self._process.wait()


class Origins:
    """Takes the place of `subprocess` in kvcluster.supervisor."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        self._origins = [Origin() for _ in range(ORIGINS)]
        self._turns = itertools.cycle(self._origins)
        self._made_with = read_at_start(environment())

    def Popen(self, command: Sequence[str], **how: Any) -> "Forked | subprocess.Popen[bytes]":  # noqa: N802
        is_module = command[:2] == [sys.executable, "-m"] and command[2] != NOT_BESIDE_THEM
        if not is_module or read_at_start(how["env"]) != self._made_with:
            return subprocess.Popen(command, **how)
        origin, log = next(self._turns), how["stderr"]
        wanted = {"command": command, "env": how["env"], "cwd": str(how["cwd"])}
        return Forked(origin, origin.ask(wanted, log.fileno()))

    def close(self) -> None:
        for origin in self._origins:
            origin.close()


@contextmanager
def forked_nodes() -> Iterator[None]:
    """While this lasts, the clusters of this process get their nodes from here."""
    origins = Origins()
    try:
        with mock.patch.object(supervisor, "subprocess", origins):
            yield
    finally:
        origins.close()


def serve(door: socket.socket) -> SimpleNamespace | None:
    """Answers until nobody asks any more; in a new process, what it is to be."""
    while True:
        message, files, _, _ = socket.recv_fds(door, MESSAGE_BYTES_MAX, 1)
        if not message:
            return None
        question = json.loads(message)
        if "poll" in question:
            pid, status = os.waitpid(question["poll"], os.WNOHANG)
            answer = os.waitstatus_to_exitcode(status) if pid else None
        else:
            answer = os.fork()
            if answer == 0:
                door.close()
                return SimpleNamespace(**question, log=files[0])
            os.close(files[0])
        door.send(json.dumps(answer).encode())


def become(node: SimpleNamespace) -> None:
    """Makes this process what Popen would have made."""
    os.setsid()
    os.chdir(node.cwd)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for source, target in ((nothing, 0), (node.log, 1), (node.log, 2)):
        os.dup2(source, target)
    os.close(nothing)
    os.close(node.log)
    os.environ.clear()
    os.environ.update(node.env)
    with open("/proc/self/stat", "rb") as file:
        places = [int(place) for place in file.read().rpartition(b")")[2].split()[45:49]]
    show(node.command, *places[:2])
    show([f"{name}={value}" for name, value in node.env.items()], *places[2:])
    sys.argv = node.command[2:]  # the name of the module, where its file will stand


def show(words: Sequence[str], start: int, end: int) -> None:
    """Puts them where the kernel reads the arguments, or the variables, of this process."""
    shown = "".join(f"{word}\0" for word in words).encode()
    assert len(shown) <= end - start, "ROOM_BYTES is too small"
    ctypes.memmove(start, shown.ljust(end - start, b"\0"), end - start)


def main() -> None:
    gc.disable()
    for module in LOADED:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    node = serve(socket.socket(fileno=int(sys.argv[1])))
    if node is not None:
        become(node)
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
