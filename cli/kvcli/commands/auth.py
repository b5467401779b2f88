"""`kv auth` and `kv token`: enable authentication, and get tokens."""

import sys

import click

from kvcli import output
from kvcli.connection.credentials import new_password
from kvcli.help.pages import command, group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode


@group(short_help="Enable or disable authentication.")
def auth() -> None:
    """Enable or disable authentication and permissions (docs/operations/auth.md in the repository)."""


@auth.command("enable", short_help="Require authentication.")
@click.option(
    "--new-password-file",
    metavar="FILE",
    help="File with root's password, - for standard input. Default: KV_NEW_PASSWORD, or a prompt.",
)
@click.option("--keep-password", is_flag=True, help="Keep root's current password.")
@global_options
def enable(new_password_file: str | None, keep_password: bool) -> None:
    """Require authentication for every request.

    Create roles and users first (kv role, kv user): applications without one are locked out at once.

    Sets the password of root, who has all permissions. Exit code 4 if root would have no password.
    """
    password = None if keep_password else new_password("root", new_password_file)
    report_change(run_with_client(lambda client: client.enable_auth(password)), "auth is enabled")


@auth.command("disable", short_help="Stop requiring authentication.")
@global_options
def disable() -> None:
    """Disable authentication: every client has all permissions. Users and roles are kept."""
    report_change(run_with_client(lambda client: client.disable_auth()), "auth is disabled")


@auth.command("status", short_help="Show whether authentication is enabled.")
@global_options
def status() -> None:
    """Show whether authentication is enabled, and your user and roles."""
    result = run_with_client(lambda client: client.auth_status())
    if settings().output is Mode.JSON:
        output.write_json(result)
        return

    state = "enabled" if result["enabled"] else "disabled"
    line = f"auth is {state}, auth revision {result['auth_revision']}"
    if result["user"]:
        roles = ", ".join(result["roles"]) or "none"
        line += f"; you are {result['user']}, with the roles: {roles}"
    output.write_line(line)


@auth.command("rotate", short_help="Sign tokens with a new key.")
@click.option("--forget", is_flag=True, help="Invalidate all existing tokens now.")
@global_options
def rotate(forget: bool) -> None:
    """Sign tokens with a new key. Tokens signed with the previous key stay valid until the next rotation."""
    report_change(run_with_client(lambda client: client.rotate_keys(forget=forget)), "tokens are signed with a new key")


@command(short_help="Get a token for a user and a password.")
@global_options
def token() -> None:
    """Print a token for --user and its password: export KV_TOKEN=$(kv token --user root)."""
    options = settings()
    if options.user is None:
        raise click.UsageError("Missing user. Set --user or KV_USER.")

    user = options.user
    password = options.identity.read_password()
    new_token, valid_s = run_with_client(lambda client: client.get_token(user, password), anonymous=True)
    if options.output is Mode.JSON:
        output.write_json({"token": new_token, "user": user, "expires_seconds": valid_s})
        return
    output.write_line(new_token)
    if sys.stdout.isatty():
        output.message(f"the token is valid for {valid_s:g} s")


def report_change(auth_revision: int, what: str) -> None:
    """Report a change and its auth revision."""
    if settings().output is Mode.JSON:
        output.write_json({"auth_revision": auth_revision})
    else:
        output.message(f"{what}, auth revision {auth_revision}")
