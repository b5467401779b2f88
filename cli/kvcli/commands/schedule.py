"""`kv schedule`: events and commands at due times."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvcli import output
from kvcli.commands.events import pairs
from kvcli.exit_codes import Exit
from kvcli.help.pages import group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode, visible
from kvcli.parsing.child_command import child_command
from kvcli.parsing.given_options import given_options
from kvcli.process.child import WithCommand
from kvstore import limits

if TYPE_CHECKING:
    from kvfleet.events.schedules import Schedule
    from kvfleet.registry.rows import Host
    from kvstore.client import AsyncClient


@group(short_help="Run commands and publish events at due times.")
def schedule() -> None:
    """At each due time, a schedule runs a command on one host or publishes an event, once. This needs agents ('kv
    agent'): one with 'events = true' is the scheduler, and those whose 'schedules' match the name may run the command.
    """


@schedule.command("add", cls=WithCommand, short_help="Add a schedule, or change it.")
@click.argument("name")
@click.argument("cron")
@click.option("--timezone", default="UTC", show_default=True, metavar="ZONE", help="Such as Europe/Berlin.")
@click.option("--publish", "stream", default="", metavar="STREAM", help="Publish an event, instead of a command.")
@click.option("--field", "fields", multiple=True, metavar="NAME=VALUE", help="A field of the event.")
@click.option(
    "--retry",
    type=click.IntRange(0, limits.SCHEDULE_RETRY_MAX),
    default=0,
    show_default=True,
    metavar="N",
    help="Retry a lost or failed run up to N times.",
)
@click.option("--service", default="", metavar="SERVICE", help="Run it in this service's release, as kv run does.")
@click.option("--as", "run_as", default="", metavar="USER", help="User of the command. [default: the agent's 'user']")
@global_options
def add(
    name: str, cron: str, timezone: str, stream: str, fields: tuple[str, ...], retry: int, run_as: str, service: str
) -> None:
    """Run the command after -- whenever CRON is due: minute, hour, day of the month, month, day of the week, as in
    cron, or @hourly, @daily, @weekly, @monthly, @yearly.

    Each due time starts at most once, on one host, whatever fails. A run whose host died is reported, and repeated
    only with --retry: it may have done its work. A due time during the previous run is skipped.

    If NAME exists, it keeps --timezone, --retry, and --service or --as, unless they are given; '' clears the last two.
    """
    import msgspec

    from kvfleet.deploy.deployments import Deployments
    from kvfleet.events.schedules import Schedule, next_due_ms, no_runner_reason, schedules_table, validate_schedule
    from kvfleet.process.program import Program
    from kvfleet.registry.checks import wall_ms

    command = child_command()
    given = given_options("timezone", "retry", "run_as", "service")
    new = validate_schedule(
        Schedule(
            cron=cron,
            timezone=timezone,
            stream=stream,
            fields=pairs(fields),
            program=Program(command=tuple(command), user=run_as) if command else None,
            retry=retry,
            since_ms=wall_ms(),
            service=service,
        )
    )

    async def run(client: AsyncClient) -> tuple[Schedule, str]:
        """Store the schedule. Returns it, and the reason why it will not run, or ""."""
        old = await _stored_schedule(client, name)
        definition = new if old is None else _continuing(old, new, given)
        if definition.service:
            await Deployments(client).spec(definition.service)  # raises NotFound
        await schedules_table(client).put(name, validate_schedule(definition))
        hosts = await _hosts(client)
        return definition, "" if hosts is None else no_runner_reason(name, definition, hosts)

    definition, problem = run_with_client(run)
    due = _iso_time(next_due_ms(definition, wall_ms()))
    text = f"{visible(name)} is added, but {visible(problem)}" if problem else f"{visible(name)} is due at {due}"
    document = {"name": name, **msgspec.to_builtins(definition), "next": due, "problem": problem or None}
    output.write_result(document, text, settings().output)


async def _stored_schedule(client: AsyncClient, name: str) -> Schedule | None:
    """The schedule of this name; None if there is none that the caller can read."""
    from kvfleet.events.schedules import schedules_table
    from kvstore.client.tables import NotARow
    from kvstore.errors import Forbidden

    with suppress(Forbidden, NotARow):
        if (entry := await schedules_table(client).get(name)) is not None:
            return entry.row
    return None


def _continuing(old: Schedule, new: Schedule, given: set[str]) -> Schedule:
    """`new` as the successor of `old`, with the old values of the options that were not `given`."""
    from msgspec.structs import replace

    new = replace(new, **{option: getattr(old, option) for option in {"timezone", "retry"} - given})
    keeps_environment = not given & {"run_as", "service"}  # these exclude each other
    if keeps_environment and old.program is not None and new.program is not None:
        new = replace(new, service=old.service, program=replace(new.program, user=old.program.user))
    if old.since_ms and (old.cron, old.timezone) == (new.cron, new.timezone):
        new = replace(new, since_ms=old.since_ms)  # so that an open due time is not forgotten
    return new


async def _hosts(client: AsyncClient) -> list[Host] | None:
    """The hosts that are alive; None if the caller cannot read them."""
    from kvfleet.registry.rows import hosts_table
    from kvstore.client.tables import NotARow
    from kvstore.errors import Forbidden

    try:
        return [entry.row async for entry in hosts_table(client).scan()]
    except Forbidden, NotARow:
        return None


def _iso_time(ms: int) -> str:
    from datetime import UTC, datetime

    return datetime.fromtimestamp(ms / 1_000, UTC).isoformat().replace("+00:00", "Z")


@schedule.command("list", short_help="List schedules and their last runs.")
@global_options
def list_() -> None:
    """Print every schedule: when it is due next, when it was last, where that ran, and how it ended."""
    from kvfleet.events.schedules import last_runs_table, next_due_ms, no_runner_reason, schedules_table
    from kvfleet.registry.checks import wall_ms

    async def run(client: AsyncClient) -> list[dict[str, Any]]:
        runs = {entry.key: entry.row async for entry in last_runs_table(client).scan()}
        rows = []
        hosts = await _hosts(client)
        async for entry in schedules_table(client).scan():
            last = runs.get(entry.key)
            rows.append(
                {
                    "name": entry.key,
                    "cron": entry.row.cron,
                    "next": _iso_time(next_due_ms(entry.row, wall_ms())),
                    "last": None if last is None else _iso_time(last.due_ms),
                    "host": None if last is None else last.host or None,
                    "state": None if last is None else str(last.state),
                    "reason": None if last is None else last.reason or None,
                    "problem": None if hosts is None else no_runner_reason(entry.key, entry.row, hosts) or None,
                }
            )
        return rows

    rows = run_with_client(run)
    if settings().output is Mode.JSON:
        output.write_json(rows)
        return

    for row in rows:
        if problem := row.pop("problem"):
            output.message(f"{visible(row['name'])} will not run: {visible(problem)}")
    cells = [["" if value is None else visible(str(value)) for value in row.values()] for row in rows]
    output.write_rows(("NAME", "CRON", "NEXT", "LAST", "HOST", "STATE", "WHY"), cells, settings().output)


@schedule.command("remove", short_help="Remove a schedule.")
@click.argument("name")
@global_options
def remove(name: str) -> int:
    """Remove the schedule NAME. A running command is not stopped. Exit code 1 if there is no such schedule."""
    from kvfleet.events.schedules import last_runs_table, schedules_table

    async def run(client: AsyncClient) -> bool:
        if await schedules_table(client).get(name) is None:
            return False
        await schedules_table(client).delete(name)
        await last_runs_table(client).delete(name)
        return True

    if not run_with_client(run):
        output.message(f"there is no schedule {visible(name)}")
        return Exit.ABSENT
    output.write_result({"name": name}, f"{visible(name)} is removed", settings().output)
    return Exit.OK
