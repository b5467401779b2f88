"""The supervised tasks of this host: one directory and one shim (`kvfleet.process.shim`) for each task.

The shims start and restart the processes, and write their logs. The agent reads all state from the task directories, so
it can resume after a restart. A task is identified by its id. If it is unknown whether a shim was started, starting
another one is harmless.
"""

import asyncio
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from kvcluster import processes
from kvcluster.processes import Process
from kvfleet.process import shim
from kvfleet.process.logs import LOG_FILE
from kvfleet.process.program import Task, task_to_json
from kvstore.util.file_status import is_dir

_LOCK_FILE: Final = "lock"
_STATUS_FILE: Final = "status"
_LEASE_FILE: Final = "lease"
_POLL_S: Final = 0.05


class Status(NamedTuple):
    """The current status of a task. `state`: its shim is "starting", its process is "running" or "waiting" for a
    restart, or the task has "ended". `exits`: how often its process has exited on its own. `last`: how it last exited.
    `code`: the exit status of a task that runs once, as a shell reports it.
    """

    state: Literal["starting", "running", "waiting", "ended"]
    digest: str = ""
    pid: int | None = None
    since_ms: int = 0
    exits: int = 0
    last: str = ""
    code: int | None = None


class _StatusFile(msgspec.Struct):
    """The status file of a shim. The shim may be of another version, so no field may be renamed."""

    task: str
    """The digest of the task's configuration."""
    shim: Process
    process: Process | None
    since_ms: int
    exits: int
    last: str
    """How the process last exited."""
    code: int | None = None


class Supervisor:
    """Starts, stops and inspects tasks. Each task has a subdirectory of `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.absolute()
        self._children: dict[str, subprocess.Popen[bytes]] = {}  # the shims that this process has started, by task id

    def statuses(self) -> dict[str, Status]:
        """The status of every task that has a directory, including tasks that have ended."""
        return {task_id: self.status(task_id) for task_id in self._task_ids()}

    def status(self, task_id: str) -> Status:
        """The current status of a task."""
        child = self._children.get(task_id)
        if child is not None and child.poll() is not None:
            del self._children[task_id]
            child = None

        # A shim that this agent has just started has not written its status yet.
        state_without_shim: Literal["starting", "ended"] = "ended" if child is None else "starting"
        status_file = self._read_status_file(task_id)
        if status_file is None:
            return Status(state_without_shim)

        status = Status(
            state_without_shim,
            digest=status_file.task,
            since_ms=status_file.since_ms,
            exits=status_file.exits,
            last=status_file.last,
        )
        if processes.state(status_file.shim) == "dead":
            return status._replace(code=status_file.code)
        if status_file.process is None:
            return status._replace(state="waiting")
        return status._replace(state="running", pid=status_file.process.pid)

    def start(self, task_id: str, task: Task) -> None:
        """Start a shim for a task. The shim starts the task, unless another shim is already supervising it. Raises
        OSError.
        """
        task_dir = self.task_dir(task_id)
        task_dir.mkdir(mode=0o700, parents=True, exist_ok=True)

        # A shim cannot report that its status is unwritable, so fail here. A trailing space changes no JSON.
        with open(task_dir / _STATUS_FILE, "ab") as status_file:
            status_file.write(b" ")

        with open(task_dir / LOG_FILE, "ab", opener=partial(os.open, mode=0o600)) as log_file:
            child = subprocess.Popen(
                [sys.executable, "-I", "-S", shim.__file__, str(task_dir)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=log_file,
                cwd="/",
                env={},
                start_new_session=True,
            )
        self._children[task_id] = child

        assert child.stdin is not None
        try:
            with child.stdin:
                child.stdin.write(json.dumps(task_to_json(task)).encode())
        except BrokenPipeError:
            pass  # it has ended already; `status` will show that

    def request_stop(self, task_id: str) -> bool:
        """Signal the task's shim to stop the task, without waiting. Returns False if the task has no shim."""
        status_file = self._read_status_file(task_id)
        return status_file is not None and processes.send(status_file.shim, signal.SIGTERM)

    async def stop(self, task_id: str) -> None:
        """Stop a task, and return when all its processes have exited."""
        while self.status(task_id).state != "ended":
            self.request_stop(task_id)
            await asyncio.sleep(_POLL_S)
        if self.orphaned_process(task_id) is not None:
            await asyncio.to_thread(shim.kill_leftovers, str(self.task_dir(task_id)), time.sleep)

    def orphaned_process(self, task_id: str) -> Process | None:
        """The task's process, if it is still running although its shim (the supervising process) has died; otherwise
        None.
        """
        status_file = self._read_status_file(task_id)
        if status_file is None or status_file.process is None or processes.state(status_file.shim) != "dead":
            return None
        return None if processes.state(status_file.process) == "dead" else status_file.process

    def foreign_tasks(self) -> list[str]:
        """The tasks whose shims are running as a user that this process may not signal."""
        shims = {task_id: file.shim for task_id in self._task_ids() if (file := self._read_status_file(task_id))}
        # Signal 0 only tests whether a process can be signalled.
        return [
            task_id
            for task_id, process in shims.items()
            if not shim.signal_process(process.pid, 0) and processes.state(process) != "dead"
        ]

    def remove(self, task_id: str) -> bool:
        """Remove the directory of an ended task, including its logs. Returns False, and removes nothing, if a shim
        still holds the directory's lock.
        """
        try:
            lock = os.open(self.task_dir(task_id) / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        except FileNotFoundError:
            return True

        try:
            # a shim that is just starting finds the lock taken, and exits
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(self.task_dir(task_id), ignore_errors=True)
        except BlockingIOError:
            return False
        finally:
            os.close(lock)
        return True

    def set_lease_deadline(self, task_id: str, boot_s: float) -> None:
        """Allow a task with a lease to run until `boot_s`, a time on CLOCK_BOOTTIME. Raises OSError."""
        path = self.task_dir(task_id) / _LEASE_FILE
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        shim.write_record(str(path), repr(boot_s).encode())

    def task_dir(self, task_id: str) -> Path:
        """The path of a task's directory, which contains its logs."""
        return self._directory / task_id

    def _task_ids(self) -> list[str]:
        try:
            return sorted(path.name for path in self._directory.iterdir() if is_dir(path))
        except FileNotFoundError:
            return []

    def _read_status_file(self, task_id: str) -> _StatusFile | None:
        try:
            return msgspec.json.decode(shim.read_record(str(self.task_dir(task_id) / _STATUS_FILE)), type=_StatusFile)
        except OSError, msgspec.DecodeError:
            return None  # not written yet, or damaged by a power loss
