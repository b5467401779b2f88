"""`kv run`: one command in the release of a service that serves."""

from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client
from kvcli.process.child import WithCommand, child_command

if TYPE_CHECKING:
    from kvstore.client import AsyncClient


@command(cls=WithCommand, short_help="Run a command in a service's release.")
@click.argument("name", metavar="SERVICE")
@global_options
def run(name: str) -> int:
    """Run the command behind -- once, on a host of SERVICE, in the release that serves: with its packages, files,
    settings and secrets. Its output is printed, and its exit code is this one's. It has no standard input. Ctrl-C ends
    it.
    """
    from kvfleet.deploy import remote_run

    if not (words := child_command()):
        raise click.UsageError(f"say what to run: kv run {name} -- COMMAND")

    def write(data: bytes) -> None:
        output.write_bytes(data)
        output.flush()

    async def execute(client: "AsyncClient") -> int:
        return await remote_run.run(client, name, words, write)

    return run_with_client(execute)
