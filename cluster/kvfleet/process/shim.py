"""The shim: the parent process of a supervised service. It starts the service, logs its output, and restarts it.

    python -I -S shim.py DIRECTORY < TASK

DIRECTORY is the task's own directory. TASK is JSON, and is never written to disk because its variables may be secret.
There is one shim per service, so it imports only a small part of the standard library.

1. The holder of the lock in DIRECTORY is the task's only shim. A second shim exits at once, so an agent that does not
   know whether it has started one can safely start another.
2. A process is recorded before its program starts. Processes left behind by a killed shim are killed before anything is
   started, so the service never runs twice.
3. Output goes through a pipe that only the shim reads. The pipe outlives the agent and the service's restarts. Log
   files are rotated at the end of a line.
4. SIGTERM stops the service, then the shim. Neither is affected when the agent exits. The stop signal goes to the main
   process, which may let its workers finish; workers get it only if they are orphaned. After `stop_s` all are killed.
5. With `lease`, the service runs only until the time in the file `lease`, whatever happens to the agent.
6. The shim adopts the service's orphans, so it also finds processes that have started a session of their own. None of
   them outlives the main process for longer than rule 4 allows.
7. With `once`, the service is not restarted: the shim records its exit status, and exits.
8. On a full disk, the status and the lease are overwritten in place. If even that fails, as with copy-on-write, the
   shim exits instead of starting the service. The agent then reports the failure, so that the instance is moved.
"""

import fcntl
import json
import os
import resource
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

_LOG_FILE: Final = "log"
_STATUS_FILE: Final = "status"
_LOCK_FILE: Final = "lock"
_LEASE_FILE: Final = "lease"
_PIPE_BYTES: Final = 1 << 20
_READ_BYTES: Final = 1 << 16
_BACKOFF_S_MIN: Final = 0.5
_BACKOFF_S_MAX: Final = 60.0
_BACKOFF_RESET_AFTER_S: Final = 10.0
_MEMORY_CHECK_INTERVAL_S: Final = 1.0
_LEASE_CHECK_INTERVAL_S: Final = 0.2
_ORPHAN_CHECK_INTERVAL_S: Final = 0.2
_KILL_AGAIN_AFTER_S: Final = 1.0
_IDLE_POLL_S: Final = 3600.0
_EXIT_CANNOT_START: Final = 127
_EXIT_SIGNAL_BASE: Final = 128
_PR_SET_CHILD_SUBREAPER: Final = 36


