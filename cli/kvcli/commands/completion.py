"""`kv completion`: print a shell completion script."""

import click
from click.shell_completion import get_completion_class

from kvcli import output
from kvcli.help import bash
from kvcli.help.pages import Choice, command

VARIABLE = "_KV_COMPLETE"

# Corrections to click's scripts. A new zsh has no `compdef` until its completion system is loaded; fish would split a
# key or a description at every comma.
_CORRECTIONS = {
    "zsh": ("    compdef ", "    (( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i }\n    compdef "),
    "fish": ('string split "," ', 'string split --max 1 -- "," '),
}


@command(short_help="Print a completion script for bash, zsh or fish.")
@click.argument("shell", type=Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a script with which SHELL completes commands, options, levels, files, and the keys and members of the
    running cluster. Bash must be 4.4 or newer.

    To install it, add the example's line to the file in its comment. Completion reads at level one for at most a
    second, with the line's options and the variables (KV_ENDPOINTS, ...). It never prompts or prints errors.
    """
    bash.register()
    completer_class = get_completion_class(shell)
    assert completer_class is not None
    completer = completer_class(ctx.find_root().command, {}, "kv", VARIABLE)
    script = completer.source_template % completer.source_vars()
    if shell in _CORRECTIONS:
        script = script.replace(*_CORRECTIONS[shell])
    output.write_line(script.rstrip("\n"))
