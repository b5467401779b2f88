"""The status of each deployed instance of a host, as the controller and `kv deploy` read it."""

import asyncio
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import Assigned, TaskStatus
from kvfleet.host.local_state import StateFile
from kvfleet.host.preparation import ReleasePreparer
from kvfleet.process.logs import last_lines
from kvfleet.process.runner import Runner
from kvfleet.process.supervisor import Status
from kvfleet.registry.checks import truncate_line, wall_ms
from kvfleet.registry.rows import HealthState, ServiceInstance

_LOG_REFRESH_S: Final = 5.0


class TaskStatusBuilder:
    """Builds the `TaskStatus` of each instance from the state of its process, the result of its health check, and the
    result of preparing its release.
    """

    def __init__(self, file: StateFile, preparer: ReleasePreparer, runner: Runner) -> None:
        self._file = file
        self._preparer = preparer
        self._runner = runner
        # for each instance that has been ready: how many exits no longer count as crashes
        self._exits_before_ready: dict[str, int] = {}
        self._logs: dict[str, tuple[float, int, tuple[str, ...]]] = {}  # time of reading, exits by then, lines

    def forget(self, task_id: str) -> None:
        """Drop the state of an instance that has ended."""
        self._exits_before_ready.pop(task_id, None)
        self._logs.pop(task_id, None)

    def status(
        self, task_id: str, assigned: Assigned, process: Status | None, instance: ServiceInstance | None, problem: str
    ) -> TaskStatus:
        """Build the status of one instance. `problem`: why the instance could not be passed to the runner; "" if it
        was.
        """
        status = TaskStatus(assigned.service_name, assigned.release)
        preparation_problem = self._preparer.results.get(assigned.key)
        if preparation_problem is None and task_id in self._file.state.run.tasks:
            return msgspec.structs.replace(status, problem="is being prepared")

        problem = preparation_problem or problem or self._runner.problems.get(task_id, "")
        if preparation_problem or process is None or instance is None or (problem and process.state == "ended"):
            port_holder = self._runner.blocked.get(task_id, "")
            problem = truncate_line(problem.partition("\n")[0])
            return msgspec.structs.replace(
                status, failed=bool(problem and not port_holder), problem=problem, blocked_by=port_holder
            )
        return self._started_task_status(task_id, assigned, process, instance)

    def _started_task_status(
        self, task_id: str, assigned: Assigned, process: Status, instance: ServiceInstance
    ) -> TaskStatus:
        min_ready_s = self._file.state.releases[assigned.key].spec.strategy.min_ready_s
        # The later of both times: after a crash, the check's last result is about the previous process.
        healthy_ms = wall_ms() - max(instance.health_status.since_ms, process.since_ms)
        ready = process.state == "running" and instance.healthy and healthy_ms >= 1000 * min_ready_s

        # The crash count starts afresh when the instance first gets ready, and whenever it has run for long.
        steady = wall_ms() - process.since_ms >= 1000 * limits.FLEET_CRASH_RESET_S
        if ready and (steady or task_id not in self._exits_before_ready):
            self._exits_before_ready[task_id] = process.exits
        crashes = min(process.exits - self._exits_before_ready.get(task_id, 0), limits.FLEET_CRASHES_MAX)
        last_exit = process.last if process.exits else ""
        status = TaskStatus(
            assigned.service_name, assigned.release, ready, crashes=crashes, restarts=process.exits, last_exit=last_exit
        )
        if ready:
            return status

        health = instance.health_status
        crashing = crashes >= limits.FLEET_CRASHES_MAX
        problem = last_exit
        if health.status is HealthState.UNHEALTHY and process.state == "running" and not crashing:
            problem = health.error_message + (f"; the previous process {last_exit}" if last_exit else "")
        return msgspec.structs.replace(
            status,
            failed=crashing and task_id not in self._exits_before_ready,
            problem=truncate_line(problem),
            log=self._last_lines(task_id, assigned.key, process.exits),
        )

    def _last_lines(self, task_id: str, key: str, exits: int) -> tuple[str, ...]:
        """An instance's last log lines, cached because every change to them causes a write to the store. The log is
        reread whenever the process has exited. Until the instance is ready for the first time, it is also reread
        periodically.
        """
        now = asyncio.get_running_loop().time()
        read_at, exits_at_read, lines = self._logs.get(task_id, (-_LOG_REFRESH_S, 0, ()))
        if exits != exits_at_read or (task_id not in self._exits_before_ready and now >= read_at + _LOG_REFRESH_S):
            tail = last_lines(self._runner.supervisor.task_dir(task_id), limits.FLEET_ERROR_LOG_LINES)
            lines = self._preparer.output.lines(key, task_id, [line.decode(errors="replace") for line in tail])
            self._logs[task_id] = now, exits, lines
        return lines
