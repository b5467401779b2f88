"""Schedules: at each due time an event is published, or a command is run on one host.

SC1. One agent at a time is the scheduler, elected among those configured for it. It handles a due time in one
     transaction, which succeeds only while it leads and only if that time is later than the last one handled. So each
     due time starts at most once, regardless of leader changes and clock jumps.
SC2. A due time is an instant, not a wall-clock reading. As in cron, a time that a daylight saving change skips is due
     right after the change, and a time that it repeats is due once.
SC3. Of the due times that passed without a leader only the last is started, unless it is older than
     SCHEDULE_LATE_S_MAX. Those that are older are recorded as one lost run, which is never retried. A run that no host
     has started in that time is lost too. A due time that comes while the previous run is in progress is skipped.
SC4. A command is started by the host that claims the run by writing its name into it; only hosts whose configuration
     allows the schedule do so. It starts at most once: if the host dies after its claim, whether it started is unknown.
SC5. A run is lost if its host is silent for SCHEDULE_LOST_S, or no longer knows of it. Like every outcome, that is
     published in the stream `schedules`. The run is retried at most `retry` times.
SC6. By SC1, a run that a fast clock starts too early blocks every run that is due before it. So a host whose clock is
     ahead of the store's by more than SCHEDULE_AHEAD_S_MAX starts no schedules.
"""

import asyncio
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, tzinfo
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
import structlog
from cronsim import CronSim, CronSimError

from kvfleet import limits
from kvfleet.leader_election import ElectedWorker
from kvfleet.process.program import Program, validate_program
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.events import SCHEDULES_STREAM, EventWriter
from kvfleet.registry.rows import Host, hosts_table
from kvstore.client import AsyncClient, txn
from kvstore.client.locks import AsyncElection
from kvstore.client.tables import Cache, Entry, Table
from kvstore.errors import BadRequest, Forbidden, LocalError, StreamFull, TooLarge, UpgradeIncomplete

log = structlog.get_logger("kvfleet")

ELECTION_KEY: Final = "fleet/schedules"
LAST_RUNS_PREFIX: Final = "fleet/scheduled/"
_WRITE_TIMEOUT_S: Final = 2.0
# Errors that concern only one schedule, or the row of its last run.
_SCHEDULE_ERRORS: Final = (BadRequest, Forbidden, StreamFull, TooLarge, UpgradeIncomplete, ValueError, OverflowError)
_CRON_FIELD_COUNT: Final = 5
_CRON_MACROS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_CLOCK_JUMP_THRESHOLD_S: Final = 1.0
_RECHECK_MS: Final = 1_000  # the longest pause between two looks at a schedule
_CACHE_POLL_S: Final = 0.01
_PROBLEMS_SHOWN_MAX: Final = 3
_START_DELAY_MS_MAX: Final = int(limits.SCHEDULE_LATE_S_MAX * 1_000)
# The `attempt` of a missed run. It is beyond every `retry`, so that no scheduler of any version starts the run.
_MISSED_ATTEMPT: Final = limits.SCHEDULE_RETRY_MAX + 2