class RotatingLog:
    """The service's output: `log`, and older parts as `log.1`, `log.2` and so on. A line is never split across files,
    unless it is longer than a file may be.
    """

    def __init__(self, path: str, bytes_max: int, files: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._files = files
        self._lost_bytes = 0
        self._at_line_end = True
        self._open()

    def write(self, data: bytes) -> None:
        """Append `data`, and rotate the file each time that it becomes full."""
        while len(data) > (room := self._bytes_max - self._size):
            # Cut at the end of the line that fills the file.
            newline = data.find(b"\n", max(0, room - 1))
            if newline != -1:
                cut = newline + 1
            elif self._size + len(data) < 2 * self._bytes_max:
                break  # a line that has not ended yet may grow the file to twice its size
            else:
                cut = len(data)  # too long even for that: the line continues in the next file
            self._append(data[:cut])
            data = data[cut:]
            self._rotate()
        if data:
            self._append(data)

    def write_shim_message(self, text: str) -> None:
        """Write a message from the shim itself to the log."""
        line_break = "" if self._at_line_end else "\n"
        self.write(f"{line_break}[agent] {text}\n".encode())

    def _open(self) -> None:
        self._fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._size = os.fstat(self._fd).st_size

    def _append(self, data: bytes) -> None:
        """Append `data`. A full disk must not stop the service: lost bytes are counted, and the count logged later."""
        rest = data
        try:
            if self._lost_bytes:
                notice = b"\n[agent] %d bytes of output are lost: the disk was full\n" % self._lost_bytes
                self._size += os.write(self._fd, notice)
                self._lost_bytes = 0
            while rest:
                written = os.write(self._fd, rest)
                self._size += written
                rest = rest[written:]
        except OSError:
            self._lost_bytes += len(rest)
        self._at_line_end = data.endswith(b"\n")

    def _rotate(self) -> None:
        try:
            if self._files == 1:
                os.unlink(self._path)
            for number in range(self._files - 1, 0, -1):
                older = f"{self._path}.{number}"
                newer = f"{self._path}.{number - 1}" if number > 1 else self._path
                if os.path.exists(newer):
                    os.rename(newer, older)

            old_fd = self._fd
            self._open()  # before the close: if this fails, the open file stays in use
            os.close(old_fd)
        except OSError:
            self._size = 0  # retry after another `bytes_max` of output


class Shim:
    """Supervises the process of one task: starts it, logs its output, restarts it and stops it. The entry point is
    `run`.

        phase         `_pid`  `_kill_at`  `_exit_code`  ends when
        waiting       0       None        None          `_start_at` is due
        running       set     None        None          `_stop` is called, or the main process exits
        stopping      set     set         None          the main process exits
        orphans left  set     set         set           the last orphan exits

    Once no process is left, `_on_exit` returns to waiting. With `_shutting_down`, the shim exits instead.
    """

    def __init__(self, directory: str, task: dict[str, Any]) -> None:
        self._directory = directory
        self._task = task
        self._log = RotatingLog(os.path.join(directory, _LOG_FILE), task["log_bytes_max"], task["log_files"])
        self._output, self._input = os.pipe()  # the service writes to `_input`, and the shim reads `_output`
        with suppress(OSError):  # the user's pipe quota is used up; a smaller pipe works too
            fcntl.fcntl(self._output, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        os.set_blocking(self._output, False)

        self._pid = 0  # of the main process; 0 once it and all its descendants have exited
        self._started_at = 0.0
        self._backoff_s = _BACKOFF_S_MIN
        self._start_at: float | None = 0.0  # when the next start is due (the first: at once); None if none is planned
        self._kill_at: float | None = None  # when SIGKILL is due: during a stop, or for the orphans of a crash
        self._shutting_down = False  # no more restarts: the shim exits after the service
        self._stop_requested = False  # SIGTERM has arrived; `_reconcile` acts on it
        self._stop_reason = ""  # why the shim itself has stopped the process
        self._exit_code: int | None = None  # the main process's exit code, kept until its descendants have exited
        self._signalled: set[int] = set()  # the orphans that have been sent the stop signal
        self._status = {
            "task": task["digest"],
            "shim": process_identity(os.getpid()),
            "process": None,  # the identity of the main process, while it runs
            "since_ms": 0,  # when the service last started, or began to wait for a restart
            "exits": 0,
            "last": "",  # why the service last ended
        }

    def run(self) -> None:
        """Supervise the service; return when it has exited and will not be restarted."""
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_reader, False)
        os.set_blocking(wakeup_writer, False)
        signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        signal.signal(signal.SIGCHLD, lambda *_: None)  # only a signal with a handler wakes the poll
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)

        poller = select.poll()
        poller.register(self._output, select.POLLIN)
        poller.register(wakeup_reader, select.POLLIN)
        while not self._shutting_down or self._pid:
            self._reconcile()
            if self._shutting_down and not self._pid:
                break
            poller.poll(self._poll_timeout_ms())
            self._copy_output()
            with suppress(BlockingIOError):
                os.read(wakeup_reader, 4096)
            self._reap()
        self._copy_output()
        self._write_status()

    def _on_sigterm(self, *_: object) -> None:
        self._stop_requested = True

    def _reconcile(self) -> None:
        """Start, stop or kill the service, as its state, lease and limits require."""
        now = time.monotonic()
        if self._stop_requested and not self._shutting_down:
            self._shut_down("stop requested")
        # Begin `stop_s` early, so that the service is gone when the lease ends.
        if self._task["lease"] and not self._shutting_down and lease_left_s(self._directory) <= self._task["stop_s"]:
            self._shut_down("its lease has expired, so this host may no longer run it")

        if self._pid:
            if self._kill_at is not None and now >= self._kill_at:
                self._kill_all()
            elif self._kill_at is None and not self._shutting_down:
                self._enforce_memory_limit()
            return

        start_is_due = self._start_at is not None and now >= self._start_at
        if start_is_due and not self._shutting_down:
            self._start()

    def _enforce_memory_limit(self) -> None:
        limit = self._task["memory_bytes_max"]
        if limit and (used := memory_bytes(self._pid, limit)) > limit:
            self._log.write_shim_message(f"uses {used >> 20} MiB of memory, more than {limit >> 20}: restarting it")
            self._stop_reason = f"exceeded its memory limit of {limit >> 20} MiB"
            self._stop()

    def _poll_timeout_ms(self) -> int:
        due_at = self._kill_at if self._pid else self._start_at
        # `due_at` is never 0.0 here: `_reconcile` has made the first start already.
        pause_s = due_at - time.monotonic() if due_at else _IDLE_POLL_S

        only_orphans_remain = self._exit_code is not None
        if only_orphans_remain:  # no signal arrives when an orphan leaves orphans of its own
            pause_s = min(pause_s, _ORPHAN_CHECK_INTERVAL_S)
        if self._pid and self._task["memory_bytes_max"]:
            pause_s = min(pause_s, _MEMORY_CHECK_INTERVAL_S)
        if self._task["lease"]:
            pause_s = min(pause_s, _LEASE_CHECK_INTERVAL_S)
        return max(0, int(pause_s * 1000) + 1)  # rounded up, so as not to wake too early

    def _shut_down(self, reason: str) -> None:
        self._log.write_shim_message(reason)
        self._shutting_down = True
        self._status["last"] = reason
        self._stop()

    def _stop(self) -> None:
        if self._pid and self._kill_at is None:
            signal_process(self._pid, self._task["stop_signal"])
            self._kill_at = time.monotonic() + self._task["stop_s"]

    def _kill_all(self) -> None:
        """Kill the service and its descendants. This is called repeatedly until no process is left, since a process may
        fork meanwhile.
        """
        signal_group(self._pid, signal.SIGKILL)
        for pid in descendants(os.getpid())[1:]:  # the first is the shim itself
            signal_process(pid, signal.SIGKILL)
        self._kill_at = time.monotonic() + _KILL_AGAIN_AFTER_S

    def _start(self) -> None:
        """Fork the service's process, record it, and only then let it execute its program (rule 2).

        Two pipes order this: the child reports `ready` once it has its own session, and waits for `go`.
        """
        ready_reader, ready_writer = os.pipe()
        go_reader, go_writer = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(go_writer)
            _restore_default_signals()
            os.setsid()
            os.write(ready_writer, b".")
            if os.read(go_reader, 1) != b".":
                os._exit(_EXIT_CANNOT_START)  # the shim died before recording this process
            execute(self._task, self._input)

        os.close(ready_writer)
        os.close(go_reader)
        os.read(ready_reader, 1)
        self._pid = pid
        self._started_at = time.monotonic()
        self._start_at = None
        self._status |= {"process": process_identity(pid), "since_ms": time.time_ns() // 1_000_000}
        if self._write_status():
            os.write(go_writer, b".")
        else:
            self._shut_down("its status cannot be written")
        os.close(ready_reader)
        os.close(go_writer)

    def _reap(self) -> None:
        """Reap the child processes that have exited. The service counts as ended once its last process has exited."""
        with suppress(ChildProcessError):
            while True:
                pid, wait_status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    break
                if pid == self._pid:
                    self._exit_code = os.waitstatus_to_exitcode(wait_status)
        if self._exit_code is None:
            return

        # Signal 0 only tests whether a process can be signalled. One that has become root cannot, and is not awaited.
        orphans = {pid for pid in children(os.getpid()) if signal_process(pid, 0)}
        if not orphans:
            signal_group(self._pid, signal.SIGKILL)
            self._on_exit(self._exit_code)
        elif self._kill_at is None:  # a crash: no leftover process may hold a port or a lock at the next start
            self._kill_all()
        else:  # the service is being stopped: each orphan gets the stop signal once (rule 4)
            for pid in orphans - self._signalled:
                signal_process(pid, self._task["stop_signal"])
            self._signalled |= orphans

    def _on_exit(self, code: int) -> None:
        """Record the end of the service, and plan its restart. A negative `code` is the signal that ended it."""
        self._copy_output()
        if code >= 0:
            ending = f"ended with status {code}"
            shell_code = code
        else:
            signal_number = -code
            ending = f"ended by {signal_name(signal_number)}"
            shell_code = _EXIT_SIGNAL_BASE + signal_number
        reason = self._stop_reason or ending

        if time.monotonic() - self._started_at >= _BACKOFF_RESET_AFTER_S:
            self._backoff_s = _BACKOFF_S_MIN

        self._pid = 0
        self._kill_at = None
        self._exit_code = None
        self._stop_reason = ""
        self._signalled = set()
        self._status["process"] = None

        if self._task.get("once") and not self._shutting_down:
            self._shutting_down = True
            self._status |= {"last": reason, "code": shell_code}
        elif self._shutting_down:
            self._log.write_shim_message(reason)
        else:
            self._log.write_shim_message(f"{reason}; starts again in {self._backoff_s:g} s")
            self._start_at = time.monotonic() + self._backoff_s
            self._backoff_s = min(2 * self._backoff_s, _BACKOFF_S_MAX)
            self._status |= {
                "exits": self._status["exits"] + 1,
                "last": reason,
                "since_ms": time.time_ns() // 1_000_000,
            }
            self._write_status()

    def _copy_output(self) -> None:
        """Copy the service's output from the pipe to the log. One call copies at most the pipe's capacity, so that
        endless output cannot block supervision.
        """
        for _ in range(_PIPE_BYTES // _READ_BYTES):
            try:
                self._log.write(os.read(self._output, _READ_BYTES))
            except BlockingIOError:
                return

    def _write_status(self) -> bool:
        """Write the status file, and return False if that fails. In that case the service must not be started, because
        a process that is not recorded could later be started a second time. The forked child that is waiting to start
        then exits by itself. There is no fsync, because the status would be stale after a power loss anyway.
        """
        path = os.path.join(self._directory, _STATUS_FILE)
        try:
            write_record(path, json.dumps(self._status).encode())
        except OSError as error:
            self._log.write_shim_message(f"{path}: {error.strerror}")
            return False
        return True


def _restore_default_signals() -> None:
    """In the forked child, undo the signal handling of the shim and of Python, which the service would inherit."""
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGTERM, signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)


def write_record(path: str, content: bytes) -> None:
    """Replace a file of less than one block, whose readers ignore trailing spaces. Raises OSError."""
    try:
        with open(path + ".new", "wb") as new:
            new.write(content)
        os.rename(path + ".new", path)
    except OSError:
        if not os.path.exists(path):
            raise
        with open(path, "r+b") as file:  # the disk may be full, and overwriting needs no new block (rule 8)
            file.write(content.ljust(os.path.getsize(path)))


def read_record(path: str) -> bytes:
    """Read a file of `write_record`. Two reads must agree, because a write in place is not atomic. Raises OSError."""
    with open(path, "rb", buffering=0) as file:
        previous = None
        while (content := file.read()) != previous:
            previous = content
            file.seek(0)
        return content


def execute(task: dict[str, Any], output: int) -> NoReturn:
    """Replace this process with the service's command."""
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        if files := task["open_files_max"]:
            resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
        if (user := task["user"]) is not None:
            os.setgroups(user["groups"])
            os.setgid(user["gid"])
            os.setuid(user["uid"])
        os.chdir(task["directory"])
        os.umask(0o022)
        os.execvpe(task["command"][0], task["command"], task["env"])
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        os.write(2, f"[agent] cannot start {task['command'][0]}: {reason}\n".encode())
    finally:
        os._exit(_EXIT_CANNOT_START)


def signal_group(pid: int, number: signal.Signals) -> None:
    """Send a signal to the process group that `pid` leads."""
    with suppress(ProcessLookupError, PermissionError):  # a process that has become root cannot be signalled
        os.killpg(pid, number)


def signal_process(pid: int, number: int) -> bool:
    """Send a signal to one process; False if that is not possible."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def signal_name(number: int) -> str:
    """The name of a signal, or "signal N" for real-time signals, which have none."""
    return signal.Signals(number).name if number in {*signal.Signals} else f"signal {number}"


def adopt_orphans() -> None:
    """Make this process a child subreaper, so that it becomes the parent of the service's orphaned processes. If ctypes
    is unavailable, only the orphans in the service's session can be found.
    """
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def process_identity(pid: int) -> list[Any] | None:
    """A process's pid, start time and boot id, as in kvcluster.processes: the pid alone may be reused."""
    try:
        with open(f"/proc/{pid}/stat", errors="replace") as stat, open("/proc/sys/kernel/random/boot_id") as boot:
            start_time = int(stat.read().rpartition(")")[2].split()[19])  # field 22 in proc(5)
            return [pid, start_time, boot.read().strip()]
    except OSError:
        return None


def memory_bytes(pid: int, limit: int) -> int:
    """The memory use of a process and its descendants. This is the sum of their RSS, which is fast to read but counts
    shared pages repeatedly. Only if that sum exceeds `limit` is the slower, more exact PSS used instead.
    """
    pids = descendants(pid)
    rss = sum(rss_bytes(member) for member in pids)
    return rss if rss <= limit else sum(pss_bytes(member) for member in pids)


def descendants(pid: int) -> list[int]:
    """The pids of a process and all its descendants."""
    tree = [pid]
    for parent in tree:  # the loop also visits the pids that it appends
        tree += children(parent)
    return tree


def children(pid: int) -> list[int]:
    """The pids of a process's direct children."""
    pids: list[int] = []
    with suppress(OSError):  # it has just ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/children") as file:
                pids += [int(child) for child in file.read().split()]
    return pids


def rss_bytes(pid: int) -> int:
    """The resident set size (RSS) of a process, in bytes."""
    try:
        with open(f"/proc/{pid}/statm") as statm:
            resident_pages = int(statm.read().split()[1])
            return resident_pages * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def pss_bytes(pid: int) -> int:
    """The proportional set size (PSS) of a process, in bytes; its RSS if the PSS cannot be read."""
    try:
        with open(f"/proc/{pid}/smaps_rollup") as rollup:
            for line in rollup:
                if line.startswith("Pss:"):  # as in "Pss: 1234 kB"
                    return int(line.split()[1]) * 1024
            return 0
    except OSError:  # another user's process needs CAP_SYS_PTRACE, which containers lack
        return rss_bytes(pid)


def lease_left_s(directory: str) -> float:
    """The seconds left on the task's lease."""
    try:
        return float(read_record(os.path.join(directory, _LEASE_FILE))) - time.clock_gettime(time.CLOCK_BOOTTIME)
    except OSError, ValueError:
        return 0.0


def kill_leftovers(directory: str, wait: Callable[[float], None]) -> None:
    """Kill the processes that a killed shim has left behind, so that the service never runs twice."""
    try:
        with open(os.path.join(directory, _STATUS_FILE)) as file:
            process = json.load(file)["process"]
    except OSError, ValueError, KeyError, TypeError:
        return

    if process is None:
        return
    main_pid = process[0]
    while process_identity(main_pid) == process and not is_zombie(main_pid):
        for pid in descendants(main_pid):
            signal_process(pid, signal.SIGKILL)
        signal_group(main_pid, signal.SIGKILL)
        wait(0.01)


def is_zombie(pid: int) -> bool:
    """Whether all threads of a process have exited, and its parent has not reaped it."""
    try:
        with open(f"/proc/{pid}/stat", errors="replace") as stat:
            fields = stat.read().rpartition(")")[2].split()
            main_thread_state, threads = fields[0], int(fields[17])  # fields 3 and 20 in proc(5)
            return main_thread_state in "ZXx" and threads <= 1  # zombie or dead
    except OSError:
        return True


def main(directory: str) -> None:
    """Read the task, take the directory's lock, and supervise the service until it ends."""
    try:
        task = json.load(sys.stdin)
    except ValueError:
        return  # the agent has ended before it had sent the whole task

    lock = os.open(os.path.join(directory, _LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return

    devnull = os.open(os.devnull, os.O_RDWR)
    for standard_stream in range(3):
        os.dup2(devnull, standard_stream)
    kill_leftovers(directory, time.sleep)
    adopt_orphans()
    Shim(directory, task).run()


if __name__ == "__main__":
    main(sys.argv[1])
