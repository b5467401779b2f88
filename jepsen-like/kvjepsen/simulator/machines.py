"""Simulates the service processes of a host: their ports, their crashes, and the results of their health checks.

The first word of a command says how its processes behave:

    good        healthy a few seconds after the start
    late        never listens
    crashes     ends right after each start
    brief       healthy, then ends before `min_ready_s` is over; again after each start
    unsteady    like brief, but it runs long enough to count as ready
    agent-only  passes the agent's check, but fails HAProxy's check and every request
    proxy-only  fails the agent's check, and passes HAProxy's
"""

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import msgspec

from kvfleet.deploy.releases import HostStatus
from kvfleet.deploy.reports import ProxyStatus
from kvfleet.process import ports
from kvfleet.process.runner import Assignment
from kvfleet.process.supervisor import Status
from kvfleet.registry.rows import HealthState, HealthStatus, ServiceInstance
from kvstore.testing.loop import EPOCH_MS

STOP_S: Final = 2.0

_NEVER: Final = float("inf")
_CRASH_LOOP_PERIOD_S: Final = 1.0
_RESTART_DELAY_S: Final = 2.0
_CRASHES_AFTER_S: Final = {"brief": 5.0, "unsteady": 40.0}


@dataclass(slots=True)
class Process:
    """The simulated process of an instance, across all its restarts. `listens_s` is the time when it first responds."""

    service: str
    release: str
    command: str
    port: int
    began_s: float
    listens_s: float
    lease: bool
    ends_s: float = _NEVER
    exits: int = 0

    @property
    def kind(self) -> str:
        """The first word of the process's command, which selects the simulated behaviour."""
        return self.command.partition(" ")[0]

    def healthy_since_s(self, now_s: float) -> float:
        """Return the time since which the process has responded without a crash, or a future time if it is not
        responding.
        """
        if (lasts_s := _CRASHES_AFTER_S.get(self.kind)) is None or now_s < self.listens_s:
            return self.listens_s
        into_s = (now_s - self.listens_s) % (lasts_s + _RESTART_DELAY_S)
        return now_s - into_s if into_s < lasts_s else _NEVER

    def late_exits(self, now_s: float) -> int:
        """Return how often the process has crashed after becoming healthy."""
        if (lasts_s := _CRASHES_AFTER_S.get(self.kind)) is None or now_s < self.listens_s:
            return 0
        return int((now_s - self.listens_s + _RESTART_DELAY_S) // (lasts_s + _RESTART_DELAY_S))


@dataclass(slots=True)
class Machine:
    """The simulated processes of one host. They keep running when the host's agent dies."""

    now: Callable[[], float]
    rng: random.Random
    processes: dict[str, Process] = field(default_factory=dict)
    allowed: dict[str, float] = field(default_factory=dict)
    crashing_since_s: float | None = None
    """Since when every process crashes here."""

    def start_crashing(self) -> None:
        """Make every process on this host crash, until `heal` is called."""
        self.crashing_since_s = self.now()
        for process in self.processes.values():
            process.exits += process.late_exits(self.now())
            process.listens_s = _NEVER

    def heal(self) -> None:
        """Stop the crashes that `start_crashing` began."""
        for process in self.processes.values():
            if process.kind != "crashes":
                process.exits = self.exits(process)
        self.crashing_since_s = None
        for process in self.processes.values():
            process.listens_s = self.listens_s(process.command)

    def listens_s(self, command: str) -> float:
        """Return the time at which a process that starts now with `command` will respond; infinite if it never will."""
        starts = not command.startswith(("late", "crashes")) and self.crashing_since_s is None
        return self.now() + self.rng.uniform(1.0, 8.0) if starts else _NEVER

    def exits(self, process: Process) -> int:
        """Return how often `process` has crashed so far."""
        since_s = process.began_s if process.kind == "crashes" else self.crashing_since_s
        at_start = 0 if since_s is None else int((self.now() - max(since_s, process.began_s)) / _CRASH_LOOP_PERIOD_S)
        return process.exits + at_start + process.late_exits(self.now())

    def reap(self) -> None:
        """Remove the processes that have finished stopping, or whose lease has run out."""
        for task_id, process in [*self.processes.items()]:
            if process.ends_s <= self.now() or (process.lease and not self.may_run(task_id)):
                del self.processes[task_id]

    def may_run(self, task_id: str) -> bool:
        """Whether the instance's lease lasts long enough for it to keep running."""
        return self.allowed.get(task_id, 0.0) > self.now() + STOP_S

    def responder(self, process: Process) -> Process:
        """Return the process that answers on the port of `process`. If several use that port, it is the oldest."""
        return next(each for each in self.processes.values() if each.port == process.port) if process.port else process

    def passes_proxy(self, process: Process) -> bool:
        """Whether HAProxy's check passes at the port of `process`."""
        responder = self.responder(process)
        return responder.healthy_since_s(self.now()) <= self.now() and responder.kind != "agent-only"

    def serving(self, service: str, *, staying: bool = False) -> int:
        """Count the healthy processes of a service on this host. With `staying`, omit those that are being stopped."""
        until_s = _NEVER if staying else self.now()
        good = [each for each in self.processes.values() if each.service == service and each.kind == "good"]
        return sum(self.responder(each) is each and self.passes_proxy(each) and each.ends_s >= until_s for each in good)


def with_proxy_report(machines: Iterable[Machine], status: HostStatus) -> HostStatus:
    """Return `status` with the results of HAProxy's health checks of all instances added."""
    results = {key: each.passes_proxy(process) for each in machines for key, process in each.processes.items()}
    down = {key: "status 400" for key, passes in results.items() if not passes}
    return msgspec.structs.replace(status, proxy=ProxyStatus(tuple(sorted(results.keys() - down.keys())), down))


class SimRunner:
    """A stand-in for `kvfleet.process.runner.Runner` that runs instances on a simulated machine."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.problems: dict[str, str] = {}
        self.blocked: dict[str, str] = {}
        self.supervisor = SimpleNamespace(
            task_dir=lambda task_id: directory / task_id, set_lease_deadline=machine.allowed.__setitem__
        )
        self._machine = machine

    async def start(self, wanted: Mapping[str, Assignment]) -> None:
        """See Runner."""
        self.set_desired(wanted)

    def set_desired(self, wanted: Mapping[str, Assignment]) -> None:
        """See Runner."""
        machine = self._machine
        machine.reap()
        for task_id, process in machine.processes.items():
            changed = task_id not in wanted or str(wanted[task_id].program.command) != process.command
            if changed and process.ends_s == _NEVER:
                process.ends_s = machine.now() + machine.rng.uniform(1.0, 5.0)
        for task_id, each in wanted.items():
            if task_id not in machine.processes and (not each.lease or machine.may_run(task_id)):
                command, port = str(each.program.command), self._port(each)
                machine.processes[task_id] = Process(
                    each.service_name,
                    each.version,
                    command,
                    port,
                    machine.now(),
                    machine.listens_s(command),
                    each.lease,
                )

    def _port(self, assignment: Assignment) -> int:
        held = {each.port for each in self._machine.processes.values()}
        return assignment.port and ports.choose(
            assignment.port, assignment.exact_port, 0, lambda port: port not in held
        )

    def is_running(self, task_id: str) -> bool:
        """See Runner."""
        self._machine.reap()
        return task_id in self._machine.processes

    def tasks(self) -> dict[str, tuple[Status, ServiceInstance | None]]:
        """See Runner."""
        self._machine.reap()
        return {task_id: self._task(task_id, each) for task_id, each in self._machine.processes.items()}

    def _task(self, task_id: str, process: Process) -> tuple[Status, ServiceInstance]:
        now_s, responder = self._machine.now(), self._machine.responder(process)
        exits, since_s = self._machine.exits(process), responder.healthy_since_s(now_s)
        if since_s <= now_s and responder.kind != "proxy-only":
            health = HealthStatus(HealthState.HEALTHY, _wall_ms(since_s))
        else:
            health = HealthStatus(HealthState.UNHEALTHY, _wall_ms(process.began_s), "fails the agent's check")
        maintenance = "ends" if process.ends_s < _NEVER else ""
        instance = ServiceInstance(
            task_id, process.service, "127.0.0.1", 1, 0, health_status=health, maintenance=maintenance
        )
        return Status(
            "running", "", 1, _wall_ms(process.began_s), exits, "ended with status 3" if exits else ""
        ), instance


def _wall_ms(virtual_s: float) -> int:
    return EPOCH_MS + int(1000 * virtual_s)
