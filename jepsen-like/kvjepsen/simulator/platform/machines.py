"""Simulated service processes, under the real `Runner`. Like real ones, they outlive their host's agent.

The first word of a command says how its processes behave:

    good        healthy a few seconds after the start
    faulty      like good, but fails every fifth request
    late        never listens
    crashes     ends right after each start
    brief       healthy, then ends before `min_ready_s` is over; again after each start
    unsteady    like brief, but it runs long enough to count as ready
    agent-only  passes the agent's check, but fails HAProxy's check and every request
    proxy-only  fails the agent's check, and passes HAProxy's
"""

import asyncio
import itertools
import math
import os
import pwd
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

import msgspec

from kvfleet.process.program import Task
from kvfleet.process.runner import Assignment, Runner
from kvfleet.process.supervisor import Status, Supervisor
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance
from kvstore.testing.loop import EPOCH_MS

LEASE_MARGIN_S: Final = 2.0
"""A process with a lease ends this long before its lease does."""

_NEVER: Final = math.inf
_FIRST_PORT: Final = 8000
_DRAIN_S: Final = 1.5
_RESTART_DELAY_S: Final = 2.0
_CRASHES_AFTER_S: Final = {"brief": 5.0, "unsteady": 40.0}


@dataclass(slots=True, eq=False)
class Process:
    """The process of a service instance, across all its restarts. The times are those of its current or next run."""

    host: str
    task: Task
    pid: int
    started_s: float
    ready_s: float = _NEVER
    """When it begins to accept connections."""
    crash_s: float = _NEVER
    exits: int = 0
    ending: bool = False
    """Whether its runner has decided to stop it."""
    started_open: bool = False
    """Whether no firewall protected its port when it started."""
    cpu_s: float = 0.0
    requests: int = 0

    @property
    def service(self) -> str:
        """The name of its service."""
        return self.task.env["SERVICE_NAME"]

    @property
    def release(self) -> int:
        """The number of the release that it runs."""
        *_, release, _ = self.task.env["SERVICE_ID"].split("-")
        return int(release)

    @property
    def port(self) -> int:
        """The port on which it listens."""
        return int(self.task.env["PORT"])

    @property
    def command(self) -> str:
        """Its shell command."""
        return self.task.command[-1]

    @property
    def kind(self) -> str:
        """The first word of its command, which selects its behaviour."""
        return self.command.partition(" ")[0]


