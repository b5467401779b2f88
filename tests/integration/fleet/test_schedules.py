"""Schedules: their due times, and that each run starts once; against the HTTP server with a store in memory."""

import asyncio
import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

import msgspec
import pytest

from kvfleet import limits
from kvfleet.events import scheduled_runs, schedules
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import (
    SCHEDULES_STREAM,
    Run,
    RunState,
    Schedule,
    Scheduler,
    last_due_ms,
    last_runs_table,
    next_due_ms,
    no_runner_reason,
    schedules_table,
    validate_schedule,
)
from kvfleet.process import job
from kvfleet.process.program import Program
from kvfleet.registry.rows import Host, Roles, hosts_table
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest
from tests.support.fleet.hosts import RUN_AS
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually


def epoch_ms(text: str, zone: str = "UTC") -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone)).timestamp() * 1_000)


def due_times(cron: str, after: str, until: str) -> list[str]:
    """The due times in Berlin local time, with their UTC offset."""
    schedule = Schedule(cron=cron, timezone="Europe/Berlin", stream="s")
    at = epoch_ms(after)
    end = epoch_ms(until)
    found = []
    while (at := next_due_ms(schedule, at)) < end:
        found.append(datetime.fromtimestamp(at / 1_000, ZoneInfo("Europe/Berlin")).isoformat())
    return found


def test_due_time_skipped_or_repeated_by_daylight_saving_fires_once() -> None:
    assert due_times("30 2 * * *", "2026-03-28T12:00", "2026-03-30T12:00") == [
        "2026-03-29T03:00:00+02:00",  # there is no half past two
        "2026-03-30T02:30:00+02:00",
    ]
    assert due_times("30 2 * * *", "2026-10-24T12:00", "2026-10-26T12:00") == [
        "2026-10-25T02:30:00+02:00",
        "2026-10-26T02:30:00+01:00",
    ]
    assert len(due_times("0 * * * *", "2026-10-24T23:00", "2026-10-25T03:00")) == 3  # hourly runs are unaffected


def test_only_the_last_missed_run_starts_unless_too_old() -> None:
    schedule = Schedule(cron="*/10 * * * *", stream="s")
    midnight = epoch_ms("2026-01-01T00:00")
    assert last_due_ms(schedule, midnight, epoch_ms("2026-01-01T00:35")) == epoch_ms("2026-01-01T00:30")
    assert last_due_ms(schedule, midnight, epoch_ms("2026-01-01T00:09")) is None

    daily = Schedule(cron="0 0 * * *", stream="s")
    assert last_due_ms(daily, epoch_ms("2025-12-31T12:00"), epoch_ms("2026-01-01T00:59")) == midnight
    assert last_due_ms(daily, epoch_ms("2025-12-31T12:00"), epoch_ms("2026-01-01T01:01")) is None


@pytest.mark.parametrize(
    "invalid",
    [
        pytest.param(Schedule(cron="* * * *", stream="s"), id="four fields"),
        pytest.param(Schedule(cron="* * * * * *", stream="s"), id="six fields"),
        pytest.param(Schedule(cron="0 0 31 2 *", stream="s"), id="31 February"),
        pytest.param(Schedule(cron="* * * * *"), id="no action"),
        pytest.param(Schedule(cron="* * * * *", stream="s", program=Program(command="true")), id="two actions"),
        pytest.param(Schedule(cron="* * * * *", stream="s", timezone="../etc/passwd"), id="invalid time zone"),
        pytest.param(Schedule(cron="* * * * *", stream="s", retry=-1), id="negative retry"),
    ],
)
def test_schedule_that_is_never_due_or_does_nothing_is_refused(invalid: Schedule) -> None:
    with pytest.raises(BadRequest):
        validate_schedule(invalid)


START_MS = epoch_ms("2026-01-01T00:00:30")


class Clock:
    """A manual clock. Each host reads its own clock; here they all share this one."""

    def __init__(self) -> None:
        self.now_ms = START_MS

    def __call__(self) -> int:
        return self.now_ms


@pytest.fixture
async def node() -> AsyncIterator[HttpFixture]:
    """An HTTP server whose store's log time starts at START_MS, like the hosts' clock."""
    node = HttpFixture()
    node.store.advance_log_time(START_MS - node.store.machine.last_stamp.ms)
    await node.server.start()
    yield node
    await node.server.close()


