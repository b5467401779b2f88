"""`kv elect`: campaign in an election and run a command as its leader, or observe the election."""

from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode, printable
from kvcli.parsing.child_command import child_command
from kvcli.parsing.seconds import Seconds
from kvcli.process.child import WithCommand, release_or_warn, run_and_release

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Leader


@command(cls=WithCommand, short_help="Run a command as the elected leader.", options_metavar="[OPTIONS]")
@click.argument("name")
@click.argument("value", required=False, default="")
@click.option(
    "--ttl",
    type=Seconds(min=1),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="Leadership expires this long after the leader stops responding.",
)
@click.option("--listen", is_flag=True, help="Do not campaign; print the leader and every change.")
@global_options
def elect(name: str, value: str, ttl: float, listen: bool) -> int:
    """Campaign in the election NAME, run a command once elected, and resign when it exits: kv elect NAME [VALUE] -- CMD
    ARGUMENT... Others can read VALUE. Without a command, stay leader until interrupted.

    The exit code is the command's. KV_LOCK_TOKEN, KV_LOCK_KEY, signals and loss of leadership work as in 'kv lock'.
    --listen prints the token and value of each leader.
    """
    command = child_command()
    mode = settings().output
    if listen and command:
        raise click.UsageError("--listen cannot be combined with a command.")

    try:
        if listen:
            return run_with_client(lambda client: _listen(client, key_bytes(name), mode))
        return run_with_client(lambda client: _lead(client, key_bytes(name), key_bytes(value), ttl, command, mode))
    except KeyboardInterrupt:
        return Exit.INTERRUPTED


async def _lead(client: AsyncClient, name: bytes, value: bytes, ttl: float, command: list[str], mode: Mode) -> int:
    from kvstore.client import Leader

    election = client.elect(name, value, ttl)
    await election.campaign()
    if command:
        return await run_and_release(command, election, election.resign, "leadership")

    try:
        _show(Leader(value, election.key, election.token), mode)
        await election.wait_lost()
        election.check()
        return Exit.UNKNOWN
    finally:
        await release_or_warn(election.resign)


async def _listen(client: AsyncClient, name: bytes, mode: Mode) -> int:
    async for leader in client.elect(name).observe():
        _show(leader, mode)
    return Exit.OK


def _show(leader: Leader | None, mode: Mode) -> None:
    if mode is Mode.JSON:
        from kvstore.client.results import key_json, text_json

        if leader is None:
            output.write_json(None)
        else:
            output.write_json({**key_json(leader.key), **text_json("value", leader.value), "token": leader.token})
    elif leader is None:
        output.write_line("no leader")
    else:
        output.write_line(f"{leader.token}\t{printable(leader.value)}")
    output.flush()
