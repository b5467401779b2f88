"""`kv settings`: cluster-wide settings that can be changed at run time."""

from typing import TYPE_CHECKING, Any

import click

from kvcli import output
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.help.usage_errors import did_you_mean
from kvcli.options import global_options, run_with_client
from kvcli.options import settings as client_settings
from kvcli.output import Mode
from kvstore import limits
from kvstore.config.values import whole
from kvstore.errors import BadRequest

if TYPE_CHECKING:
    from kvstore.client import AsyncClient


@group(short_help="Show and change the replicated settings.")
def settings() -> None:
    """Show and change the replicated settings: limits that apply to the whole cluster."""


@settings.command("list", short_help="List the settings.")
@global_options
def list_() -> None:
    """List the settings with their values and allowed ranges."""
    _show(run_with_client(lambda client: client.settings()))


def _parse_value(context: click.Context, parameter: click.Parameter, text: Any) -> int:
    """A number, which for a size may have a unit."""
    if context.resilient_parsing:  # shell completion, where both arguments may be missing
        return 0
    if not context.params["name"].endswith("_bytes_max"):
        return click.IntRange(0, limits.REVISION_MAX).convert(text, parameter, context)
    try:
        return whole("bytes", 0, limits.REVISION_MAX)(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@settings.command("set", short_help="Change a setting.")
@click.argument("name", shell_complete=completing.replicated)
@click.argument("value", callback=_parse_value)
@global_options
def set_(name: str, value: int) -> None:
    """Set NAME to VALUE on all nodes.

    A size may end in KiB, MiB or GiB. db1_bytes_max to db15_bytes_max bound a Redis database. db1_evict to db15_evict
    say what it evicts at its bound: 0 nothing, 1 keys with a time to live that are no locks, 2 any key.
    """
    result = run_with_client(lambda client: _change(client, name, value))
    if client_settings().output is Mode.JSON:
        _show(result)
    else:
        output.message(f"{name!r} is now {result['settings'][name]['value']}")


async def _change(client: AsyncClient, name: str, value: int) -> dict[str, Any]:
    try:
        return await client.change_setting(name, value)
    except BadRequest as error:
        known = (await client.settings())["settings"]
        if name not in known and (suggestion := did_you_mean(name, known)):
            error.add_note(suggestion.strip())
        raise


def _show(result: dict[str, Any]) -> None:
    mode = client_settings().output
    rows = [
        [name, str(setting["value"]), setting["unit"], f"{setting['min']} to {setting['max']}"]
        for name, setting in result["settings"].items()
    ]
    output.write_listing(result, ["NAME", "VALUE", "UNIT", "BOUNDS"], rows, mode)