@pytest.fixture
async def client(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(scheduled_runs, "_RETRY_S", 0.05)
    monkeypatch.setattr(scheduled_runs, "_POLL_S", 0.01)
    host, port = node.server.address
    async with AsyncClient(f"http://{host}:{port}") as client:
        yield client


async def test_each_due_time_publishes_one_event_under_any_leader(client: AsyncClient) -> None:
    clock = Clock()
    await schedules_table(client).put("tick", Schedule(cron="* * * * *", stream="ticks", since_ms=clock.now_ms))

    for minute in range(1, 4):
        scheduler = Scheduler(client, f"h{minute}", clock)
        await scheduler.start()
        clock.now_ms += 60_000
        await eventually(lambda count=minute: has_ticks(client, count))
        await scheduler.stop()

    assert [event.text("due") for event in await client.events("ticks")] == [
        f"2026-01-01T00:0{minute}:00+00:00" for minute in range(1, 4)
    ]


async def has_ticks(client: AsyncClient, count: int) -> bool:
    return len(await client.events("ticks")) >= count


async def test_command_runs_on_one_host_and_its_result_is_published(client: AsyncClient, tmp_path: Path) -> None:
    clock = Clock()
    program = Program(command=f"echo $SCHEDULE_DUE >> {tmp_path}/ran; exit 3", user=RUN_AS)
    await schedules_table(client).put("backup", Schedule(cron="1 0 * * *", program=program, since_ms=clock.now_ms))
    hosts = [
        ScheduledRuns(client, name, lambda name=name: f"agent-{name}", allowed, tmp_path / name, RUN_AS)
        for name, allowed in (("h1", ("back*",)), ("h2", ("*",)), ("h3", ("other",)))
    ]
    leader = Scheduler(client, "h1", clock)

    for each in (leader, *hosts):
        await each.start()
    clock.now_ms += 60_000
    await eventually(lambda: client.events(SCHEDULES_STREAM))
    for each in (leader, *hosts):
        await each.stop()

    (event,) = await client.events(SCHEDULES_STREAM)
    assert (event.text("type"), event.text("subject")) == ("schedule.failed", "backup")
    assert event.text("reason") == "ended with exit code 3"
    assert event.text("host") in ("h1", "h2")
    assert (tmp_path / "ran").read_text() == "2026-01-01T00:01:00+00:00\n"


@pytest.mark.parametrize("already_running", [False, True])
async def test_no_command_runs_for_a_world_writable_store(
    client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, already_running: bool
) -> None:
    """No command runs, whether the store was open to everyone when the agent started or became so later."""
    members = {"members": [{"http": "http://127.0.0.1:8480", "peer": "192.0.2.7:8481"}]}
    cluster_mock = AsyncMock(return_value=members)
    program = Program(command=f"touch {tmp_path}/ran")
    await schedules_table(client).put("backup", Schedule(cron="* * * * *", program=program))
    host = ScheduledRuns(client, "h1", lambda: "agent", ("*",), tmp_path / "h1", RUN_AS)
    if already_running:
        await host.start()
        await eventually(lambda: host._runs.revision)

    monkeypatch.setattr(AsyncClient, "cluster_document", cluster_mock)
    await last_runs_table(client).put("backup", Run(due_ms=1))
    if not already_running:
        await host.start()
    await eventually(lambda: cluster_mock.await_count >= 3)
    await host.stop()

    entry = await last_runs_table(client).get("backup")
    assert entry is not None
    assert entry.row == Run(due_ms=1)


@pytest.mark.parametrize("retry", [0, 1])
async def test_run_on_a_dead_host_is_reported_and_retried_only_if_configured(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, retry: int
) -> None:
    monkeypatch.setattr(limits, "SCHEDULE_LOST_S", 0.05)
    clock = Clock()
    schedule = Schedule(cron="1 0 * * *", program=Program(command="true"), retry=retry, since_ms=clock.now_ms)
    await schedules_table(client).put("backup", schedule)
    run = Run(clock.now_ms, RunState.RUNNING, host="dead", agent="a", changed_at_ms=clock.now_ms)
    await last_runs_table(client).put("backup", run)
    await hosts_table(client).put("h1", Host("127.0.0.1", agent="b", version="1", started_at_ms=0))

    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    await eventually(lambda: client.events(SCHEDULES_STREAM))
    await asyncio.sleep(0.2)
    await scheduler.stop()

    (event,) = await client.events(SCHEDULES_STREAM)
    assert (event.text("type"), event.text("reason")) == ("schedule.lost", "dead is silent")
    entry = await last_runs_table(client).get("backup")
    assert entry is not None
    assert (entry.row.state, entry.row.attempt) == ((RunState.DUE, 2) if retry else (RunState.LOST, 1))


@pytest.mark.long
async def test_host_with_a_fast_clock_delays_no_run(node: HttpFixture, client: AsyncClient) -> None:
    clock = Clock()
    await schedules_table(client).put("tick", Schedule(cron="* * * * *", stream="ticks", since_ms=clock.now_ms))
    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    await eventually(lambda: scheduler.is_leader)

    clock.now_ms += 3_600_000
    await eventually(lambda: "ahead of the store's" in scheduler.problem)
    assert await client.events("ticks") == []

    clock.now_ms = START_MS + 60_000
    await eventually(lambda: has_ticks(client, 1))
    await scheduler.stop()
    (event,) = await client.events("ticks")
    assert event.text("due") == "2026-01-01T00:01:00+00:00"


async def test_unusable_schedule_blocks_no_other(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "_WRITE_TIMEOUT_S", 0.2)
    clock = Clock()
    await client.bound_stream("full", events=1)
    await client.add_group("full", "nobody", after="0")
    await client.publish("full", {"n": "0"})
    schedule = Schedule(cron="* * * * *", stream="full", since_ms=clock.now_ms)
    await schedules_table(client).put("a", schedule)
    await schedules_table(client).put("b", msgspec.structs.replace(schedule, since_ms=1 << 62))
    await schedules_table(client).put("tick", msgspec.structs.replace(schedule, stream="ticks"))

    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    clock.now_ms += 60_000
    await eventually(lambda: has_ticks(client, 1))
    await eventually(
        lambda: "schedule a: the stream is full" in scheduler.problem and "schedule b: " in scheduler.problem
    )
    await scheduler.stop()


async def test_command_not_started_by_the_next_due_time_is_reported(client: AsyncClient) -> None:
    clock = Clock()
    schedule = Schedule(cron="* * * * *", program=Program(command="true"), since_ms=clock.now_ms)
    await schedules_table(client).put("backup", schedule)

    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    for _ in range(2):
        clock.now_ms += 60_000
        await eventually(lambda: is_due_at(client, clock.now_ms - 30_000))
    await scheduler.stop()

    (event,) = await client.events(SCHEDULES_STREAM)
    assert (event.text("type"), event.text("due")) == ("schedule.lost", "2026-01-01T00:01:00+00:00")


async def is_due_at(client: AsyncClient, due_ms: int) -> bool:
    entry = await last_runs_table(client).get("backup")
    return entry is not None and entry.row.due_ms == due_ms


async def test_unclaimed_command_is_not_started_hours_later(node: HttpFixture, client: AsyncClient) -> None:
    clock = Clock()
    schedule = Schedule(cron="0 0 1 1 *", program=Program(command="true"), since_ms=clock.now_ms)
    await schedules_table(client).put("backup", schedule)
    await last_runs_table(client).put("backup", Run(clock.now_ms, changed_at_ms=clock.now_ms))

    clock.now_ms += 3_601_000
    node.store.advance_log_time(3_601_000)
    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    await eventually(lambda: client.events(SCHEDULES_STREAM))
    await scheduler.stop()

    (event,) = await client.events(SCHEDULES_STREAM)
    assert (event.text("type"), event.text("reason")) == ("schedule.lost", "no host has started it")


def test_log_above_its_limit_is_truncated(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"x" * 101)
    with log.open("ab") as output:
        job.truncate_log(output.fileno(), 101)
        assert log.stat().st_size == 101
        job.truncate_log(output.fileno(), 100)
    assert log.stat().st_size == 0


@pytest.mark.parametrize("declared_lost", [False, True])
async def test_the_next_agent_adopts_a_running_command(
    client: AsyncClient, tmp_path: Path, declared_lost: bool
) -> None:
    script = (
        "echo start >> trace; for _ in $(seq 6000); do [ -e go ] && break; sleep 0.02; done; echo end >> trace; exit 3"
    )
    program = Program(command=script, directory=str(tmp_path))
    trace = tmp_path / "trace"
    await schedules_table(client).put("backup", Schedule(cron="* * * * *", program=program))
    await last_runs_table(client).put("backup", Run(due_ms=1))
    first, second = (ScheduledRuns(client, "h1", lambda: "agent", ("*",), tmp_path / "h1", RUN_AS) for _ in range(2))

    await first.start()
    await eventually(AsyncMock(side_effect=trace.exists))
    await first.stop()
    if declared_lost:
        await last_runs_table(client).put("backup", Run(due_ms=1, attempt=2))

    await second.start()
    await eventually(AsyncMock(side_effect=lambda: second._running))
    (tmp_path / "go").touch()
    await eventually(lambda: client.events(SCHEDULES_STREAM))
    await second.stop()

    assert [each.text("reason") for each in await client.events(SCHEDULES_STREAM)] == ["ended with exit code 3"]
    assert trace.read_text().split() == ["start", "end"] * (1 + declared_lost)


def test_cron_macros_are_stored_as_five_fields() -> None:
    assert validate_schedule(Schedule(cron="@daily", stream="s")).cron == "0 0 * * *"
    with pytest.raises(BadRequest, match="@hourly"):
        validate_schedule(Schedule(cron="@reboot", stream="s"))


def test_a_schedule_that_no_agent_runs_says_what_is_missing() -> None:
    command = Schedule(cron="@daily", program=Program(command="true"))
    event = Schedule(cron="@daily", stream="s")
    scheduler, worker = (
        Host("", agent="", version="", started_at_ms=0, roles=each)
        for each in (Roles(events=True), Roles(schedules=("back*",)))
    )

    assert "'events = true'" in no_runner_reason("backup", event, [])
    assert "'events = true'" in no_runner_reason("backup", command, [worker])
    assert 'schedules = ["report"]' in no_runner_reason("report", command, [scheduler, worker])
    assert no_runner_reason("backup", command, [scheduler, worker]) == ""
    assert no_runner_reason("backup", event, [scheduler]) == ""


def test_schedule_without_a_time_zone_uses_utc() -> None:
    schedule = Schedule(cron="0 3 * * *", stream="s")
    assert next_due_ms(schedule, epoch_ms("2026-01-01T00:00")) == epoch_ms("2026-01-01T03:00")
    assert datetime.fromtimestamp(0, UTC).year == 1970


@pytest.mark.parametrize("retry", [0, limits.SCHEDULE_RETRY_MAX])
async def test_runs_missed_by_over_an_hour_are_recorded_as_lost_and_not_started(
    client: AsyncClient, retry: int
) -> None:
    clock = Clock()
    since_ms = epoch_ms("2025-12-28T12:00")
    schedule = Schedule(cron="0 22 * * *", program=Program(command="true"), retry=retry, since_ms=since_ms)
    await schedules_table(client).put("backup", schedule)

    scheduler = Scheduler(client, "h1", clock)
    await scheduler.start()
    await eventually(lambda: "backup" in scheduler._next_due)  # it has nothing more to do
    await scheduler.stop()

    (event,) = await client.events(SCHEDULES_STREAM)
    assert [event.text(name) for name in ("type", "due", "attempt")] == [
        "schedule.lost",
        "2025-12-31T22:00:00+00:00",
        "0",
    ]
    assert event.text("reason").endswith("nor any run since 2025-12-28T22:00:00+00:00")
    assert (await last_runs_table(client).get("backup")).row.state is RunState.LOST


async def test_the_last_due_time_still_starts_after_missed_ones(client: AsyncClient) -> None:
    since_ms = epoch_ms("2025-01-01T00:00")
    await schedules_table(client).put("tick", Schedule(cron="* * * * *", stream="ticks", since_ms=since_ms))

    scheduler = Scheduler(client, "h1", Clock())
    await scheduler.start()
    await eventually(lambda: has_ticks(client, 1))
    await scheduler.stop()

    assert [event.text("due") for event in await client.events(SCHEDULES_STREAM)] == ["2025-12-31T23:00:00+00:00"]
    assert [event.text("due") for event in await client.events("ticks")] == ["2026-01-01T00:00:00+00:00"]


def test_a_due_time_is_either_started_or_missed() -> None:
    daily = Schedule(cron="0 0 * * *", stream="s")
    noon = epoch_ms("2025-12-31T12:00")
    midnight = epoch_ms("2026-01-01T00:00")

    assert last_due_ms(daily, noon, midnight + 3_599_999) == midnight
    assert schedules.missed_run(daily, noon, midnight + 3_599_999) is None
    assert last_due_ms(daily, noon, midnight + 3_600_000) is None
    missed = schedules.missed_run(daily, noon, midnight + 3_600_000)
    assert (missed.due_ms, missed.reason) == (midnight, "no scheduler has started it within an hour")


def test_a_run_ends_with_its_command_and_not_when_the_agent_returns(tmp_path: Path) -> None:
    record = tmp_path / "backup.run"
    record.write_text('5 1\n""\n')
    os.utime(record, (60, 60))

    assert scheduled_runs.RunFiles(tmp_path, "backup").outcome(Run(5)) == Run(5, RunState.DONE, changed_at_ms=60_000)
