"""`kv role`: manage roles and their permissions."""

import base64
from typing import Any

import click

from kvcli import output
from kvcli.commands.auth import report_change
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.help.usage_errors import did_you_mean
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode
from kvcli.parsing.prefixes import PrefixOption, key_and_prefix, range_arguments
from kvstore.model.auth import VERBS
from kvstore.model.primitives import prefix_end


@group(short_help="Add and remove roles, give them permissions.")
def role() -> None:
    """Manage roles. A permission allows verbs on keys: read, write, delete, watch, lease and admin.

    Narrower verbs allow a part of write or watch: publish and subscribe only Redis channels, and consume only watches
    and, with read, the use of consumer groups.
    """


@role.command("add", short_help="Add a role.")
@click.argument("name")
@global_options
def add(name: str) -> None:
    """Add the role NAME, without permissions."""
    report_change(run_with_client(lambda client: client.add_role(name)), f"role {name!r} added")


@role.command("delete", short_help="Remove a role.")
@click.argument("name", shell_complete=completing.roles)
@global_options
def delete(name: str) -> None:
    """Remove the role NAME and revoke it from all users."""
    report_change(run_with_client(lambda client: client.delete_role(name)), f"role {name!r} removed")


@role.command("list", short_help="List roles.")
@global_options
def list_() -> None:
    """List all roles, with their permissions."""
    _show(run_with_client(lambda client: client.roles()))


@role.command("show", short_help="Show a role.")
@click.argument("name", shell_complete=completing.roles)
@global_options
def show(name: str) -> None:
    """Show the permissions of the role NAME."""
    entry = run_with_client(lambda client: client.role(name))
    if settings().output is Mode.JSON:
        output.write_json(entry)
    else:
        _show([entry])


def _range_options(command: Any) -> Any:
    for option in (
        click.option("--end", metavar="KEY", help="End of the range (exclusive)."),
        click.option("--start", metavar="KEY", help="First key of the range."),
        click.option(
            "--prefix", cls=PrefixOption, metavar="PREFIX", help="All keys with this prefix; '' means all keys."
        ),
        click.option("--only", "key", metavar="KEY", help="A single key."),
        click.argument("argument", metavar="[PREFIX]", required=False),
        click.argument("verbs", metavar="VERB,...", callback=_verbs),
        click.argument("name", shell_complete=completing.roles),
    ):
        command = option(command)
    return command


def _verbs(context: click.Context, parameter: click.Parameter, text: str) -> list[str]:
    verbs = text.split(",")
    if unknown := [verb for verb in verbs if verb not in VERBS]:
        suggestion = did_you_mean(unknown[0], VERBS)
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(VERBS)}.{suggestion}", context, parameter)
    return verbs


@role.command("grant", short_help="Give a role a permission.")
@_range_options
@click.option("--yes", is_flag=True, help="Accept an empty prefix (all keys) or an empty bound.")
@global_options
def grant(name: str, verbs: list[str], yes: bool, **keys: str | None) -> None:
    """Grant the role NAME the comma-separated VERBs on a key, prefix or range."""
    key_range = _key_range(keys)
    if "" in (keys["prefix"], keys["start"], keys["end"]):
        if not yes:
            raise click.UsageError("An empty prefix or bound puts no limit on the keys. If that is meant, add --yes.")
        key_range = range_arguments(keys["prefix"], keys["start"], keys["end"])

    revision = run_with_client(lambda client: client.grant_permission(name, verbs, **key_range))
    report_change(revision, f"{', '.join(verbs)} granted to role {name!r}")


@role.command("revoke", short_help="Revoke a role's permission.")
@_range_options
@global_options
def revoke(name: str, verbs: list[str], **keys: str | None) -> None:
    """Revoke the VERBs from the role NAME. The key, prefix or range must match the grant exactly."""
    key_range = _key_range(keys)
    revision = run_with_client(lambda client: client.revoke_permission(name, verbs, **key_range))
    report_change(revision, f"{', '.join(verbs)} revoked from role {name!r}")


def _key_range(keys: dict[str, str | None]) -> dict[str, Any]:
    """The options that select keys, as arguments for the client. Raises click.UsageError."""
    # `P --prefix` moves P from the argument to the prefix. An argument that remains is refused below.
    keys["argument"], keys["prefix"] = key_and_prefix(keys["argument"], keys["prefix"])
    key_range = {name: key_bytes(key) for name, key in keys.items() if key is not None}
    if set(key_range) not in ({"key"}, {"prefix"}, {"start"}, {"end"}, {"start", "end"}):
        raise click.UsageError("Give one of --only, --prefix ('' means all keys), or --start and --end.")
    return key_range


def _show(roles: list[dict[str, Any]]) -> None:
    mode = settings().output
    if mode is Mode.JSON:
        output.write_json({"roles": roles})
        return

    rows = []
    for entry in roles:
        rows += [[entry["name"], *describe_permission(permission)] for permission in entry["permissions"]]
        if not entry["permissions"]:
            rows.append([entry["name"], "-", "-"])
    output.write_rows(["ROLE", "VERBS", "KEYS"], rows, mode)


def describe_permission(permission: dict[str, Any]) -> tuple[str, str]:
    """The verbs and the keys of a role's permission, as text."""
    return ",".join(permission["verbs"]), _range(_bytes(permission, "start") or b"", _bytes(permission, "end"))


def _bytes(permission: dict[str, Any], name: str) -> bytes | None:
    if name in permission:
        return str(permission[name]).encode()
    encoded = permission.get(f"{name}_base64")
    return None if encoded is None else base64.b64decode(encoded)


def _range(start: bytes, end: bytes | None) -> str:
    """Describe a range as a key, a prefix, or two bounds."""
    if end == start + b"\x00":
        return f"key {output.printable(start)}"
    if end == prefix_end(start):
        return f"prefix {output.printable(start)}" if start else "all keys"
    return f"{output.printable(start)} up to {'the last' if end is None else output.printable(end)}"
