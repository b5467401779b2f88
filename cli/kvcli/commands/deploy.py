"""`kv deploy` and `kv scale`: roll out new versions of services without failed requests."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.commands import deploy_kubernetes
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import Group, command, group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode, visible
from kvstore.util.plurals import plural
from kvstore.util.tasks import Tasks

if TYPE_CHECKING:
    from kvfleet.deploy.deployments import Deployments
    from kvfleet.deploy.overview import ServiceOverview
    from kvfleet.deploy.releases import Deployment
    from kvstore.client import AsyncClient


_NEW: Final = "new"
_REPORT_STALL_S: Final = 5.0
_NO_CONTROLLER: Final = "no controller is running; waiting for an agent that has 'services' in its configuration file"
_COLUMNS: Final = ("RELEASE", "VERSION", "STATUS", "WHEN", "BY")


class _Deploy(Group):
    """A group whose default command is `new`."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if subcommand := super().get_command(ctx, cmd_name):
            return subcommand
        return None if cmd_name.startswith("-") else self.commands[_NEW]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        names_command_or_help = any(word in self.commands or word in ("-h", "--help") for word in args)
        if args and not names_command_or_help:
            args = [_NEW, *args]
        return super().parse_args(ctx, args)


@group(cls=_Deploy, short_help="Roll out a new version of a service.")
def deploy() -> None:
    """Roll out a new version of a service: kv deploy PACKAGE==VERSION, which is short for kv deploy new."""


deploy.add_command(deploy_kubernetes.kubernetes)
deploy.add_command(deploy_kubernetes.manifest)


def with_deployments[T](action: Callable[[Deployments], Coroutine[Any, Any, T]]) -> T:
    """Runs `action` with the client that the options describe."""

    async def run(client: AsyncClient) -> T:
        from kvfleet.deploy.deployments import Deployments

        return await action(Deployments(client))

    return run_with_client(run)


@deploy.command(_NEW, short_help="Deploy a new version (the default command).")
@click.argument("what", metavar="[PACKAGE==VERSION|SERVICE]", required=False)
@click.option("-f", "--file", "path", metavar="FILE", shell_complete=completing.files, help="TOML: [service.NAME].")
@click.option(
    "--from", "source", metavar="SOURCE", shell_complete=completing.files, help="A folder, a wheel or git+URL@REF."
)
@click.option("--command", "program", metavar="COMMAND", help="The command to run; it listens at PORT.")
@click.option("--python", metavar="VERSION", help="Such as 3.12. [default: the project's, or this one]")
@click.option("--group", "groups", metavar="NAME", multiple=True, help="A dependency group to install too.")
@click.option("--include", metavar="PATTERN", multiple=True, help="Files to ship although git does not track them.")
@click.option("--health", metavar="PATH", help="Path of the HTTP health check.")
@click.option("--replicas", type=click.IntRange(0), metavar="N", help="How many instances.")
@click.option("--route", metavar="HOST/PATH", multiple=True, help="Host or path that HAProxy routes to it; repeatable.")
@click.option("--name", metavar="NAME", help="Service name. [default: the package's name]")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def new(
    what: str | None,
    path: str | None,
    source: str | None,
    name: str | None,
    detach: bool,
    program: str | None,
    **other_flags: Any,
) -> int:
    """Deploy a version of a package, a project with the versions of its lock file, or what FILE says, and wait until it
    is complete. What is not given stays as it was. If it fails, the previous version keeps serving, the last lines of
    output are shown, and the exit code is 4.
    """
    from kvcli.fleet import deploy_request

    flags = {"command": program, "from": source} | other_flags
    # For an option that was not given, click passes None, or () if it is repeatable.
    options = {key: value for key, value in flags.items() if value not in (None, ())}
    request = deploy_request.parse(what, path, name, options)
    release_number = with_deployments(request.submit)
    return report(request.name, release_number, detach)


@asynccontextmanager
async def reporting_delays(reasons: Callable[[], Awaitable[list[str]]]) -> AsyncIterator[None]:
    """If the block takes long, print what it is waiting for, so that the user learns it before the deadline."""
    import asyncio

    from kvstore.errors import KvError, LocalError

    async def print_reasons() -> None:
        printed: set[str] = set()
        while True:
            await asyncio.sleep(_REPORT_STALL_S)
            with suppress(KvError, LocalError):
                for reason in await reasons():
                    if reason not in printed:
                        printed.add(reason)
                        output.write_line(f"    waits for {visible(reason)}")
                        output.flush()

    with Tasks("progress") as tasks:
        if settings().output is not Mode.JSON:
            tasks.start(print_reasons())
        yield