class Machine:
    """The processes of one host, with the interface of `kvfleet.process.supervisor.Supervisor`."""

    def __init__(self, host: str, directory: Path, now: Callable[[], float], rng: random.Random) -> None:
        self.host = host
        self.directory = directory
        self.now = now
        self.stop_s = 0.5
        """How long a process takes to stop."""
        self.stalled_until_s = 0.0
        """The runner begins to stop no process before this time."""
        self.is_crashing = False
        self._rng = rng
        self._pids = itertools.count(1000)
        self._processes: dict[str, Process] = {}
        self._task_dirs: set[str] = set()
        self._lease_deadlines_s: dict[str, float] = {}

    @property
    def processes(self) -> dict[str, Process]:
        """The current processes by task id, oldest first."""
        self._advance()
        return self._processes

    def _advance(self) -> None:
        """Apply the crashes and ends of leases that are due.

        This happens on demand, because timers would be lost with the agent's event loop.
        """
        now_s = self.now()
        for task_id, process in [*self._processes.items()]:
            must_end_s = self._lease_deadlines_s.get(task_id, 0.0) - LEASE_MARGIN_S
            if process.task.lease and must_end_s <= now_s:
                del self._processes[task_id]
            while process.crash_s <= now_s:
                process.exits += 1
                process.started_s = process.crash_s + _RESTART_DELAY_S
                self._plan_run(process)

    def _plan_run(self, process: Process) -> None:
        """Decide when the run that begins at `started_s` becomes ready, and when it crashes."""
        if self.is_crashing or process.kind == "crashes":
            process.ready_s = _NEVER
            process.crash_s = process.started_s
        else:
            process.ready_s = process.started_s + self._startup_s(process)
            process.crash_s = process.ready_s + _CRASHES_AFTER_S.get(process.kind, _NEVER)

    def _startup_s(self, process: Process) -> float:
        return _NEVER if process.kind == "late" else self._rng.uniform(1.0, 8.0)

    # -- faults

    def start_crashing(self) -> None:
        """Make every process crash, now and after each start, until `heal` is called."""
        for process in self.processes.values():
            process.crash_s = self.now()
        self.is_crashing = True

    def heal(self) -> None:
        """Stop the crashes that `start_crashing` began."""
        self._advance()
        self.is_crashing = False

    # -- what clients see

    def listener(self, port: int) -> Process | None:
        """The process that accepts connections at `port`. If several were given that port, the oldest holds it."""
        for process in self.processes.values():
            if process.port == port:
                return process if process.ready_s <= self.now() else None
        return None

    def passes_agent_check(self, port: int) -> bool:
        """Whether the agent's health check passes at `port`."""
        listener = self.listener(port)
        return listener is not None and listener.kind != "proxy-only"

    def passes_proxy_check(self, port: int) -> bool:
        """Whether HAProxy's health check passes at `port`."""
        listener = self.listener(port)
        return listener is not None and listener.kind != "agent-only"

    def serving(self, service: str, *, staying: bool = False) -> int:
        """Count the good processes of `service` that respond. With `staying`, omit those that are being stopped."""
        good = [process for process in self.processes.values() if process.service == service and process.kind == "good"]
        if staying:
            good = [process for process in good if not process.ending]
        return sum(self.listener(process.port) is process for process in good)

    # -- the interface of Supervisor

    def start(self, task_id: str, task: Task) -> None:
        """Start the process of a task."""
        process = Process(self.host, task, next(self._pids), self.now())
        self._plan_run(process)
        self._processes[task_id] = process

    async def stop(self, task_id: str) -> None:
        """Stop the process of a task, and wait until it has ended."""
        await asyncio.sleep(self.stop_s)
        self._processes.pop(task_id, None)

    def status(self, task_id: str) -> Status:
        """The status of a task."""
        if (process := self.processes.get(task_id)) is None:
            return Status("ended")

        is_running = process.started_s <= self.now()
        # A process that waits for its restart has done so since its crash.
        since_s = process.started_s if is_running else process.started_s - _RESTART_DELAY_S
        return Status(
            "running" if is_running else "waiting",
            process.task.digest,
            process.pid,
            since_ms=EPOCH_MS + int(1000 * since_s),
            exits=process.exits,
            last="ended with status 3" if process.exits else "",
        )

    def statuses(self) -> dict[str, Status]:
        """The status of every task that has a directory."""
        return {task_id: self.status(task_id) for task_id in sorted(self._task_dirs)}

    def task_dir(self, task_id: str) -> Path:
        """The directory of a task, which counts as created from now on."""
        self._task_dirs.add(task_id)
        return self.directory / task_id

    def remove(self, task_id: str) -> None:
        """Forget the directory of a task that has ended."""
        self._task_dirs.discard(task_id)

    def orphaned_process(self, _task_id: str) -> None:
        """No task has an orphaned process, because simulated shims are never killed."""

    def set_lease_deadline(self, task_id: str, boot_s: float) -> None:
        """Allow a task with a lease to run until `boot_s`."""
        self._advance()  # a late renewal revives no process
        self._lease_deadlines_s[task_id] = boot_s


class SimRunner(Runner):
    """The real runner on a simulated machine."""

    def __init__(self, agent: Agent, machine: Machine) -> None:
        super().__init__(agent, machine.directory, user=pwd.getpwuid(os.geteuid()).pw_name)
        self.supervisor = cast(Supervisor, machine)
        self._machine = machine

    def set_desired(self, desired: Mapping[str, Assignment]) -> None:
        """See Runner. Also marks the processes that will be stopped."""
        if desired == self._desired and self._background:
            return  # saves CPU time; the runner polls anyway

        for task_id, process in self._machine.processes.items():
            if task_id not in desired:
                process.ending = True
        super().set_desired(desired)

    def _choose_port(
        self, task_id: str, assignment: Assignment, registered: ServiceInstance | None, status: Status
    ) -> int:
        if not assignment.port:  # the lowest free port instead of a random one, so that services reuse each other's
            assignment = msgspec.structs.replace(assignment, port=_FIRST_PORT, exact_port=False)
        return super()._choose_port(task_id, assignment, registered, status)

    async def _stop_task(self, task_id: str, status: Status, instance: ServiceInstance | None) -> None:
        if process := self._machine.processes.get(task_id):
            process.ending = True  # `set_desired` misses a task that is still desired, but with another command
        await asyncio.sleep(self._machine.stalled_until_s - self._machine.now())
        await super()._stop_task(task_id, status, instance)

    async def _drain(self, _port: int, _timeout_s: float) -> None:
        await asyncio.sleep(_DRAIN_S)
