"""`kv service`: what runs where, through the agent of this host."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.fleet.agent_calls import run_with_agent, run_with_agent_login
from kvcli.help.pages import group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode, visible
from kvcli.parsing.seconds import Seconds

if TYPE_CHECKING:
    from kvfleet.client import FoundInstance
    from kvfleet.registry.rows import ServiceInstance


_COLUMNS: Final = ("ID", "HOST", "ADDRESS", "STATE", "TAGS", "WHY")


@group(short_help="List, register and resolve services.")
def service() -> None:
    """List, register and resolve services through the agent of this host ('kv agent'). KV_AGENT=http://HOST:PORT
    selects another agent.
    """


@service.command("list", short_help="List services.")
@global_options
def list_() -> None:
    """Print the name of every service, with its healthy and total instances."""
    services = run_with_agent(lambda agent: agent.request("GET", "/v1/services"))["services"]
    rows = [[name, f"{counts['healthy']}/{counts['instances']}"] for name, counts in services.items()]
    output.write_listing(services, ("SERVICE", "HEALTHY"), rows, settings().output)


@service.command(short_help="Show the instances of a service.")
@click.argument("name")
@global_options
def show(name: str) -> int:
    """Print every instance of the service NAME: where it is, its state, and why a check fails. Exit code 1 if there is
    none.
    """
    instances = run_with_agent(lambda agent: agent.service(name))
    if settings().output is Mode.JSON:
        from kvfleet.registry.rows import row_to_dict

        output.write_json([row_to_dict(instance) for instance in instances])
    elif instances:
        output.write_rows(_COLUMNS, [_row(instance) for instance in instances], settings().output)
    else:
        output.message(f"no instance of {visible(name)} is registered")
    return Exit.OK if instances else Exit.ABSENT


def _row(instance: FoundInstance) -> list[str]:
    state = "maintenance" if instance.maintenance else str(instance.health_status.status)
    reason = instance.maintenance or instance.health_status.error_message
    if instance.restarts:
        reason = "; ".join(filter(None, (reason, f"{instance.restarts} restart{'s' * (instance.restarts > 1)}")))
    address = f"{instance.host}:{instance.port}"
    return [
        instance.id,
        instance.host_name,
        address,
        state if instance.connected else f"{state}?",
        ",".join(instance.tags),
        reason,
    ]


@service.command(short_help="Print the addresses of healthy instances.")
@click.argument("name")
@click.option("--tag", metavar="TAG", help="Only instances with this tag.")
@global_options
def resolve(name: str, tag: str | None) -> int:
    """Print the address of every healthy instance of NAME, HOST:PORT, one a line. Exit code 1 if there is none."""
    usable = [instance for instance in run_with_agent(lambda agent: agent.service(name)) if instance.usable]
    addresses = [f"{instance.host}:{instance.port}" for instance in usable if tag is None or tag in instance.tags]
    if settings().output is Mode.JSON:
        output.write_json(addresses)
    else:
        for address in addresses:
            output.write_line(address)
    return Exit.OK if addresses else Exit.ABSENT


@service.command(short_help="Register an instance on this host.")
@click.argument("name")
@click.argument("port", type=click.IntRange(1, 65_535))
@click.option("--id", "instance_id", metavar="ID", help="Id of the instance. [default: NAME-PORT]")
@click.option("--host", default="", metavar="ADDRESS", help="Its address. [default: the host's]")
@click.option("--http", default="", metavar="PATH", help="Check it by a GET of this path.")
@click.option("--tcp", is_flag=True, help="Check it by a connection.")
@click.option(
    "--interval", type=Seconds(0), default=10.0, show_default=True, metavar="SECONDS", help="Time between checks."
)
@click.option("--tag", "tags", multiple=True, metavar="TAG", help="A tag; several may be given.")
@global_options
def register(
    name: str,
    port: int,
    instance_id: str | None,
    host: str,
    http: str,
    tcp: bool,
    interval: float,
    tags: tuple[str, ...],
) -> None:
    """Register what listens at PORT of this host as an instance of the service NAME, until it is deregistered. With
    auth, the name of a deployed service needs a user who may deploy it.
    """
    check = {"http": http, "tcp": tcp, "interval_s": interval}
    registration: dict[str, Any] = {"service_name": name, "port": port, "host": host, "tags": tags, "check": check}
    instance = run_with_agent_login(lambda agent: agent.register(instance_id or f"{name}-{port}", registration))
    _print_result(instance, "registered")


@service.command(short_help="Deregister an instance.")
@click.argument("instance_id", metavar="ID")
@click.option("--host", metavar="HOST", help="Its host, if not this one. That agent may be down.")
@global_options
def deregister(instance_id: str, host: str | None) -> None:
    """Deregister the instance ID of this host, or of another one. It stays so when that host's agent comes back."""
    if host is None:
        run_with_agent(lambda agent: agent.deregister(instance_id))
    else:
        _edit(host, instance_id, lambda _: None)
    output.write_result({"id": instance_id}, f"{visible(instance_id)} is deregistered", settings().output)


@service.command(short_help="Take an instance out of service temporarily.")
@click.argument("instance_id", metavar="ID")
@click.argument("reason", required=False, default="maintenance")
@click.option("--end", is_flag=True, help="End the maintenance.")
@click.option("--host", metavar="HOST", help="Its host, if not this one.")
@global_options
def maintenance(instance_id: str, reason: str, end: bool, host: str | None) -> None:
    """Remove the instance ID from discovery and the proxy until --end. 'kv service show' prints the REASON."""
    new_reason = "" if end else reason
    if host is None:
        changed = run_with_agent(lambda agent: agent.maintain(instance_id, new_reason))
    else:
        import msgspec

        edited = _edit(host, instance_id, lambda instance: msgspec.structs.replace(instance, maintenance=new_reason))
        assert edited is not None
        changed = edited
    _print_result(changed, "out of maintenance" if end else "in maintenance")


def _edit(
    host: str, instance_id: str, change: Callable[[ServiceInstance], ServiceInstance | None]
) -> ServiceInstance | None:
    from kvfleet.registry.rows import edit_instance

    return run_with_client(lambda client: edit_instance(client, host, instance_id, change))


def _print_result(instance: ServiceInstance, state: str) -> None:
    from kvfleet.registry.rows import row_to_dict

    output.write_result(row_to_dict(instance), f"{visible(instance.id)} is {state}", settings().output)
