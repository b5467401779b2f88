"""Process identities that survive the reuse of pids.

The kernel reuses pids. Together with the boot id and the start time (field 22 of /proc/PID/stat), a pid identifies one
process for ever, so a reused pid is never signalled. Signals go through a pidfd that is opened before the identity is
checked, so the pid cannot be reused in between. Where pidfds are unavailable, signals are sent right after the check.

Without /proc, as on macOS, `ps` gives the state and the start time. That is a date, so it needs no boot id.
"""

import calendar
import email.utils
import errno
import os
import select
import signal
import subprocess
import time
from pathlib import Path
from typing import Final, Literal, NamedTuple

State = Literal["running", "paused", "dead"]

_POLL_S: Final = 0.02
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_HAS_PROC: Final = _BOOT_ID.exists()


class Process(NamedTuple):
    """The identity of a process: its `pid`, its start time (`started`, in clock ticks since boot) and the boot id
    (`boot`). Without /proc, they are seconds since 1970 and "".
    """

    pid: int
    started: int
    boot: str


class _Stat(NamedTuple):
    state_letter: str  # Z, X or x: has exited. T or t: stopped
    started: int


def identify(pid: int) -> Process | None:
    """The identity of the process that currently has `pid`; None if there is no such process."""
    stat = _read_stat(pid)
    return None if stat is None else Process(pid, stat.started, boot_id())


def state(process: Process) -> State:
    """The state of `process`. A zombie counts as dead."""
    stat = _read_stat(process.pid)
    if stat is None or stat.started != process.started or process.boot != boot_id() or stat.state_letter in "ZXx":
        return "dead"
    return "paused" if stat.state_letter in "Tt" else "running"


def working_directory(process: Process) -> Path | None:
    """A path that leads to the working directory of `process`; None if it has ended, or the system does not say."""
    if state(process) == "dead":
        return None
    if _HAS_PROC:
        return Path(f"/proc/{process.pid}/cwd")

    command = ["lsof", "-a", "-p", str(process.pid), "-d", "cwd", "-Fn"]
    env = {"PATH": "/usr/sbin:/usr/bin", "LC_ALL": "en_US.UTF-8"}  # in the C locale, it escapes all but ASCII
    try:
        output = subprocess.run(command, env=env, capture_output=True, start_new_session=True).stdout
    except FileNotFoundError:
        return None
    return next((Path(os.fsdecode(line[1:])) for line in output.splitlines() if line.startswith(b"n")), None)


def send(process: Process, signum: signal.Signals) -> bool:
    """Send the signal `signum` to `process`. Returns False if the process has ended. A new process that has reused its
    pid is not signalled.
    """
    if not _has_pidfds():
        try:
            if alive := state(process) != "dead":
                os.kill(process.pid, signum)
        except ProcessLookupError:
            return False
        return alive

    fd = _open_pidfd(process)
    if fd is None:
        return False
    try:
        signal.pidfd_send_signal(fd, signum)
    except ProcessLookupError:
        return False
    finally:
        os.close(fd)
    return True


def wait_dead(process: Process, timeout_s: float) -> bool:
    """Wait until `process` has ended. False if it has not within `timeout_s`."""
    if not _has_pidfds():
        deadline = time.monotonic() + timeout_s
        while state(process) != "dead" and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return state(process) == "dead"

    fd = _open_pidfd(process)
    if fd is None:
        return True
    try:
        poller = select.poll()
        poller.register(fd, select.POLLIN)
        return bool(poller.poll(max(0, round(timeout_s * 1000))))
    finally:
        os.close(fd)


def _has_pidfds() -> bool:
    """Whether pidfds work. conda-forge builds its Python without them, and some containers forbid the system call."""
    if not hasattr(os, "pidfd_open") or not hasattr(signal, "pidfd_send_signal"):
        return False
    try:
        os.close(os.pidfd_open(os.getpid()))
    except OSError as error:
        return error.errno not in (errno.ENOSYS, errno.EPERM)
    return True


def _open_pidfd(process: Process) -> int | None:
    try:
        fd = os.pidfd_open(process.pid)
    except OSError:
        # Not only ESRCH: if a thread has the pid now, the error is EINVAL or ENOENT, depending on the kernel.
        if state(process) == "dead":
            return None
        raise
    if state(process) == "dead":
        os.close(fd)
        return None
    return fd


def _read_stat(pid: int) -> _Stat | None:
    """The state letter and start time of `pid`, from /proc/PID/stat. The command name, which precedes them in that
    file, may contain parentheses.
    """
    if not _HAS_PROC:
        return _run_ps(pid)
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return None
    state_letter, threads, started = fields[0], int(fields[17]), int(fields[19])  # fields 3, 20 and 22 in proc(5)

    # The state is that of the main thread. Until the others have exited too, the process holds its locks and ports,
    # and has no exit status.
    if state_letter == "Z" and threads > 1:
        state_letter = "R"
    return _Stat(state_letter, started)


def _run_ps(pid: int) -> _Stat | None:
    """As `_read_stat`, with options that the ps of BSD and of Linux share."""
    output = subprocess.run(
        ["/bin/ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)],
        env={"LC_ALL": "C", "TZ": "UTC0"},
        capture_output=True,
        text=True,
        start_new_session=True,  # if Ctrl-C ended it, a live process would look dead
    ).stdout.strip()
    if not output:
        return None
    started = email.utils.parsedate(output.partition(" ")[2])  # unlike strptime, it ignores this program's locale
    return _Stat(output[0], 0 if started is None else calendar.timegm(started))  # a zombie may have no start time


def boot_id() -> str:
    """The id of this boot of the machine; "" without /proc."""
    return _BOOT_ID.read_text().strip() if _HAS_PROC else ""
