"""`kv run`: run a one-off command in the current release of a service."""

from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client
from kvcli.parsing.child_command import child_command
from kvcli.process.child import WithCommand

if TYPE_CHECKING:
    from kvstore.client import AsyncClient


@command(cls=WithCommand, short_help="Run a command in a service's release.")
@click.argument("name", metavar="SERVICE")
@global_options
def run(name: str) -> int:
    """Run the command after -- once, on a host of SERVICE, with the packages, files, settings and secrets of its
    current release. Its output and exit code are passed on. It has no standard input. Ctrl-C stops it.
    """
    from kvfleet.deploy import remote_run

    if not (words := child_command()):
        raise click.UsageError(f"missing command: kv run {name} -- COMMAND")

    def write(data: bytes) -> None:
        output.write_bytes(data)
        output.flush()

    async def execute(client: AsyncClient) -> int:
        return await remote_run.run(client, name, words, write)

    return run_with_client(execute)
