"""`kv agent`: run the agent, which starts, registers and checks the services of this host."""

from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.help.usage_errors import require_linux
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import visible

if TYPE_CHECKING:
    from kvfleet.registry.rows import ServiceInstance
    from kvstore.client import AsyncClient

_POLL_S: Final = 0.5


@group(short_help="Run and monitor the services of this host.", invoke_without_command=True)
@click.option(
    "--config",
    "path",
    metavar="FILE",
    envvar="KV_AGENT_CONFIG",
    shell_complete=completing.files,
    help="A TOML file. [env: KV_AGENT_CONFIG]",
)
@click.option("--name", metavar="HOST", help="This host's name. [default: the machine's]")
@click.option("--address", metavar="ADDRESS", help="Its address for other hosts. [default: detected]")
@click.option(
    "--data-dir",
    metavar="DIR",
    shell_complete=completing.directories,
    help="Directory for its state. [default: ./kv-agent]",
)
@click.option("--listen", metavar="HOST:PORT", help="The HTTP API. [default: 127.0.0.1:8490]")
@click.option("--listen-dns", metavar="HOST:PORT", help="DNS, with Consul's names. [default: none]")
@click.option("--listen-consul", metavar="HOST:PORT", help="Consul's HTTP API, reads only. [default: none]")
@click.option("--procfile", metavar="FILE", shell_complete=completing.files, help="Start the processes of a Procfile.")
@click.option(
    "--run", "commands", multiple=True, metavar="NAME=COMMAND", help="Also start this command, with PORT set."
)
@click.option("--stop", "should_stop", is_flag=True, help="Stop this agent and all its services.")
@click.option("--dev", is_flag=True, help="Demo mode, with a store and two examples.")
@global_options
def agent(
    path: str | None,
    procfile: str | None,
    commands: tuple[str, ...],
    should_stop: bool,
    dev: bool,
    **flags: Any,
) -> int:
    """Run the agent of this host until SIGINT or SIGTERM. Its services keep running without it, until --stop."""
    if click.get_current_context().invoked_subcommand is not None:
        return Exit.OK

    require_linux("kv agent")
    import asyncio
    import dataclasses
    from pathlib import Path

    from kvfleet.agent.server import serve, stop
    from kvfleet.agent.settings import load, local_assignments, services_from_commands
    from kvfleet.process.procfiles import RELEASE_PROCESS_TYPE, run_release
    from kvstore.client import AsyncClient
    from kvstore.telemetry.logging import set_up

    agent_settings, services = load(path, flags)
    if should_stop:
        for instance in asyncio.run(stop(Path(agent_settings.data_dir))):
            output.write_line(f"{instance} has ended")
        return Exit.OK

    # The release process of a Procfile is not a service: it runs once, before the others start.
    procfile_services = services_from_commands(procfile, commands=())
    if (release := procfile_services.pop(RELEASE_PROCESS_TYPE, None)) is not None:
        assignments = local_assignments(procfile_services)
        asyncio.run(run_release(release, assignments, Path(agent_settings.data_dir), agent_settings.user))
    services |= procfile_services
    services |= services_from_commands(path=None, commands=commands)

    if dev:
        from kvfleet.agent.dev import run as run_dev

        def write(*lines: str) -> None:
            for line in lines:
                output.write_line(line)
            output.flush()

        asyncio.run(run_dev(agent_settings, services, write))
        return Exit.OK

    set_up()
    options = settings()

    def client_of(token: str | None) -> AsyncClient:
        # This client acts for a caller, so it must not present the certificate that identifies the agent.
        tls = None if options.tls is None else dataclasses.replace(options.tls, cert=None, key=None)
        return AsyncClient(options.endpoints, timeout_s=options.timeout_s, token=token, tls=tls)

    async def run() -> None:
        async with options.client(credentials=options.credentials) as client:
            await serve(client, agent_settings, services, client_for_token=client_of)

    asyncio.run(run())
    return Exit.OK


@agent.command(short_help="Remove a host that is permanently gone.")
@click.argument("host")
@global_options
def remove(host: str) -> None:
    """Remove HOST, whose agent is permanently gone, and print what ran there. Its deployed instances are started on
    other hosts. Refused while its agent is alive.
    """
    from kvfleet.deploy.releases import remove_host
    from kvfleet.registry.rows import row_to_dict

    async def run(client: AsyncClient) -> tuple[ServiceInstance, ...]:
        return await remove_host(client, host)

    instances = run_with_client(run)
    ids = ", ".join(visible(instance.id) for instance in instances) or "nothing"
    output.write_result(
        {"host": host, "instances": [row_to_dict(instance) for instance in instances]},
        f"{visible(host)} is removed; {ids} ran there",
        settings().output,
    )


@agent.command(short_help="Create the user of a host's agent.")
@click.argument("host")
@click.option("--no-controller", is_flag=True, help="It may not act as the controller.")
@global_options
def admit(host: str, no_controller: bool) -> None:
    """Create the user agent-HOST with the permissions that the agent of HOST needs, and print KV_USER and KV_PASSWORD
    for its environment. The password is random, or KV_NEW_PASSWORD. An existing user keeps its own.
    """
    from kvcli.fleet.fleet_users import set_up
    from kvfleet.agent import access

    set_up(
        access.agent_user(host),
        lambda client, password: access.admit(client, host, password, controller=not no_controller),
    )


@agent.command(short_help="Move the instances of a host to others.")
@click.argument("host")
@click.option("--detach", is_flag=True, help="Do not wait until they have moved.")
@global_options
def drain(host: str, detach: bool) -> int:
    """Replace every deployed instance of HOST by one on another host, and wait until none is left. HOST gets no new
    ones until kv agent undrain.
    """
    import asyncio

    from kvcli.commands.deploy import reporting_delays
    from kvfleet.deploy import drains

    async def run(client: AsyncClient) -> None:
        async def waiting() -> list[str]:
            return [
                f"{instance} to be replaced on another host"
                for instance in await drains.remaining_instances(client, host)
            ]

        await drains.drain(client, host)
        async with reporting_delays(waiting):
            while not detach and await drains.remaining_instances(client, host):
                await asyncio.sleep(_POLL_S)

    try:
        run_with_client(run)
    except KeyboardInterrupt:
        output.message(f"{host} is still being drained; 'kv agent undrain {host}' ends that")
        return Exit.INTERRUPTED

    text = f"{host} is being drained" if detach else f"{host} is drained; 'kv agent undrain {host}' puts it back"
    output.write_result({"host": host}, visible(text), settings().output)
    return Exit.OK


@agent.command(short_help="Put a drained host back into service.")
@click.argument("host")
@global_options
def undrain(host: str) -> None:
    """Let HOST run deployed instances again. Some move back to it, until each service is spread evenly."""
    from kvfleet.deploy import drains

    run_with_client(lambda client: drains.undrain(client, host))
    output.write_result({"host": host}, visible(f"{host} is back in service"), settings().output)
