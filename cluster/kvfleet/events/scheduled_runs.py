"""Executes scheduled commands (`kvfleet.events.schedules`) on this host. When a run is due, the host first claims it in
the store, so that each run is started at most once.

A command keeps running if the agent exits (`kvfleet.process.job`). After a restart, the agent waits for the command to
exit and reports the outcome. Meanwhile it starts no other run of that schedule.
"""

import asyncio
import fcntl
import json
import os
import random
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
import structlog

from kvfleet.events.schedules import (
    Run,
    RunState,
    Schedule,
    finished_run,
    last_runs_table,
    outcome_event,
    schedules_table,
)
from kvfleet.process import job
from kvfleet.process.program import Program, Task, build_task, task_to_json
from kvfleet.process.trust import check_store, check_user
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.events import SCHEDULES_STREAM, EventWriter
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache, Entry
from kvstore.errors import BadRequest, KvError, LocalError
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_RETRY_S: Final = 2.0
_POLL_S: Final = 0.2
_open_owner_only: Final = partial(os.open, mode=0o600)


class RunFiles:
    """The files that record the last run of one schedule on this host.

    The record has two lines: which run it is, and then its outcome. `kvfleet.process.job` locks the record while the
    command runs, and appends the second line.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self._record = directory.absolute() / f"{quote(name, safe='')}.run"
        self._log = directory / f"{name.replace('/', '_')}.log"

    async def start(self, run: Run, task: Task) -> None:
        """Record the run, and start its command. Raises OSError."""
        self._record.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in (self._record, self._log):
            path.unlink(missing_ok=True)  # a daemon that the last run left behind may still hold them
        with open(self._record, "w", opener=_open_owner_only) as record:
            print(_run_label(run), file=record)

        with open(self._record) as lock, open(self._log, "ab", opener=_open_owner_only) as output:
            fcntl.flock(lock, fcntl.LOCK_EX)
            # The job inherits the lock, and holds it while the command runs.
            command = (sys.executable, "-I", "-S", job.__file__, str(self._record), str(lock.fileno()))
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=output,
                stderr=output,
                env={},
                pass_fds=(lock.fileno(),),
                start_new_session=True,
            )
            await process.communicate(json.dumps(task_to_json(task)).encode())

    def is_running(self) -> bool:
        """Whether the schedule's command is currently running on this host."""
        try:
            with open(self._record) as record:
                has_outcome = record.read().count("\n") >= 2
                if not has_outcome:
                    fcntl.flock(record, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except FileNotFoundError:
            return False
        except BlockingIOError:
            return True  # the job still holds the lock
        return False

    def outcome(self, run: Run) -> Run:
        """`run` in its final state."""
        with suppress(OSError, ValueError):  # the record is missing, or has no outcome
            label, outcome_line = self._record.read_text().splitlines()
            if label == _run_label(run):
                reason = json.loads(outcome_line)
                state = RunState.FAILED if reason else RunState.DONE
                # Not the present: the agent may have been down since, and due times until the end count as skipped.
                ended_ms = self._record.stat().st_mtime_ns // 1_000_000
                return finished_run(run, state, reason, ended_ms)

        reason = "its result is unknown: the host or the agent was restarted while it ran"
        return finished_run(run, RunState.LOST, reason, wall_ms())


def _run_label(run: Run) -> str:
    return f"{run.due_ms} {run.attempt}"


class ScheduledRuns:
    """Runs the commands of the schedules whose names match one of the patterns in `allowed`."""

    def __init__(
        self,
        client: AsyncClient,
        host: str,
        agent_id: Callable[[], str],
        allowed: tuple[str, ...],
        directory: Path,
        user: str,
        task_in_release: Callable[[str, str | Sequence[str]], Task | None] = lambda *_: None,
    ) -> None:
        """`agent_id` returns the id of this host's agent. `user` is the default user that commands run as.
        `task_in_release(service, command)` builds a task that runs the command in the environment of the service's
        deployed release; it returns None if this host has no such release.
        """
        self.problem = ""
        """Why this host runs no schedules; "" if it does."""

        self._task_in_release = task_in_release
        self._client = client
        self.event_writer = EventWriter(client, SCHEDULES_STREAM)
        self._host = host
        self._agent_id = agent_id
        self._allowed = allowed
        self._directory = directory
        self._user = user

        self._schedules: Cache[Schedule] = schedules_table(client).cache()
        self._runs: Cache[Run] = last_runs_table(client).cache()
        self._changed = asyncio.Event()
        self._tasks = Tasks("scheduled runs", essential=True)
        self._supervisors = Tasks("scheduled commands")
        self._running: dict[str, asyncio.Task[None]] = {}

    async def start(self) -> None:
        """Start watching for runs, whether or not the store is reachable."""
        for cache in (self._schedules, self._runs):
            cache.on_change(lambda _: self._changed.set())
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop watching for due runs. Commands that have already started keep running. Idempotent."""
        await self._tasks.stop()
        await self._supervisors.stop()

    async def _run(self) -> None:
        while True:
            try:
                await check_store(self._client)
                async with self._schedules, self._runs:
                    await self._follow_runs()
            except (KvError, LocalError, OSError) as error:
                if self.problem != str(error):
                    log.warning("cannot run schedules", problem=str(error))
                self.problem = str(error)
            except Exception:
                log.exception("internal error")
            await asyncio.sleep(random.uniform(_RETRY_S / 2, _RETRY_S))

    async def _follow_runs(self) -> None:
        while True:
            self._changed.clear()
            for name, entry in list(self._runs.items()):
                await self._claim_or_resume_run(name, entry)
            self.problem = ""

            # Look again even without a change: this host may have got the release that a due run needs.
            with suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S):
                    await self._changed.wait()

    async def _claim_or_resume_run(self, name: str, entry: Entry[Run]) -> None:
        schedule = self._schedules.get(name)
        run = entry.row
        if schedule is None or schedule.row.program is None or name in self._running:
            return

        if run.state is RunState.RUNNING and run.agent == self._agent_id():
            # This agent has claimed the run earlier, for example before its restart.
            self._running[name] = self._supervisors.start(self._supervise(name, entry, schedule=None))
        elif RunFiles(self._directory, name).is_running():
            # The run was declared lost while the agent was down. Wait for its command, but report nothing.
            self._running[name] = self._supervisors.start(self._supervise(name, entry=None, schedule=None))
        elif run.state is RunState.DUE and any(fnmatchcase(name, pattern) for pattern in self._allowed):
            service = schedule.row.service
            lacks_release = service and self._task_in_release(service, schedule.row.program.command) is None
            if not lacks_release:
                await self._claim_and_start_run(name, entry, schedule.row)

    async def _claim_and_start_run(self, name: str, entry: Entry[Run], schedule: Schedule) -> None:
        """Start a due run, unless another host claims it first."""
        await check_store(self._client)  # auth may have been disabled meanwhile

        table = last_runs_table(self._client)
        claim = msgspec.structs.replace(
            entry.row, state=RunState.RUNNING, host=self._host, agent=self._agent_id(), changed_at_ms=wall_ms()
        )
        result = await self._client.txn([table.unchanged(entry)], [table.step(name, claim)])
        if result.succeeded:
            claimed = entry._replace(row=claim, revision=result.revision)
            self._running[name] = self._supervisors.start(self._supervise(name, claimed, schedule))

    async def _supervise(self, name: str, entry: Entry[Run] | None, schedule: Schedule | None) -> None:
        """Wait for the command of the schedule `name` to exit. If `schedule` is given, start the command first. If
        `entry` (the run's record in the store) is given, write the outcome to that record.
        """
        files = RunFiles(self._directory, name)
        failure = ""
        try:
            if entry is not None and schedule is not None:
                try:
                    await files.start(entry.row, self._build_task(name, schedule, entry.row))
                except (BadRequest, OSError) as error:
                    failure = f"cannot be started: {error}"

            while files.is_running():
                await asyncio.sleep(_POLL_S)
            if entry is not None:
                if failure:
                    ended = finished_run(entry.row, RunState.FAILED, failure, wall_ms())
                else:
                    ended = files.outcome(entry.row)
                await self._report_outcome(name, entry, ended)
        finally:
            self._running.pop(name, None)
            self._changed.set()

    async def _report_outcome(self, name: str, entry: Entry[Run], run: Run) -> None:
        """Write the final state of a run to the store, unless the run has been declared lost in the meantime."""
        log.info("scheduled command has ended", schedule=name, state=run.state, reason=run.reason)
        table = last_runs_table(self._client)
        while True:
            try:
                await self.event_writer.write(
                    [table.unchanged(entry)], [table.step(name, run)], [outcome_event(name, run)]
                )
                break
            except KvError, LocalError:
                await asyncio.sleep(_RETRY_S)

        # Wait for the cache, or `_claim_or_resume_run` would still see the run as running, and resume it.
        while (cached := self._runs.get(name)) is not None and cached.revision == entry.revision:
            await asyncio.sleep(_POLL_S)

    def _build_task(self, name: str, schedule: Schedule, run: Run) -> Task:
        program = schedule.program or Program()
        check_user(program, self._user)
        due = datetime.fromtimestamp(run.due_ms / 1_000, UTC).isoformat()
        variables = {"SCHEDULE": name, "SCHEDULE_DUE": due, "SCHEDULE_ATTEMPT": str(run.attempt)}

        if not schedule.service:
            return build_task(program, variables, user=self._user)
        if (task := self._task_in_release(schedule.service, program.command)) is None:
            raise BadRequest(f"this host no longer runs {schedule.service!r}")
        return msgspec.structs.replace(task, env=task.env | variables)