def report(name: str, number: int, detach: bool, changed_settings: Collection[str] = ()) -> int:
    """Print the progress of the release, or of a newer one that includes its change. Returns the exit code."""
    from kvfleet.deploy.deployments import deployment_to_json
    from kvfleet.deploy.releases import NEW_KEY, DeploymentStatus

    if detach:
        output.write_result(
            {"service": name, "release": number}, f"{visible(name)}: release {number} is on its way", settings().output
        )
        return Exit.OK

    async def follow(deployments: Deployments) -> Deployment:
        for host in await deployments.changed_hosts(name):
            output.message(f"{host} {NEW_KEY.format(name=name, host=host)}")
        if not await deployments.leader():
            output.message(_NO_CONTROLLER)
        if await deployments.is_stopped(name):
            output.warn(f"{name} is stopped, so no instance tries this release before 'kv start {name}'")
        return await _with_output(deployments, await _follow_release(deployments, name, number, changed_settings))

    try:
        outcome = with_deployments(follow)
    except KeyboardInterrupt:
        output.message(f"release {number} of {name} continues; 'kv deploy status' shows its progress")
        return Exit.INTERRUPTED

    if settings().output is Mode.JSON:
        output.write_json({"service": name, **deployment_to_json(outcome)})
    elif outcome.status is DeploymentStatus.FAILED:
        for line in outcome.log:
            output.write_line(f"    {visible(line)}")
    return Exit.OK if outcome.status is DeploymentStatus.SUCCESS else Exit.REFUSED


async def _with_output(deployments: Deployments, deployment: Deployment) -> Deployment:
    """`deployment` with the output that its host has withheld, if the caller can get it."""
    from kvstore.errors import KvError, LocalError

    try:
        return await deployments.with_output(deployment)
    except (KvError, LocalError) as error:
        output.message(visible(f"cannot read the output of release {deployment.release}: {error}"))
        return deployment


async def _follow_release(
    deployments: Deployments, name: str, number: int, changed_settings: Collection[str]
) -> Deployment:
    """Print the progress of a release, then that of its successor, if it has one. Returns the final state."""
    latest = None
    successor = 0  # the number of a newer release that includes this one's change; 0 if there is none
    async with reporting_delays(lambda: deployments.waits_for(name, number)):
        async for deployment in deployments.follow(name, number):
            if deployment.superseded:
                successor = await deployments.successor(name, number, changed_settings)
                if successor:
                    continue  # the successor's outcome is reported instead
            _print_changes(name, number, latest, deployment)
            latest = deployment

    if successor:
        output.message(f"release {successor} replaces release {number}, and includes its change")
        return await _follow_release(deployments, name, successor, changed_settings)
    assert latest is not None
    return latest


def _print_changes(name: str, number: int, previous: Deployment | None, current: Deployment) -> None:
    """Print what has happened to release `number` between two of its states."""
    already_skipped = {} if previous is None else previous.skipped
    for host in sorted(current.skipped.keys() - already_skipped):
        output.message(visible(f"warning: {host} is skipped: {current.skipped[host]}"))
    if settings().output is Mode.JSON:
        return

    if previous is None and current.change:
        output.write_line(f"{visible(name)} release {number}: {visible(current.change)}")
    had_job_host = previous is not None and previous.job_host
    if current.job_host and not had_job_host:
        output.write_line(f"{visible(name)}: the release command runs on {visible(current.job_host)}")
    if previous is None or previous.status is not current.status:
        reason = f": {current.reason}" if current.reason else ""
        output.write_line(f"{visible(name)} {visible(current.version)}: {current.status}{visible(reason)}")
        output.flush()


@deploy.command(short_help="Show services and their rollout status.")
@global_options
def status() -> None:
    """Print every deployed service: what serves, how many instances are ready, their restarts, and the state of its
    newest release. Problems follow on standard error, each with what to do.
    """
    from kvfleet.deploy.overview import overview

    fleet = run_with_client(overview)
    rows = [_status_row(name, service) for name, service in fleet.services.items()]
    columns = ("SERVICE", "REPLICAS", *_COLUMNS, "READY", "RESTARTS", "SERVING", "WHY")
    output.write_listing(fleet.to_json(), columns, rows, settings().output)
    output.flush()
    for problem in fleet.problems:
        output.message(visible(f"{problem.detail}; {problem.remedy}"))


def _status_row(name: str, service: ServiceOverview) -> list[str]:
    reason = service.canary_progress or service.latest.reason
    serving = f"{service.good} {service.serving}" if service.good else "nothing"  # the release's number and version
    return [
        name,
        f"{service.replicas} {service.scaling}".strip(),
        *_row(service.latest),
        str(service.ready),
        str(service.restarts),
        serving,
        reason,
    ]


