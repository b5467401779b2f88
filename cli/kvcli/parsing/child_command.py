"""The command after `--`, which `kv lock`, `kv watch` and others run."""

from typing import Final

import click

_META: Final = "kvcli.child_command"  # its key in click's `Context.meta`


def set_aside_child_command(ctx: click.Context, args: list[str]) -> list[str]:
    """Keep the arguments after `--` for `child_command`, and return those before it."""
    if "--" not in args:
        return list(args)
    separator = args.index("--")
    ctx.meta[_META] = args[separator + 1 :]
    return args[:separator]


def child_command() -> list[str]:
    """The arguments after `--`, if any."""
    arguments: list[str] = click.get_current_context().meta.get(_META, [])
    return arguments
