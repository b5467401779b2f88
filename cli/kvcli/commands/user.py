"""`kv user`: manage users and their roles."""

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.commands.auth import report_change
from kvcli.commands.role import describe_permission
from kvcli.connection.credentials import new_password
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.help.sizes import duration
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode
from kvcli.parsing.prefixes import ALL_KEYS
from kvcli.parsing.seconds import Seconds
from kvstore import limits
from kvstore.model.auth import CONSUME, DELETE, LEASE, PUBLISH, READ, ROOT, SUBSCRIBE, WATCH, WRITE, is_name, verb_names
from kvstore.model.primitives import database_prefix
from kvstore.util.file_status import exists
from kvstore.util.shell import shell_line

if TYPE_CHECKING:
    from kvstore.client import AsyncClient

_DATA: Final = READ | WRITE | DELETE | WATCH
_VERBS_OF_OPTION: Final = {
    # Times to live and locks need leases, and a lock is released by a delete.
    "keys": _DATA | LEASE,
    "locks": _DATA | LEASE,
    "read": READ | CONSUME,
    "channels": PUBLISH | SUBSCRIBE,
}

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


@user.command("admit", short_help="Create the user, role and profile of an application.")
@click.argument("name")
@click.option(
    "--keys",
    metavar="PREFIX",
    multiple=True,
    help="Read, write, delete and watch these keys, streams and Redis channels, and use leases.",
)
@click.option(
    "--read",
    metavar="PREFIX",
    multiple=True,
    help="Only read and watch these keys and streams, and create and consume from their consumer groups.",
)
@click.option(
    "--locks",
    metavar="PREFIX",
    multiple=True,
    help="Use the locks and elections with these names. They are keys, so this allows the same as --keys.",
)
@click.option(
    "--redis-db",
    metavar="N",
    type=click.IntRange(1, limits.REDIS_DATABASES - 1),
    multiple=True,
    help="Use the keys of this Redis database, but no channels. For database 0, give --keys.",
)
@click.option("--channels", metavar="PREFIX", multiple=True, help="Publish and subscribe to these Redis channels.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for the profile and the password. [default: NAME-credentials]",
)
@click.option("--yes", is_flag=True, help="Accept an empty prefix, which matches everything.")
@global_options
def admit(name: str, out: Path | None, redis_db: tuple[int, ...], yes: bool, **prefixes: tuple[str, ...]) -> None:
    """Create the user NAME with a random password and the role app-NAME, and write a folder with all that the
    application needs to connect: client.toml for KV_CONFIG, the password, and the CA's certificate.

    Each option can be repeated. So can the command: it adds permissions, and an existing user keeps its password.
    """
    from kvcli.connection import application_profile

    role = f"app-{name}"
    folder = out or Path(f"{name}-credentials")
    if not is_name(name) or not is_name(role) or name == ROOT:
        raise click.UsageError(f"{name!r} cannot be the name of an application's user.")
    grants = grants_of(redis_db, **prefixes)
    if not grants:
        raise click.UsageError("Give at least one of --keys, --read, --locks, --redis-db and --channels.")
    for option, values in prefixes.items():
        if "" in values and not yes:
            raise click.UsageError(f"--{option} is empty, so it matches everything. If that is meant, add --yes.")

    async def set_up(client: AsyncClient) -> tuple[list[dict[str, Any]], bool]:
        """Create what is missing. Returns the role's permissions, and whether authentication is enabled."""
        is_new_user = all(existing["name"] != name for existing in await client.users())
        application_profile.check_folder(folder, name, settings(), is_new_user=is_new_user)

        if all(existing["name"] != role for existing in await client.roles()):
            await client.add_role(role)
        for verbs, prefix in grants:
            keys: dict[str, Any] = {"prefix": prefix} if prefix else ALL_KEYS
            await client.grant_permission(role, verb_names(verbs), **keys)

        if is_new_user:
            await client.add_user(name, application_profile.new_password(folder))
        await client.grant_role(name, role)

        stored_role = await client.role(role)
        auth_status = await client.auth_status()
        return stored_role["permissions"], auth_status["enabled"]

    permissions, is_enforced = run_with_client(set_up)
    for verbs, keys in map(describe_permission, permissions):
        output.message(f"{role!r} allows {verbs} on {keys}")
    if not is_enforced:
        output.warn("authentication is off, so every client may do everything. To turn it on: kv auth enable")

    has_password = exists(folder / application_profile.PASSWORD)
    profile = application_profile.write(folder, name, settings()) if has_password else None
    if settings().output is Mode.JSON:
        output.write_json({"user": name, "role": role, "profile": str(profile) if profile else None})
    elif profile is None:
        output.message(f"{name!r} has the role {role!r}; the user existed, and keeps its password")
    else:
        output.message(f"{name!r} has the role {role!r}. Copy {folder} to the application, and set there:")
        output.continued(f"KV_CONFIG={shell_line(profile)}")
        if redis_db:
            password_file = folder / application_profile.PASSWORD
            output.continued(f"Redis clients log in as {name}, with the password in {password_file}")


def grants_of(redis_db: tuple[int, ...] = (), **prefixes: tuple[str, ...]) -> list[tuple[int, bytes]]:
    """The (verbs, prefix) pairs for the options of `kv user admit`."""
    grants = [(_VERBS_OF_OPTION[option], key_bytes(prefix)) for option, values in prefixes.items() for prefix in values]
    return grants + [(_DATA, database_prefix(number)) for number in redis_db]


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
    output.write_listing({"users": users}, ["USER", "PASSWORD", "ROLES"], [_row(entry) for entry in users], mode)


@user.command("passwd", short_help="Change a password.")
@click.argument("name", shell_complete=completing.users)
@click.option("--no-password", is_flag=True, help="Remove the password.")
@click.option(
    "--keep-old",
    type=Seconds(0, limits.OLD_PASSWORD_S_MAX),
    metavar="SECONDS",
    help="Keep the old password and its tokens valid this long.",
)
@_new_password_file
@global_options
def passwd(name: str, no_password: bool, keep_old: float | None, new_password_file: str | None) -> None:
    """Change the password of NAME and invalidate its tokens. Changing another user's password needs the admin
    permission.
    """
    password = None if no_password else new_password(name, new_password_file)
    revision = run_with_client(lambda client: client.set_password(name, password, keep_old=keep_old))
    note = f"; the old one ends in at most {duration(keep_old)}" if keep_old else ""
    report_change(revision, f"password of {name!r} changed{note}")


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
    password = "yes" if entry["password"] else "no"
    if left_s := entry.get("old_password_seconds"):
        password += f" (old one: {duration(left_s)} left)"
    return [entry["name"], password, ", ".join(entry["roles"]) or "-"]
