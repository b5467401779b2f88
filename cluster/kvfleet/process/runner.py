"""Starts and stops this host's processes so that they match its assignments (the instances that it should run), and
updates the registry accordingly.

1. An instance is started in three steps: its directory is created, it is registered with its port, and its process is
   started. So a restarted agent finds every instance that was partly started.
2. A process whose assignment is unchanged is left alone, even if an earlier agent started it.
3. Before an instance is stopped it is drained: it gets no new requests, and has time to finish those in flight.
4. A process is started only on a free port, so that its health check cannot reach another process.
5. A registration that the agent cannot save (OSError) is in effect nevertheless, and delays no start or stop.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from kvfleet import limits
from kvfleet.process import ports
from kvfleet.process.program import Program, Task, build_task
from kvfleet.process.supervisor import Status, Supervisor
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.rows import Check, ServiceInstance
from kvstore.errors import KvError, LocalError, NotFound
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

TASKS_DIR: Final = "tasks"
_ENDED_STATUS: Final = Status("ended")
_DRAIN_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.05
_PUBLISH_TIMEOUT_S: Final = 2.0
_HEARTBEAT_INTERVAL_S: Final = 5.0
_CHECK_TTL_S: Final = 30.0
_DRAINING_REASON: Final = "ends"  # the `maintenance` of an instance that is being drained
_PORT_RELEASE_WAIT_S: Final = 0.2


class Assignment(msgspec.Struct, frozen=True):
    """One instance that this host should run.

    `port`: 0 means any free port. Without `exact_port`, the first free port from `port` upwards is used.
    `drain_s`: how long the instance may take to finish its requests when it is stopped.
    `path`: the directory of its release's executables.
    `version`: identifies the release.
    `lease`: if True, the instance runs only until the time set by `Supervisor.set_lease_deadline`.
    `extra_ports`: names for additional ports. A free port is chosen for each NAME, and listed in the instance's
        metadata as port_NAME.
    """

    service_name: str
    program: Program
    port: int = 0
    check: Check | None = None
    tags: tuple[str, ...] = ()
    weight: int = 1
    metadata: dict[str, str] = {}
    drain_s: float = _DRAIN_TIMEOUT_S
    path: Path | None = None
    version: str = ""
    lease: bool = False
    host: str = ""
    exact_port: bool = True
    extra_ports: tuple[str, ...] = ()


class Runner:
    """Keeps this host's tasks in line with its assignments, from the call of `start` until the call of `stop`. The
    processes that it has started keep running after `stop`.
    """

    def __init__(self, agent: Agent, directory: Path, *, user: str = "") -> None:
        """`user`: the default user for programs that do not name one."""
        self.supervisor = Supervisor(directory / TASKS_DIR)
        self.problems: dict[str, str] = {}
        """By task id, why a task that should be running is not."""
        self.blocked: dict[str, str] = {}
        """For an instance that waits for its port: the instance of the same service that holds it."""
        self.problem = ""
        """The error that prevents all supervision, if any."""
        self.restarts: Counter[str] = Counter()
        """How often processes of each service have exited on their own, as far as this agent has seen."""
        self.before_start: Callable[[ServiceInstance, list[int]], Awaitable[None]] | None = None
        """Called with a registered instance and its ports before its process starts; an error prevents the start."""

        self._agent = agent
        self._user = user

        # By task id.
        self._desired: dict[str, Assignment] = {}
        self._actions: dict[str, asyncio.Task[None]] = {}  # the start or stop that is in progress
        self._started_assignments: dict[str, Assignment] = {}  # those for which `_ensure_running` has finished
        self._exits: dict[str, int] = {}  # the shim's count of exits, as last seen
        self._last_heartbeat_s: dict[str, float] = {}

        self._wakeup = asyncio.Event()
        self._background = Tasks("runner", essential=True)

    async def start(self, desired: Mapping[str, Assignment]) -> None:
        """Start reconciling. Processes that are already running are kept if they are in `desired`."""
        self.set_desired(desired)
        self._background.start(self._run())

    async def stop(self) -> None:
        """Stop reconciling, and leave the processes running. Idempotent."""
        await self._background.stop()

    async def stop_all_tasks(self) -> None:
        """Stop all processes. If the store is reachable, also wait until their instances have been removed from the
        store.
        """
        self.set_desired({})
        while self._actions or any(_needs_stopping(status, instance) for status, instance in self.tasks().values()):
            await asyncio.sleep(_POLL_S)

        with suppress(TimeoutError):
            async with asyncio.timeout(_PUBLISH_TIMEOUT_S):
                while self._agent.name in self._agent.registry.hosts and not self._agent.is_published:
                    await asyncio.sleep(_POLL_S)

    def set_desired(self, desired: Mapping[str, Assignment]) -> None:
        """Set the complete list of assignments that this host should run."""
        self._desired = dict(desired)
        self._wakeup.set()

    def is_running(self, task_id: str) -> bool:
        """Whether the task's shim (its supervising process) is alive."""
        return self.supervisor.status(task_id).state != "ended"

    def tasks(self) -> dict[str, tuple[Status, ServiceInstance | None]]:
        """Every running or ended task, with its status and its registered instance, if any."""
        instances = {instance.id: instance for instance in self._agent.instances}
        return {task_id: (status, instances.get(task_id)) for task_id, status in self.supervisor.statuses().items()}

    async def _run(self) -> None:
        while True:
            self._wakeup.clear()
            try:
                self._reconcile()
                self.problem = ""
            except Exception as error:  # a temporary error, such as a full disk, must not end this loop
                if isinstance(error, OSError):
                    problem = str(error)
                else:
                    problem = f"internal error in the agent: {type(error).__name__}"
                if problem != self.problem:
                    log.exception("cannot supervise", problem=problem)
                self.problem = problem

            with suppress(TimeoutError):
                async with asyncio.timeout(limits.FLEET_RECONCILE_S):
                    await self._wakeup.wait()

    def _reconcile(self) -> None:
        """Start the actions that bring the tasks in line with the assignments. Raises OSError."""
        tasks = self.tasks()
        for task_id, (status, instance) in tasks.items():
            if task_id not in self._desired and _needs_stopping(status, instance):
                self._start_action(task_id, partial(self._stop_task, task_id, status, instance))

        for task_id, assignment in self._desired.items():
            status, instance = tasks.get(task_id, (_ENDED_STATUS, None))
            runs_as_assigned = status.state != "ended" and self._started_assignments.get(task_id) == assignment
            if runs_as_assigned and instance is not None and task_id not in self._actions:
                self._update_health(instance, status)
                if self._has_lost_port(instance, status):
                    log.warning("port taken by another program", task=task_id, port=instance.port)
                    self._start_action(task_id, partial(self._stop_task, task_id, status, instance))
            else:
                self._start_action(task_id, partial(self._ensure_running, task_id, assignment))

        for task_id in self.problems.keys() - self._desired.keys() - self._actions.keys():
            del self.problems[task_id]
            self.blocked.pop(task_id, None)
        self._prune_exited_tasks(tasks)

    def _start_action(self, task_id: str, action: Callable[[], Awaitable[None]]) -> None:
        """Run `action` in the background, unless another action is in progress for the same task. In that case, a later
        reconciliation does whatever is still needed.
        """
        if task_id in self._actions:
            return

        async def run_action() -> None:
            try:
                await action()
                self.problems.pop(task_id, None)
            except (KvError, LocalError, OSError) as error:
                if self.problems.get(task_id) != str(error):
                    log.warning("cannot run", task=task_id, problem=str(error))
                self.problems[task_id] = str(error)
            except Exception as error:
                log.exception("internal error", task=task_id)
                self.problems[task_id] = f"internal error in the agent: {type(error).__name__}"
            finally:
                del self._actions[task_id]

        self._actions[task_id] = self._background.start(run_action())

    async def _ensure_running(self, task_id: str, assignment: Assignment) -> None:
        """Create the task's directory, register its instance, and then start its process. A running process is kept if
        its configuration is unchanged.
        """
        registered = next((instance for instance in self._agent.instances if instance.id == task_id), None)
        status = self.supervisor.status(task_id)
        try:
            port = self._choose_port(task_id, assignment, registered, status)
        except ports.PortInUse:
            if registered is not None:  # its check would reach the other program
                await self._agent.deregister(task_id)
            raise

        extra_ports = self._choose_extra_ports(assignment, port, registered, status)
        task = self._build_task(task_id, assignment, port, extra_ports)
        if status.state in ("running", "waiting") and status.digest != task.digest:
            log.info("task has changed", task=task_id)
            await self._stop_task(task_id, status, registered)
            return  # the next reconciliation starts it again

        # An instance without a check gets its heartbeats from `_update_health`, while its process runs.
        check = assignment.check or Check(ttl_s=_CHECK_TTL_S)
        new_instance = ServiceInstance(
            id=task_id,
            service_name=assignment.service_name,
            host=assignment.host or self._agent.address,
            port=port,
            created_at_ms=0,  # `register` sets the time
            tags=assignment.tags,
            weight=assignment.weight,
            metadata=assignment.metadata | extra_ports,
            check=check,
        )

        self.supervisor.task_dir(task_id).mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(OSError):  # rule 5
            await self._agent.register(new_instance, trusted=True)
        if registered is not None and registered.maintenance == _DRAINING_REASON:  # the agent was killed in a drain
            with suppress(OSError):
                await self._agent.maintain(task_id, "")  # ends the maintenance

        if status.state == "ended":
            if self.before_start is not None:
                await self.before_start(new_instance, [port, *map(int, extra_ports.values())])
            log.info("starting task", task=task_id, port=port)
            self.supervisor.start(task_id, task)
        self._started_assignments[task_id] = assignment

    def _choose_port(
        self, task_id: str, assignment: Assignment, registered: ServiceInstance | None, status: Status
    ) -> int:
        """Choose a free port for the instance; it keeps its previous port if possible. Raises PortInUse."""
        self.blocked.pop(task_id, None)
        exact_port = assignment.port if assignment.exact_port else 0  # 0 if the port may be chosen
        registered_port = 0 if registered is None else registered.port
        current_port = exact_port or registered_port
        if current_port and self._has_process(task_id, status):
            return current_port  # the port need not be free: the task's own process may still hold it

        # The kernel considers the port of a restarting instance free, but no other instance may take it.
        holders = {other.port: other for other in self._agent.instances if other.id != task_id and not other.configured}
        if not exact_port:
            return ports.choose(
                assignment.port,
                exact=False,
                previous=current_port,
                is_usable=lambda port: port not in holders and ports.is_free(port),
            )
        return self._claim_exact_port(task_id, assignment, holders.get(exact_port))

    def _has_process(self, task_id: str, status: Status) -> bool:
        """Whether the task's shim is alive, or has left a process behind."""
        return status.state != "ended" or self.supervisor.orphaned_process(task_id) is not None

    def _claim_exact_port(self, task_id: str, assignment: Assignment, holder: ServiceInstance | None) -> int:
        """Return the assignment's port, or raise PortInUse. `holder`: another instance that is registered with it."""
        if holder is not None and holder.service_name == assignment.service_name and self.is_running(holder.id):
            self.blocked[task_id] = holder.id
        address = assignment.host or self._agent.address
        try:
            return ports.choose(
                assignment.port,
                exact=True,
                previous=0,
                is_usable=lambda port: task_id not in self.blocked and ports.is_free(port, address),
            )
        except ports.PortInUse as error:
            raise ports.PortInUse(f"{error} by {'another program' if holder is None else holder.id}") from None

    def _choose_extra_ports(
        self, assignment: Assignment, port: int, registered: ServiceInstance | None, status: Status
    ) -> dict[str, str]:
        """Choose the instance's extra ports, and return them as metadata: {"port_NAME": port}. A running process keeps
        the ports that it has.
        """
        names = [f"port_{name}" for name in assignment.extra_ports]
        metadata = {} if registered is None else registered.metadata
        if status.state != "ended" and all(name in metadata for name in names):
            return {name: metadata[name] for name in names}

        taken = {str(port)}
        for other in self._agent.instances:
            taken.add(str(other.port))
            taken.update(other.metadata.values())  # these include its extra ports

        def is_usable(candidate: int) -> bool:
            return str(candidate) not in taken and ports.is_free(candidate)

        extra: dict[str, str] = {}
        for name in names:
            extra[name] = str(ports.choose(0, exact=False, previous=0, is_usable=is_usable))
            taken.add(extra[name])
        return extra

    def _has_lost_port(self, instance: ServiceInstance, status: Status) -> bool:
        """Whether another program has taken the port of an instance that is waiting to be restarted."""
        if status.state != "waiting" or wall_ms() - status.since_ms < 1000 * _PORT_RELEASE_WAIT_S:
            return False
        is_port_taken = ports.is_listening(instance.port) and not ports.is_free(instance.port, instance.host)
        if not is_port_taken:
            return False
        # If the status has changed meanwhile, the listener may be the instance's own new process.
        return self.supervisor.status(instance.id) == status

    def _build_task(self, task_id: str, assignment: Assignment, port: int, extra: Mapping[str, str]) -> Task:
        variables = {"PORT": str(port), "SERVICE_NAME": assignment.service_name, "SERVICE_ID": task_id}
        variables |= {name.upper(): number for name, number in extra.items()}
        task = build_task(
            assignment.program, variables, user=self._user, path=assignment.path, version=assignment.version
        )
        return msgspec.structs.replace(task, lease=assignment.lease)

    def _update_health(self, instance: ServiceInstance, status: Status) -> None:
        """Update an instance's health from the status of its process. After the process exits, the instance is
        unhealthy until a check passes again. An instance without a check is healthy while its process runs.
        """
        known_exits = self._exits.get(instance.id, status.exits)  # exits before the first look are not counted
        new_exits = status.exits - known_exits
        if new_exits > 0:
            self.restarts[instance.service_name] += new_exits
            self._agent.record_exit(instance.id, f"its process {status.last}", status.exits)
        self._exits[instance.id] = status.exits

        steady = status.state == "running" and wall_ms() - status.since_ms >= 1000 * limits.FLEET_MIN_UPTIME_S
        now = asyncio.get_running_loop().time()
        is_beat_due = now - self._last_heartbeat_s.get(instance.id, 0.0) >= _HEARTBEAT_INTERVAL_S
        if instance.check.kind == "ttl" and steady and is_beat_due:
            self._agent.beat(instance.id)
            self._last_heartbeat_s[instance.id] = now

    async def _stop_task(self, task_id: str, status: Status, instance: ServiceInstance | None) -> None:
        """Drain an instance, stop its process, and deregister it."""
        assignment = self._started_assignments.pop(task_id, None)
        if status.state == "running" and instance is not None and instance.check.kind != "ttl":
            with suppress(OSError):  # rule 5
                await self._agent.maintain(task_id, _DRAINING_REASON)
            drain_s = _DRAIN_TIMEOUT_S if assignment is None else assignment.drain_s
            await self._drain(instance.port, drain_s)

        if status.state != "ended":
            log.info("stopping task", task=task_id)
        await self.supervisor.stop(task_id)
        self._exits.pop(task_id, None)
        self._last_heartbeat_s.pop(task_id, None)
        with suppress(NotFound, OSError):
            await self._agent.deregister(task_id)

    async def _drain(self, port: int, timeout_s: float) -> None:
        """Give proxies time to learn that the instance is in maintenance, then wait until no client is connected to
        `port`. Waits at most `timeout_s`.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        await asyncio.sleep(min(limits.FLEET_DRAIN_S_MIN, timeout_s))
        while ports.connection_count(port) and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(0.1)

    def _prune_exited_tasks(self, tasks: Mapping[str, tuple[Status, ServiceInstance | None]]) -> None:
        """Delete the directories and logs of ended tasks, except the latest FLEET_EXITED_TASKS_KEPT."""
        ended = [(status.since_ms, task_id) for task_id, (status, _) in tasks.items() if status.state == "ended"]
        for _, task_id in sorted(ended)[: -limits.FLEET_EXITED_TASKS_KEPT]:
            if task_id not in self._desired and task_id not in self._actions:
                self.supervisor.remove(task_id)


def _needs_stopping(status: Status, instance: ServiceInstance | None) -> bool:
    """Whether something is left of a task: its shim, or its registration."""
    return status.state != "ended" or instance is not None