@deploy.command(short_help="List the deployments of a service.")
@click.argument("name", metavar="SERVICE")
@global_options
def history(name: str) -> None:
    """Print the last deployments of a service, the newest last: who made each, what it changed, and why it failed."""
    from kvfleet.deploy.deployments import deployment_to_json

    async def run(deployments: Deployments) -> list[Deployment]:
        entries = [*await deployments.history(name)]
        if entries and settings().output is Mode.JSON:  # the table has no column for the output
            entries[-1] = await _with_output(deployments, entries[-1])
        return entries

    entries = with_deployments(run)
    rows = [[*_row(deployment), deployment.change, deployment.reason] for deployment in entries]
    document = [deployment_to_json(deployment) for deployment in entries]
    output.write_listing(document, (*_COLUMNS, "CHANGE", "WHY"), rows, settings().output)


def _row(deployment: Deployment) -> list[str]:
    """The cells for _COLUMNS."""
    from datetime import datetime

    when = datetime.fromtimestamp(deployment.updated_at_ms / 1000).astimezone()
    cells = (str(deployment.release), deployment.version, str(deployment.status))
    return [*cells, when.isoformat(sep=" ", timespec="seconds"), deployment.deployed_by]


@deploy.command(short_help="Go back to an earlier release.")
@click.argument("name", metavar="SERVICE")
@click.option(
    "--to", "number", type=click.IntRange(1), metavar="RELEASE", help="The release to restore, with its settings."
)
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def rollback(name: str, number: int | None, detach: bool) -> int:
    """Deploy the last complete release that has other code, with the packages that it had and today's settings. With
    --to, the settings go back as well. What changes is printed first.
    """
    return report(name, with_deployments(lambda deployments: deployments.rollback(name, number)), detach)


@deploy.command(short_help="End the watch of a canary or blue-green release.")
@click.argument("name", metavar="SERVICE")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def promote(name: str, detach: bool) -> int:
    """Let the release that is on trial replace the old one now, without waiting for the rest of 'watch_s'."""
    return report(name, with_deployments(lambda deployments: deployments.promote(name)), detach)


@deploy.command(short_help="Let a user deploy services.")
@click.argument("grantee", metavar="USER")
@click.argument("names", metavar="SERVICE...", nargs=-1, required=True)
@global_options
def grant(grantee: str, names: tuple[str, ...]) -> None:
    """Let USER deploy these services, change their settings, read their logs and run commands in them. A new user is
    created, and its KV_USER and KV_PASSWORD are printed. The password is random, or KV_NEW_PASSWORD.
    """
    from kvcli.fleet.fleet_users import set_up
    from kvfleet.agent import access

    set_up(grantee, lambda client, password: access.grant(client, grantee, names, password))


@deploy.command(short_help="Remove a service permanently.")
@click.argument("name", metavar="SERVICE")
@click.option("--detach", is_flag=True, help="Do not wait until its instances have stopped.")
@global_options
def remove(name: str, detach: bool) -> int:
    """Remove a service with its releases, settings and secrets, and wait until its instances have stopped. To only stop
    it: kv stop SERVICE.
    """

    async def run(deployments: Deployments) -> None:
        await deployments.remove(name)
        if not detach:
            if not await deployments.leader():
                output.message(_NO_CONTROLLER)
            async with reporting_delays(lambda: deployments.ending(name)):
                await deployments.ended(name)

    try:
        with_deployments(run)
    except KeyboardInterrupt:
        output.message(f"{name} is removed; its instances are still stopping")
        return Exit.INTERRUPTED

    state = "is removed; its instances are stopping" if detach else "is removed"
    output.write_result({"service": name}, f"{visible(name)} {state}", settings().output)
    return Exit.OK


@command(short_help="Change a service's number of instances.")
@click.argument("name", metavar="SERVICE")
@click.argument("replicas", metavar="N|MIN-MAX")
@global_options
def scale(name: str, replicas: str) -> None:
    """Run N instances of a service from now on, or as many between MIN and MAX as its load needs."""
    if (match := re.fullmatch(r"\s*\+?([0-9]{1,9})(?:-([0-9]{1,9}))?\s*", replicas)) is None:
        raise click.UsageError(f"{replicas!r} is neither a number of instances, such as 5, nor a range, such as 2-12")

    minimum_text, maximum_text = match.groups()
    minimum = int(minimum_text)
    document: dict[str, Any] = {"service": name}
    if maximum_text is None:
        with_deployments(lambda deployments: deployments.scale(name, minimum))
        document["replicas"] = minimum
        text = f"{plural(minimum, 'instance is', 'instances are')} wanted"
    else:
        maximum = int(maximum_text)
        with_deployments(lambda deployments: deployments.autoscale(name, minimum, maximum))
        document |= {"min_replicas": minimum, "max_replicas": maximum}
        text = f"{minimum} to {maximum} instances, as the load needs"
    output.write_result(document, f"{visible(name)}: {text}", settings().output)
