"""Rollouts against simulated hosts."""

import random
from dataclasses import dataclass, field

import msgspec

from kvfleet import limits
from kvfleet.controller.rollout import HostState, step
from kvfleet.deploy.releases import (
    DeploymentStatus,
    HostRun,
    HostStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    TaskStatus,
    serving_target,
)

SUCCESS = DeploymentStatus.SUCCESS
FAILED = DeploymentStatus.FAILED


@dataclass
class SimulatedFleet:
    """Hosts that carry out their assignments after a random delay, and a stateless controller. `run` fails if fewer
    than `ready_min` instances are ready.
    """

    names: list[str]
    spec: ServiceSpec
    seed: int = 0
    behaviour: dict[int, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.runs = {name: HostRun() for name in self.names}
        self.statuses = {name: HostStatus(services=("*",)) for name in self.names}
        self.silent_since: dict[str, int] = {}
        self.releases: dict[int, Release] = {}
        self.rollout = Rollout()
        self.now_s = 0
        self.started: list[str] = []
        self.crashing: set[str] = set()
        self.full: set[str] = set()
        self.draining: set[str] = set()
        self.returning: set[str] = set()
        self.stuck: set[str] = set()
        self.ready_min = 0

    def deploy(self, behaviour: str = "", **spec: object) -> None:
        number = len(self.releases) + 1
        self.spec = msgspec.structs.replace(self.spec, **spec)
        self.releases[number] = Release(self.spec, created_at_ms=0)
        self.behaviour[number] = behaviour
        held = serving_target(self.service, self.rollout)[1] if number > 1 else 0
        self.service = Service(number, self.spec.replicas, held)

    def ready(self) -> int:
        return sum(
            task.ready
            for name, status in self.statuses.items()
            for task in status.tasks.values()
            if name not in self.silent_since
        )

    def run(self, seconds: int = 400) -> DeploymentStatus:
        for _ in range(seconds):
            self.now_s += 1
            self.step_controller()
            for name in self.names:
                if name not in self.silent_since:
                    self.step_host(name)
            assert self.ready() >= self.ready_min
            if self.is_settled():
                break
        return self.rollout.deployments[-1].status

    def tasks_per_host(self) -> list[int]:
        return [len(self.runs[name].tasks) for name in self.names]

    def report(self, number: int, **fields: object) -> None:
        """Changes the status of every instance of a release."""
        for name, status in self.statuses.items():
            changed = {
                task_id: msgspec.structs.replace(task, **fields)
                for task_id, task in status.tasks.items()
                if task.release == number
            }
            self.statuses[name] = msgspec.structs.replace(status, tasks=status.tasks | changed)

    def is_settled(self) -> bool:
        deployment = self.rollout.deployments[-1]
        done = deployment.release == self.service.release and deployment.status in (SUCCESS, FAILED)
        return done and self.ready() == (serving_target(self.service, self.rollout)[1] if self.rollout.good else 0)

    def step_controller(self) -> None:
        hosts = {}
        for name in self.names:
            silent_s = self.now_s - self.silent_since.get(name, self.now_s)
            alive = silent_s < limits.FLEET_LEASE_S
            lost = silent_s >= limits.FLEET_HOST_LOST_S
            drain = {"draining": name in self.draining, "returning": name in self.returning}
            hosts[name] = HostState(self.runs[name], self.statuses[name], alive, lost, **drain)

        now_ms = self.now_s * 1000
        self.rollout, changed = step("shop", self.service, self.rollout, self.releases.__getitem__, hosts, now_ms)
        self.runs |= changed

    def step_host(self, name: str) -> None:
        run = self.runs[name]
        status = self.statuses[name]
        prepared = dict(status.prepared)
        tasks = dict(status.tasks)

        for key in run.prepare:
            fails = self.behaviour[int(key.rpartition("/")[2])] == "not installable"
            if name in self.stuck:
                continue
            if fails:
                prepared[key] = "no such version\nERROR: none"
            else:
                prepared[key] = "no room" if name in self.full else ""

        for task_id in [each for each in tasks if each not in run.tasks]:
            if self.rng.random() < 0.5:
                del tasks[task_id]

        for task_id, assigned in run.tasks.items():
            behaviour = self.behaviour[assigned.release]
            if task_id not in tasks:
                self.started.append(task_id)
                tasks[task_id] = TaskStatus(assigned.service_name, assigned.release)
            if self.spec.exact_port and (holder := next(iter(tasks))) != task_id:
                tasks[task_id] = TaskStatus(assigned.service_name, assigned.release, blocked_by=holder)
            elif task_id not in status.tasks:
                continue
            elif behaviour == "crashes" and self.rng.random() < 0.3:
                tasks[task_id] = msgspec.structs.replace(tasks[task_id], failed=True, problem="exit 3", log=("boom",))
            elif name in self.crashing:  # it is briefly ready now and then
                crashes = limits.FLEET_CRASHES_MAX
                ready = self.rng.random() < 0.2
                tasks[task_id] = msgspec.structs.replace(tasks[task_id], crashes=crashes, ready=ready, problem="exit 3")
            elif not behaviour and self.rng.random() < 0.3:
                tasks[task_id] = msgspec.structs.replace(tasks[task_id], ready=True)

        self.statuses[name] = msgspec.structs.replace(status, prepared=prepared, tasks=tasks)
