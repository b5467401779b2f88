"""Starts and stops the server processes of a benchmark, and measures their CPU time and memory. Linux only."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvfleet.process.shim import descendants

CORES = os.cpu_count() or 1

_STOP_S_MAX = 10.0
_READY_S_MAX = 60.0
_POLL_S = 0.02


class NotAvailable(Exception):
    """A measurement cannot be made on this machine. The message says why."""


class Usage(NamedTuple):
    """The CPU time that the servers have used during `seconds`."""

    seconds: float
    servers_s: float


def find_program(name: str) -> str | None:
    """The path of a program in PATH or in the `sbin` directories, or None."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


def cpu_s(pid: int) -> float:
    """User and system time of a process with all its threads."""
    # The clock ID that clock_getcpuclockid(3) returns. /proc/PID/stat has a resolution of only 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def _family_cpu_s(pid: int) -> dict[int, float]:
    """The CPU seconds, by pid, of a server and of each process that it has started, such as a busy reporter."""
    used_s = {pid: cpu_s(pid)}
    for descendant in descendants(pid)[1:]:
        with suppress(OSError):  # it has just ended
            used_s[descendant] = cpu_s(descendant)
    return used_s


def rss_mib(pid: int) -> float:
    """The resident memory of a process."""
    return _status_mib(pid, "VmRSS")


def peak_mib(pid: int) -> float:
    """The peak resident memory of a process."""
    return _status_mib(pid, "VmHWM")


def _status_mib(pid: int, field: str) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return int(next(line for line in lines if line.startswith(field)).split()[1]) / 1024


class Meter:
    """Measures the CPU time of servers and their child processes, from its creation on."""

    def __init__(self, server_pids: Sequence[int]) -> None:
        self._server_pids = list(server_pids)
        self._started = time.monotonic()
        self._servers_s = [_family_cpu_s(pid) for pid in self._server_pids]

    def read(self) -> Usage:
        """The usage so far."""
        seconds = time.monotonic() - self._started
        each_s = [
            sum(used_s - before.get(pid, 0.0) for pid, used_s in _family_cpu_s(server).items())
            for server, before in zip(self._server_pids, self._servers_s, strict=True)
        ]
        return Usage(seconds, sum(each_s))


def wait_for[T](description: str, poll: Callable[[], T | None], seconds: float = _READY_S_MAX) -> T:
    """The first result of `poll` that is not None. Raises NotAvailable after `seconds`."""
    deadline = time.monotonic() + seconds
    while (result := poll()) is None:
        if time.monotonic() > deadline:
            raise NotAvailable(f"{description} took longer than {seconds:g} s")
        time.sleep(_POLL_S)
    return result


class Servers:
    """The processes of one cluster, one for each command. Their output goes to the file `log`."""

    def __init__(self, commands: Sequence[Sequence[str]], log: Path) -> None:
        self._commands = [list(command) for command in commands]
        self._log = log
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * len(self._commands)

    def start(self, numbers: Iterable[int] | None = None) -> None:
        """Starts the servers with these numbers, or all."""
        for number in range(len(self._commands)) if numbers is None else numbers:
            with self._log.open("ab") as log:
                self._processes[number] = subprocess.Popen(
                    self._commands[number], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
                )

    def start_and_wait(self, wait_until_ready: Callable[[], object]) -> None:
        """Starts all servers, and stops them again if `wait_until_ready` raises."""
        try:
            self.start()
            wait_until_ready()
        except BaseException:
            self.stop()
            raise

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running servers. Raises NotAvailable if one has exited by itself."""
        started = [process for process in self._processes if process is not None]
        for process in started:
            if process.poll() is not None:
                raise NotAvailable(f"{process.args[0]} exited with {process.returncode}: {self.log_tail()}")
        return [process.pid for process in started]

    def kill(self, number: int) -> None:
        """Sends SIGKILL to one server and waits for its exit."""
        process = self._processes[number]
        assert process is not None
        process.kill()
        process.wait()
        self._processes[number] = None

    def stop(self) -> None:
        """Sends SIGTERM to all servers, and SIGKILL to those that do not exit in time."""
        started = [process for process in self._processes if process is not None]
        for process in started:
            process.send_signal(signal.SIGTERM)

        deadline = time.monotonic() + _STOP_S_MAX
        for process in started:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            # The whole group, because strace leaves a stopped child behind if it is ended while it starts.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._processes = [None] * len(self._commands)

    def log_tail(self) -> str:
        """The last three lines of the log, joined into one."""
        return " / ".join(self._log.read_text(errors="replace").strip().splitlines()[-3:])
