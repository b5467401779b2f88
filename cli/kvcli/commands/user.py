"""`kv user`: manage users and their roles."""

from typing import Any

import click

from kvcli import output
from kvcli.commands.auth import report_change
from kvcli.connection.credentials import new_password
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode

_new_password_file = click.option(
    "--new-password-file",
    metavar="FILE",
    help="File with the new password, - for standard input. Default: KV_NEW_PASSWORD, or a prompt.",
)


@group(short_help="Add and remove users, give them roles.")
def user() -> None:
    """Manage users. Their permissions come from their roles (kv role)."""


@user.command("add", short_help="Add a user.")
@click.argument("name")
@click.option("--no-password", is_flag=True, help="Authenticate only by certificate or external token.")
@_new_password_file
@global_options
def add(name: str, no_password: bool, new_password_file: str | None) -> None:
    """Add the user NAME, without roles."""
    password = None if no_password else new_password(name, new_password_file)
    report_change(run_with_client(lambda client: client.add_user(name, password)), f"user {name!r} added")


@user.command("delete", short_help="Remove a user.")
@click.argument("name", shell_complete=completing.users)
@global_options
def delete(name: str) -> None:
    """Remove the user NAME. Its tokens become invalid and its open watches end."""
    report_change(run_with_client(lambda client: client.delete_user(name)), f"user {name!r} removed")


@user.command("list", short_help="List users.")
@global_options
def list_() -> None:
    """List all users, with their roles."""
    users = run_with_client(lambda client: client.users())
    mode = settings().output
    if mode is Mode.JSON:
        output.write_json({"users": users})
        return
    output.write_rows(["USER", "PASSWORD", "ROLES"], [_row(each) for each in users], mode)


@user.command("passwd", short_help="Change a password.")
@click.argument("name", shell_complete=completing.users)
@click.option("--no-password", is_flag=True, help="Remove the password.")
@_new_password_file
@global_options
def passwd(name: str, no_password: bool, new_password_file: str | None) -> None:
    """Change the password of NAME and invalidate its tokens. Changing another user's password needs the admin
    permission.
    """
    password = None if no_password else new_password(name, new_password_file)
    report_change(run_with_client(lambda client: client.set_password(name, password)), f"password of {name!r} changed")


@user.command("grant", short_help="Give a user a role.")
@click.argument("name", shell_complete=completing.users)
@click.argument("role", shell_complete=completing.roles)
@global_options
def grant(name: str, role: str) -> None:
    """Give the user NAME a ROLE."""
    report_change(run_with_client(lambda client: client.grant_role(name, role)), f"role {role!r} granted to {name!r}")


@user.command("revoke", short_help="Revoke a user's role.")
@click.argument("name", shell_complete=completing.users)
@click.argument("role", shell_complete=completing.roles)
@global_options
def revoke(name: str, role: str) -> None:
    """Revoke ROLE from the user NAME."""
    report_change(
        run_with_client(lambda client: client.revoke_role(name, role)), f"role {role!r} revoked from {name!r}"
    )


def _row(entry: dict[str, Any]) -> list[str]:
    return [entry["name"], "yes" if entry["password"] else "no", ", ".join(entry["roles"]) or "-"]
