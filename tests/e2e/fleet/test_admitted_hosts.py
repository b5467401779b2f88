"""Scheduled commands on hosts that have only the permissions that `kv agent admit` grants."""

import pytest

from kvfleet.agent import access
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import Schedule, Scheduler, schedules_table
from kvfleet.process.program import Program
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.events import SCHEDULES_STREAM
from kvstore.client import AsyncClient
from tests.support.fleet.hosts import RUN_AS
from tests.support.steady import eventually

PASSWORD = "correct horse battery"


@pytest.mark.long
@pytest.mark.parametrize("controller", [True, False])
async def test_admitted_host_runs_schedules_or_reports_the_missing_permission(steady_cluster, tmp_path, controller):
    endpoints = steady_cluster(1).endpoints
    async with AsyncClient(endpoints) as anonymous:
        await anonymous.enable_auth(PASSWORD)

    async with (
        AsyncClient(endpoints, user="root", password=PASSWORD) as root,
        AsyncClient(endpoints, user="agent-h1", password=PASSWORD) as host,
    ):
        await access.admit(root, "h1", PASSWORD, controller=controller)
        overdue = Schedule(cron="* * * * *", program=Program(command="true", user=RUN_AS), since_ms=wall_ms() - 60_000)
        await schedules_table(root).put("backup", overdue)

        scheduler = Scheduler(host, "h1")
        runner = ScheduledRuns(host, "h1", lambda: "agent", ("*",), tmp_path, RUN_AS)
        for component in (scheduler, runner):
            await component.start()

        try:
            if controller:
                await eventually(lambda: root.events(SCHEDULES_STREAM))
                assert (await root.events(SCHEDULES_STREAM))[0].text("type") == "schedule.done"
            else:
                await eventually(lambda: scheduler.problem == "write is not allowed on the key 'fleet/schedules/'")
        finally:
            for component in (scheduler, runner):
                await component.stop()