class Schedule(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A recurring action, whose due times are given by the expression `cron` in `timezone`. The action is either to
    publish an event with `fields` to `stream`, or to run `program`.

    `retry`: how many times a lost or failed run is retried.
    `service`: if set, the program runs in the environment of this service's deployed release.
    """

    cron: str
    timezone: str = "UTC"
    stream: str = ""
    fields: dict[str, str] = {}
    program: Program | None = None
    retry: int = 0
    since_ms: int = 0
    """Only due times after this time are run."""
    service: str = ""


class RunState(StrEnum):
    """The state of a schedule's last run."""

    DUE = "due"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    LOST = "lost"


class Run(msgspec.Struct, frozen=True, omit_defaults=True):
    """The most recent run of a schedule. `due_ms` is the time at which it was due. `attempt` starts at 1, and increases
    with each retry.
    """

    due_ms: int
    state: RunState = RunState.DUE
    attempt: int = 1
    host: str = ""
    agent: str = ""
    """The id of the agent that has claimed the run."""
    changed_at_ms: int = 0
    reason: str = ""

    @property
    def ended(self) -> bool:
        """Whether the run is in a final state."""
        return self.state in (RunState.DONE, RunState.FAILED, RunState.LOST)


def schedules_table(client: AsyncClient) -> Table[Schedule]:
    """All schedules, by name."""
    return Table(client, "fleet/schedule/", Schedule)


def last_runs_table(client: AsyncClient) -> Table[Run]:
    """The last run of each schedule, by name."""
    return Table(client, LAST_RUNS_PREFIX, Run)


def validate_schedule(schedule: Schedule) -> Schedule:
    """Validate a schedule, and expand a macro such as @daily to five fields. Raises BadRequest if the schedule can
    never be due, or has no action.
    """
    schedule = msgspec.structs.replace(schedule, cron=_CRON_MACROS.get(schedule.cron.strip().lower(), schedule.cron))

    runs_command = schedule.program is not None
    publishes_event = bool(schedule.stream)
    if runs_command == publishes_event:  # both, or neither
        raise BadRequest("a schedule must either publish an event or run a command")
    if schedule.program is not None:
        validate_program(schedule.program)
    if schedule.service and (schedule.program is None or schedule.program.user):
        raise BadRequest("a schedule in the release of a service needs a command, and runs as that service's user")
    if not 0 <= schedule.retry <= limits.SCHEDULE_RETRY_MAX:
        raise BadRequest(f"retry must be 0 to {limits.SCHEDULE_RETRY_MAX}")

    # The library would accept a sixth field for seconds.
    if len(schedule.cron.split()) != _CRON_FIELD_COUNT:
        raise BadRequest(
            f"{schedule.cron[:64]!r} is not a cron schedule: give {_CRON_FIELD_COUNT} fields, or @hourly, @daily, ..."
        )
    next_due_ms(schedule, wall_ms())  # raises for an invalid expression or time zone
    return schedule


def no_runner_reason(name: str, schedule: Schedule, hosts: Iterable[Host]) -> str:
    """Explain why none of the live agents can run a schedule. Returns "" if an agent can run it."""
    all_roles = [host.roles for host in hosts]
    if not any(roles.events for roles in all_roles):
        return "no agent runs schedules: start one with 'events = true' in its file"
    patterns = [pattern for roles in all_roles for pattern in roles.schedules]
    if schedule.program is not None and not any(fnmatchcase(name, pattern) for pattern in patterns):
        return f"no agent may run its command: add 'schedules = [\"{name}\"]' to the file of one"
    return ""


def _time_zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise BadRequest(f"{name[:64]!r} is not a time zone, such as Europe/Berlin") from None


def next_due_ms(schedule: Schedule, ms: int) -> int:
    """The first due time after `ms`, in milliseconds since 1970. Raises BadRequest if there is none."""
    try:
        start = datetime.fromtimestamp(ms / 1_000, _time_zone(schedule.timezone))
    except ValueError, OverflowError, OSError:
        raise BadRequest(f"{ms} ms since 1970 is not a valid time") from None

    try:
        for due in CronSim(schedule.cron, start):
            due_ms = round(due.timestamp() * 1_000)
            if due_ms > ms:  # when clocks are set back, the library can return the same instant again
                return due_ms
    except CronSimError as error:
        raise BadRequest(f"{schedule.cron[:64]!r} is not a cron schedule: {error}") from None
    raise BadRequest(f"{schedule.cron[:64]!r} is never due")


def last_due_ms(schedule: Schedule, after_ms: int, now_ms: int) -> int | None:
    """The latest due time that is after `after_ms` and not after `now_ms`. Returns None if there is no such time, or if
    it lies more than SCHEDULE_LATE_S_MAX in the past.
    """
    search_from_ms = max(after_ms, now_ms - _START_DELAY_MS_MAX)
    due_ms = None
    while (next_ms := next_due_ms(schedule, search_from_ms)) <= now_ms:
        due_ms = next_ms
        search_from_ms = next_ms
    return due_ms


def missed_run(schedule: Schedule, after_ms: int, now_ms: int) -> Run | None:
    """The lost run that stands for all due times after `after_ms` that are too old to start; None if there are none."""
    too_old_ms = now_ms - _START_DELAY_MS_MAX
    first_ms = next_due_ms(schedule, after_ms)
    if first_ms > too_old_ms:
        return None

    # Bisect for the last one: a schedule may have been due every minute for months.
    last_ms = first_ms
    end_ms = too_old_ms  # no due time lies between this and `too_old_ms`
    while last_ms < end_ms:
        middle_ms = (last_ms + end_ms) // 2
        if (due_ms := next_due_ms(schedule, middle_ms)) <= end_ms:
            last_ms = due_ms
        else:
            end_ms = middle_ms

    reason = "no scheduler has started it within an hour"
    if last_ms != first_ms:
        reason += f", nor any run since {datetime.fromtimestamp(first_ms / 1_000, UTC).isoformat()}"
    return Run(last_ms, RunState.LOST, _MISSED_ATTEMPT, changed_at_ms=now_ms, reason=reason)


class Scheduler(ElectedWorker):
    """Starts each schedule at its due times. It is active only while this agent is the elected scheduler."""

    def __init__(self, client: AsyncClient, host: str, now_ms: Callable[[], int] = wall_ms) -> None:
        self.event_writer = EventWriter(client, SCHEDULES_STREAM)
        self._now_ms = now_ms
        self._schedules: Cache[Schedule] = schedules_table(client).cache()
        self._runs: Cache[Run] = last_runs_table(client).cache()
        self._hosts: Cache[Host] = hosts_table(client).cache()
        self._silent_since: dict[str, float] = {}  # by host name
        self._problems: dict[str, str] = {}  # by schedule name
        # Each schedule's next due time, cached by (schedule, start time): computing it is slow for rare schedules.
        self._next_due: dict[str, tuple[tuple[Schedule, int], int]] = {}
        super().__init__(client, ELECTION_KEY, host, self._schedules, self._runs, self._hosts)

    def _log_problem(self, problem: str) -> None:
        log.info("cannot lead schedules", problem=problem)

    async def _lead(self, election: AsyncElection) -> None:
        log.info("elected scheduler")
        self._silent_since.clear()
        self._problems.clear()
        checked_offset_s = 0.0  # far from any real offset, so the first round checks the clock

        while not election.lost:
            self._changed.clear()
            now_ms = self._now_ms()
            # This offset changes only if the wall clock is set, or the machine was suspended.
            offset_s = now_ms / 1_000 - asyncio.get_running_loop().time()
            if abs(offset_s - checked_offset_s) > _CLOCK_JUMP_THRESHOLD_S:
                await self._check_clock(election, now_ms)
                checked_offset_s = offset_s

            self._forget_removed_schedules()
            next_ms = await self._advance_all_schedules(election, now_ms)
            pause_ms = max(next_ms - self._now_ms(), 1)
            await self._wait_for_change(pause_ms / 1_000)

    def _forget_removed_schedules(self) -> None:
        for name in self._problems.keys() - self._schedules.keys():
            self._set_problem(name, "")
        for name in self._next_due.keys() - self._schedules.keys():
            del self._next_due[name]

    async def _advance_all_schedules(self, election: AsyncElection, now_ms: int) -> int:
        """Advance the schedules, and return when to look at them again. They advance concurrently, because a write
        that the store does not accept is retried for a while.
        """
        advances = [
            self._try_advance_schedule(name, entry.row, election, now_ms) for name, entry in self._schedules.items()
        ]
        next_ms = now_ms + _RECHECK_MS
        for result in await asyncio.gather(*advances, return_exceptions=True):  # all end before an error is raised
            if isinstance(result, BaseException):
                raise result
            next_ms = min(next_ms, result)
        return next_ms

    async def _try_advance_schedule(self, name: str, schedule: Schedule, election: AsyncElection, now_ms: int) -> int:
        """Call `_advance_schedule` for one schedule. An error that affects only this schedule is recorded instead of
        raised. Returns the time at which to look at the schedule again.
        """
        try:
            next_ms = await self._advance_schedule(name, schedule, election, now_ms)
            self._set_problem(name, "")
            return next_ms
        except _SCHEDULE_ERRORS as error:  # the other schedules continue
            self._set_problem(name, str(error))
            return now_ms + _RECHECK_MS

    def _set_problem(self, name: str, problem: str) -> None:
        """Record why a schedule does not run, and log it once; "" clears the problem."""
        if self._problems.get(name, "") == problem:
            return

        if problem:
            log.warning("schedule cannot be used", schedule=name, problem=problem)
            self._problems[name] = problem
        else:
            del self._problems[name]

        lines = [f"schedule {schedule_name}: {reason}" for schedule_name, reason in self._problems.items()]
        self.problem = "; ".join(lines[:_PROBLEMS_SHOWN_MAX])

    async def _check_clock(self, election: AsyncElection, now_ms: int) -> None:
        """Raises LocalError if this host's clock is more than SCHEDULE_AHEAD_S_MAX ahead of the store's."""
        # The store stamps this write with its own time.
        await election.proclaim(self._host)
        candidate = await self._client.get(election.key)
        ahead_s = 0.0 if candidate is None else (now_ms - candidate.stamp.ms) / 1_000
        if ahead_s > limits.SCHEDULE_AHEAD_S_MAX:
            raise LocalError(f"the clock of this host is {ahead_s:,.0f} s ahead of the store's")

    async def _advance_schedule(self, name: str, schedule: Schedule, election: AsyncElection, now_ms: int) -> int:
        """Take the next action for one schedule, if any: mark its last run as lost, retry that run, or start a new run.
        Returns the time at which to look at the schedule again.
        """
        last = self._runs.get(name)
        if last is None:
            return await self._start_if_due(name, schedule, last, election, now_ms)

        run = last.row
        if run.state is RunState.RUNNING:
            if reason := self._lost_run_reason(run):
                await self._write_run(name, last, finished_run(run, RunState.LOST, reason, now_ms), election)
            return now_ms + _RECHECK_MS
        if run.state is RunState.DUE and now_ms - run.changed_at_ms > _START_DELAY_MS_MAX:
            lost = finished_run(run, RunState.LOST, "no host has started it", now_ms)
            await self._write_run(name, last, lost, election)
            return now_ms + 1  # at once
        if _should_retry(schedule, run):
            retry = Run(run.due_ms, attempt=run.attempt + 1, changed_at_ms=now_ms)
            await self._write_run(name, last, retry, election)
            return now_ms + _RECHECK_MS
        return await self._start_if_due(name, schedule, last, election, now_ms)

    async def _start_if_due(
        self, name: str, schedule: Schedule, last: Entry[Run] | None, election: AsyncElection, now_ms: int
    ) -> int:
        """Start a new run if a due time has come since the `last` run. Returns when to look at the schedule again."""
        after_ms = schedule.since_ms
        if last is not None:
            after_ms = max(after_ms, last.row.due_ms)
            if last.row.agent:  # a host has run the command: skip the due times that passed meanwhile (SC3)
                after_ms = max(after_ms, last.row.changed_at_ms)

        cache_key = (schedule, after_ms)
        if name in self._next_due:
            cached_key, next_ms = self._next_due[name]
            if cached_key == cache_key and now_ms < next_ms:
                return next_ms

        # A row without `since_ms` does not say since when it is due. A run that waits for a host is not replaced.
        if after_ms and (last is None or last.row.ended) and (missed := missed_run(schedule, after_ms, now_ms)):
            await self._write_run(name, last, missed, election)
            return now_ms + 1  # at once

        due_ms = last_due_ms(schedule, after_ms, now_ms)
        if due_ms is None:
            next_ms = next_due_ms(schedule, max(after_ms, now_ms))
            self._next_due[name] = (cache_key, next_ms)
            return next_ms

        lost = None
        if last is not None and last.row.state is RunState.DUE:
            lost = finished_run(last.row, RunState.LOST, "no host has started it before the next one was due", now_ms)

        run = Run(due_ms, changed_at_ms=now_ms)
        steps: list[txn.Step] = []
        if schedule.stream:  # publishing the event is the whole run
            run = msgspec.structs.replace(run, state=RunState.DONE, host=self._host)
            due = datetime.fromtimestamp(due_ms / 1_000, UTC).isoformat()
            steps.append(txn.Append(schedule.stream, {"schedule": name, "due": due, **schedule.fields}))
        await self._write_run(name, last, run, election, *steps, lost=lost)
        return now_ms + 1  # at once

    def _lost_run_reason(self, run: Run) -> str:
        """The reason to consider a run lost: its host is unresponsive, or has a different agent now. Returns "" if the
        run is not lost.
        """
        host = self._hosts.get(run.host)
        if host is not None:
            self._silent_since.pop(run.host, None)
            return "" if host.row.agent == run.agent else f"{run.host} has another agent now"

        now = asyncio.get_running_loop().time()
        silent_s = now - self._silent_since.setdefault(run.host, now)
        return f"{run.host} is silent" if silent_s >= limits.SCHEDULE_LOST_S else ""

    async def _write_run(
        self,
        name: str,
        known: Entry[Run] | None,
        run: Run,
        election: AsyncElection,
        *steps: txn.Step,
        lost: Run | None = None,
    ) -> None:
        """Write `run` to the store as the schedule's last run, and wait until the local cache shows it. Nothing is
        written unless this host is still the leader and the stored run is still `known`. If `run` replaces a lost run,
        pass that as `lost`, so that an event is published for it.
        """
        table = last_runs_table(self._client)
        unchanged = txn.mod_revision(table.key(name)) == (0 if known is None else known.revision)
        events = [] if lost is None else [outcome_event(name, lost)]
        if run.ended and not steps:  # a run with `steps` publishes an event of its own
            events.append(outcome_event(name, run))

        result = await self.event_writer.write(
            [election.guard, unchanged], [table.step(name, run), *steps], events, _WRITE_TIMEOUT_S
        )
        if not result.succeeded:
            election.check()  # raises if this host is known to have lost the election
            return

        log.info("schedule", schedule=name, due_ms=run.due_ms, state=run.state, attempt=run.attempt)
        while self._runs.revision < result.revision and not election.lost:
            await asyncio.sleep(_CACHE_POLL_S)


def _should_retry(schedule: Schedule, run: Run) -> bool:
    """Whether a lost or failed command has retries left."""
    return (
        run.state in (RunState.LOST, RunState.FAILED) and schedule.program is not None and run.attempt <= schedule.retry
    )


def finished_run(run: Run, state: RunState, reason: str, now_ms: int) -> Run:
    """A copy of `run` in the final state `state`."""
    return msgspec.structs.replace(run, state=state, reason=reason[:500], changed_at_ms=now_ms)


def outcome_event(name: str, run: Run) -> txn.Append:
    """A transaction step that publishes the outcome of a finished run as an event."""
    due = datetime.fromtimestamp(run.due_ms / 1_000, UTC)
    fields = {"type": f"schedule.{run.state}", "subject": name, "due": due.isoformat(), "host": run.host}
    attempt = 0 if run.attempt == _MISSED_ATTEMPT else run.attempt
    return txn.Append(SCHEDULES_STREAM, {**fields, "attempt": str(attempt), "reason": run.reason or "none"})
