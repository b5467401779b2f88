"""One-off commands, which a host runs once in the environment of a release: release commands (such as migrations), and
the commands of `kv run` (`kvfleet.deploy.remote_run`).

1. A command is recorded in the host's state before it is started, so that no agent starts it a second time.
2. Each command has its own supervising process (a shim), so it keeps running if the agent exits.
3. A release command is never stopped before its deployment's deadline, because an interrupted migration is worse than a
   slow one.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import JobStatus, release_key
from kvfleet.deploy.remote_run import JobRequest, job_requests_table, output_seal_context
from kvfleet.deploy.sealing import CannotDecrypt, seal
from kvfleet.host.local_state import StartedJob, StateFile
from kvfleet.host.preparation import ReleasePreparer
from kvfleet.process.logs import LOG_FILE, last_lines
from kvfleet.process.supervisor import Status, Supervisor
from kvfleet.registry.checks import truncate_line
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache
from kvstore.errors import BadRequest

_JOBS_DIR: Final = "jobs"


class _OutputPart(NamedTuple):
    """The part of a job's output that the host currently reports, and its encrypted form."""

    offset: int
    length: int
    box: str


class OneOffJobs:
    """Runs the one-off jobs of a host, and reports their status. A release command is identified by the key of its
    release, and any other job by the key of its request.
    """

    def __init__(
        self, client: AsyncClient, host: str, file: StateFile, preparer: ReleasePreparer, wake: Callable[[], None]
    ) -> None:
        self._host = host
        self._file = file
        self._preparer = preparer
        self._supervisor = Supervisor(file.path.parent / _JOBS_DIR)
        self._requests: Cache[JobRequest] = job_requests_table(client).cache()
        self._requests.on_change(lambda _: wake())
        self._watching = False
        self._start_errors: dict[str, str] = {}
        self._output_parts: dict[str, _OutputPart] = {}

    async def start_watching(self) -> None:
        """Start watching for job requests. Raises KvError."""
        if not self._watching:
            await self._requests.begin()
            self._watching = True

    async def stop(self) -> None:
        """Stop watching; running commands continue. Idempotent."""
        await self._requests.end()

    async def update(self) -> None:
        """Start the requested commands, and remove those that are no longer requested. Raises OSError."""
        if not self._watching:
            return

        state = self._file.state
        requests = self._requests_for_this_host()
        requested = {*state.run.jobs, *requests}
        self._start_errors = {key: problem for key, problem in self._start_errors.items() if key in requested}
        for key, job in [*state.jobs.items()]:
            # If the service was removed and deployed again, another release now has the job's release number.
            replaced = job.created_at_ms != state.releases[job.release].created_at_ms
            if key not in requested or replaced:
                await self._remove_job(key, job)

        # Release commands.
        for key in state.run.jobs:
            if key not in state.jobs and self._is_prepared(key):
                await self._start_job(key, release_name=key, command=state.releases[key].spec.release)

        # The commands of `kv run`.
        for key in requests.keys() - state.jobs.keys() - self._start_errors.keys():
            service, _, _ = key.partition("/")
            release = release_key(service, requests[key].release)
            if not self._is_prepared(release):
                self._start_errors[key] = "was not started: the host does not have this release any more"
            elif len(state.jobs) >= limits.FLEET_JOBS_MAX:
                self._start_errors[key] = f"was not started: {len(state.jobs)} other jobs are running there"
            else:
                await self._start_job(key, release, requests[key].command)

    def _is_prepared(self, release_name: str) -> bool:
        """Whether the preparation of a release has ended without an error."""
        return self._preparer.results.get(release_name) == ""

    def _requests_for_this_host(self) -> dict[str, JobRequest]:
        """The job requests addressed to this host, by key (SERVICE/run-ID). Any other key is ignored, because it could
        be mistaken for that of a release command (SERVICE/N).
        """
        return {
            key: entry.row
            for key, entry in self._requests.items()
            if entry.row.host == self._host and _is_kv_run_job_id(key.partition("/")[2])
        }

    async def _start_job(self, key: str, release_name: str, command: str | Sequence[str]) -> None:
        """Record a command on disk, then start it, so that no agent can start it a second time."""
        release = self._file.state.releases[release_name]
        job = StartedJob(release_name, release.created_at_ms)
        self._file.state.jobs[key] = job

        try:
            await self._file.save()
            task = self._preparer.command_task(release_name, command)
            task = msgspec.structs.replace(task, once=True, log_bytes_max=limits.FLEET_LOG_MIB_MAX << 20, log_files=2)
            if key == release_name:  # a release command: stop it at the deployment's deadline
                # The shim begins to stop a task `stop_s` before its lease ends.
                until_s = time.clock_gettime(time.CLOCK_BOOTTIME) + release.spec.strategy.deadline_s + task.stop_s
                self._supervisor.set_lease_deadline(_task_id(key, job), until_s)
                task = msgspec.structs.replace(task, lease=True)
            self._supervisor.start(_task_id(key, job), task)
        except (BadRequest, OSError) as error:
            self._start_errors[key] = truncate_line(f"was not started: {error}")

    async def _remove_job(self, key: str, job: StartedJob) -> None:
        task_id = _task_id(key, job)
        if self._supervisor.status(task_id).state != "ended":
            if key != job.release:  # a release command is left to finish (rule 3)
                self._supervisor.request_stop(task_id)
            return

        await self._supervisor.stop(task_id)  # kill any processes that a killed shim has left behind
        if self._supervisor.remove(task_id):
            del self._file.state.jobs[key]
            self._output_parts.pop(key, None)
            self._file.state.prune()
            await self._file.save()

    def statuses(self) -> dict[str, JobStatus]:
        """The status of each job, for `HostStatus.jobs`."""
        statuses = {}
        requests = self._requests_for_this_host()
        for key, job in self._file.state.jobs.items():
            process = self._supervisor.status(_task_id(key, job))
            task_dir = self._supervisor.task_dir(_task_id(key, job))
            if key in requests:
                statuses[key] = self._status_with_output(key, requests[key], task_dir, _job_status(process))
            elif key == job.release:  # a release command
                statuses[key] = _job_status(process)
                if process.state == "ended" and process.code != 0:
                    lines = [line.decode(errors="replace") for line in last_lines(task_dir, limits.FLEET_JOB_LOG_LINES)]
                    log = self._preparer.output.lines(key, "release", lines)
                    statuses[key] = msgspec.structs.replace(statuses[key], log=log)
        return statuses | {key: JobStatus(problem=problem) for key, problem in self._start_errors.items()}

    def _status_with_output(self, key: str, request: JobRequest, task_dir: Path, result: JobStatus) -> JobStatus:
        """Build the status of a `kv run` job, with the next part of its output encrypted for the caller. The job's exit
        `result` is included only with the last part.
        """
        offset = max(0, request.received)
        if offset >= limits.FLEET_JOB_OUTPUT_BYTES_MAX:
            problem = f"was stopped: it has printed more than {limits.FLEET_JOB_OUTPUT_BYTES_MAX >> 20} MiB"
            return JobStatus(problem=problem, offset=offset)

        data = b""
        with suppress(FileNotFoundError), (task_dir / LOG_FILE).open("rb") as file:
            file.seek(offset)
            data = file.read(limits.FLEET_LOG_RESPONSE_BYTES_MAX)

        # An unchanged part is not sealed again: that gives different bytes, and so a write of the host's status.
        part = self._output_parts.get(key)
        if part is None or (part.offset, part.length) != (offset, len(data)):
            try:
                box = seal(request.public_key, data, output_seal_context(key, offset)) if data else ""
            except (ValueError, CannotDecrypt) as error:
                return JobStatus(problem=truncate_line(f"cannot send its output: {error}"), offset=offset)
            part = _OutputPart(offset, len(data), box)
            self._output_parts[key] = part

        if len(data) >= limits.FLEET_LOG_RESPONSE_BYTES_MAX:  # more may follow
            return JobStatus(offset=offset, output=part.box)
        return msgspec.structs.replace(result, offset=offset, output=part.box)


async def stop_all_jobs(directory: Path) -> None:
    """Stop the one-off commands that were started by the agent whose data directory is `directory`."""
    supervisor = Supervisor(directory / _JOBS_DIR)
    for task_id in supervisor.statuses():
        await supervisor.stop(task_id)


def _job_status(process: Status) -> JobStatus:
    if process.state != "ended":
        return JobStatus()
    if process.code is None:
        return JobStatus(problem="was interrupted")
    return JobStatus(code=process.code)


def _is_kv_run_job_id(text: str) -> bool:
    return text.startswith("run-") and text.isascii() and text.removeprefix("run-").isalnum()


def _task_id(key: str, job: StartedJob) -> str:
    return f"{key.replace('/', '-')}-{job.created_at_ms}"
