"""`kv shell`: commands line by line, typed or from a file."""

import sys

import click

from kvcli.help.pages import Choice, command
from kvcli.options import global_options, settings


@command(short_help="Run commands interactively, or from a script.")
@click.option("--level", type=Choice(["one", "quorum", "all"]), help="Default level for commands.")
@click.option("--timing", is_flag=True, help="Print the duration of each command.")
@global_options
@click.pass_context
def shell(ctx: click.Context, level: str | None, timing: bool) -> int:
    """Run commands line by line, without the leading 'kv': put greeting hello. Connections stay open between commands.

    On a terminal, Tab completes commands, options and keys; Ctrl-C cancels a command or line; Ctrl-D exits. .help lists
    the shell's own commands: .level, .output, .timing, .endpoints. Otherwise lines come from standard input, and the
    first failure exits with its code, unless '.continue on' is set. A here-document provides a command's input: txn
    <<END, lines, END.

    The history is in $XDG_STATE_HOME/kv/history, readable only by its owner. Lines that begin with a space or mention a
    password, token or secret are not saved.
    """
    from kvcli.shell.session import Session

    chosen = settings()
    session = Session.of(ctx, chosen, level=level, timing=timing)
    if sys.stdin.isatty() and sys.stdout.isatty():
        from kvcli.shell.typed import run_typed

        return run_typed(session)
    from kvcli.shell.script import run_script

    return run_script(session, sys.stdin.buffer)
