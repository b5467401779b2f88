"""`kv restart`, `kv stop` and `kv start`, for deployed services."""

import click

from kvcli import output
from kvcli.commands.deploy import report, with_deployments
from kvcli.help.node_pointers import pointing_to_nodes
from kvcli.help.pages import command
from kvcli.options import global_options, settings
from kvcli.output import visible
from kvstore.util.plurals import plural


@command(short_help="Replace the instances of a service.")
@click.argument("name", metavar="SERVICE")
@click.option("--detach", is_flag=True, help="Do not wait for the rollout.")
@global_options
def restart(name: str, detach: bool) -> int:
    """Replace every instance of SERVICE, and of the other services of its application, one by one as in a deployment.
    Code and settings stay, and the release command does not run.
    """
    with pointing_to_nodes([name], "restart"):
        rollout = with_deployments(lambda deployments: deployments.restart(name))
    return report(name, rollout, detach)


@command(short_help="Stop the instances of a service.")
@click.argument("name", metavar="SERVICE")
@global_options
def stop(name: str) -> None:
    """Drain and stop every instance of SERVICE. It stays stopped, also across deployments, until kv start or kv
    scale.
    """
    with pointing_to_nodes([name], "down"):
        with_deployments(lambda deployments: deployments.stop(name))
    text = f"{name}: its instances are stopping; 'kv start {name}' starts it again"
    output.write_result({"service": name, "replicas": 0}, visible(text), settings().output)


@command(short_help="Start a service that was stopped.")
@click.argument("name", metavar="SERVICE")
@global_options
def start(name: str) -> None:
    """Run as many instances of SERVICE as before kv stop."""
    with pointing_to_nodes([name], "up"):
        replicas = with_deployments(lambda deployments: deployments.start(name))
    text = f"{name}: {plural(replicas, 'instance is', 'instances are')} wanted"
    output.write_result({"service": name, "replicas": replicas}, visible(text), settings().output)
