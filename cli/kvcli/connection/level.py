"""`--level` of `kv put`, `get` and `delete`.

Precedence: the flag, the level of `kv shell`, KV_LEVEL, the profile, quorum. No other command reads the variable or the
profile's level, so they cannot weaken a lock, an export or a backup.
"""

from typing import Final

import click
from click.core import ParameterSource

from kvcli.connection import profile
from kvcli.help.pages import Choice

_ORIGIN: Final = "kvcli.level_origin"  # in click's `Context.meta`, if the level is not from the flag


def _level_or_default(ctx: click.Context, option: click.Parameter, level: str) -> str:
    source = ctx.get_parameter_source("level")
    if source is ParameterSource.DEFAULT_MAP:
        ctx.meta[_ORIGIN] = "the shell"
    if source is not ParameterSource.DEFAULT:
        return level

    origin, text = profile.lookup("level")
    if text is None:
        return level
    ctx.meta[_ORIGIN] = origin
    try:
        return str(option.type.convert(text, option, ctx))
    except click.BadParameter as error:
        raise click.UsageError(f"{origin}: {error.message}", ctx) from None


level_option: Final = click.option(
    "--level",
    type=Choice(["one", "quorum", "all"]),
    default="quorum",
    callback=_level_or_default,
    help="Consistency level. [env: KV_LEVEL; default: quorum]",
)


def level_refusal(message: str) -> str:
    """`message`, which refuses the level of the running command, and the level's origin if that is not the flag."""
    ctx = click.get_current_context()
    origin = ctx.meta.get(_ORIGIN)
    if origin is None or ctx.params["level"] == "quorum":
        return message
    return f"{message} Level {ctx.params['level']} is the default from {origin}; pass another with --level."
