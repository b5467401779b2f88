"""Starts Python programs quickly by forking them from a server that has already imported their modules.

Importing modules is most of a process's startup time, and the tests start hundreds. A forked process behaves like any
other: it has its own session, directory, streams, arguments and environment (also as `ps` shows them), and signals end
it. Variables that the interpreter reads at startup, such as PYTHONPATH, keep the server's values.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from tests.support.commands import environment

# Space reserved for a child's arguments and environment, in the area that the kernel reads.
ARGV_BYTES = 16_384
MESSAGE_BYTES_MAX = 65_536
RUN_S_MAX = 60.0


class ForkedProcess:
    """The part of subprocess.Popen that the supervisor and the harness use."""

    def __init__(self, server: ForkServer, pid: int) -> None:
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

    def run(
        self,
        module: str,
        arguments: Sequence[str | bytes],
        *,
        env: Mapping[str, str],
        cwd: object = ".",
        stdin: bytes = b"",
    ) -> subprocess.CompletedProcess[bytes]:
        """Run `python -m MODULE ARGUMENTS` with pipes as its streams, as `subprocess.run` would."""
        command = [sys.executable, "-m", module, *map(os.fsdecode, arguments)]
        child_in, to_child = os.pipe()
        from_out, child_out = os.pipe()
        from_err, child_err = os.pipe()
        process = self.start(command, env, os.path.abspath(str(cwd)), child_in, child_out, child_err)
        for descriptor in (child_in, child_out, child_err):
            os.close(descriptor)

        with ThreadPoolExecutor(4) as pool:
            pool.submit(_write_all, to_child, stdin)
            futures = pool.submit(process.wait), pool.submit(_read_all, from_out), pool.submit(_read_all, from_err)
            try:
                return subprocess.CompletedProcess(command, *(future.result(RUN_S_MAX) for future in futures))
            except BaseException:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # its children too, which may hold the pipes open
                raise

    def close(self) -> None:
        self._control.close()
        self._process.wait()


def _write_all(descriptor: int, data: bytes) -> None:
    with suppress(BrokenPipeError), open(descriptor, "wb") as pipe:
        pipe.write(data)


def _read_all(descriptor: int) -> bytes:
    with open(descriptor, "rb") as pipe:
        return pipe.read()


def serve(control: socket.socket) -> SimpleNamespace | None:
    """Serve fork and poll requests until `control` is closed. In a forked child, return the child's request."""
    while True:
        message, files, _, _ = socket.recv_fds(control, MESSAGE_BYTES_MAX, maxfds=3)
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
        old = getattr(sys, name)
        mode = "w" if number else "r"
        buffering = 1 if name == "stderr" else -1
        setattr(sys, name, os.fdopen(number, mode, buffering, old.encoding, old.errors, closefd=False))

    os.environ.clear()
    os.environ.update(child.env)

    # These four fields are arg_start, arg_end, env_start and env_end: see proc(5).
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
