"""The commands of `kv cluster` for a cluster on separate hosts (docs/start/production.md)."""

import os
import shlex
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from kvcli import output
from kvcli.help.pages import command
from kvcli.help.sizes import even_size
from kvcli.options import global_options, output_mode, settings
from kvcli.output import Mode
from kvcli.parsing.keys import KEY_SETTINGS, vault_of
from kvcli.parsing.setting_flags import setting_flags
from kvstore import limits
from kvstore.errors import CannotConnect, LocalError
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvcluster.production.directory import Directory
    from kvstore.client import AsyncClient

T = TypeVar("T")

_DEFAULT_DIRECTORY: Final = Path("kv-production")
_PROTOCOLS: Final = ("http", "peer", "redis", "etcd")
# A change of members may have to wait for an election.
_CHANGE_S_MIN: Final = 30.0
_ONE_AT_A_TIME: Final = "copy and install the bundles, one host after the other:"

_dir_option = click.option(
    "--dir",
    "path",
    type=click.Path(path_type=Path, file_okay=False),
    help=f"The directory of 'kv cluster init'. [default: that of KV_CONFIG, or {_DEFAULT_DIRECTORY}]",
)


class _NoMember(LocalError):
    """CannotConnect, without the usual advice on --endpoints."""

    exit_code = CannotConnect.exit_code


def _ports(_context: click.Context, _parameter: click.Parameter, given: tuple[str, ...]) -> dict[str, int]:
    ports = {}
    for each in given:
        protocol, _, port = each.partition("=")
        if protocol not in _PROTOCOLS or not port.isdecimal() or not 1_024 <= int(port) <= 65_535:
            raise click.BadParameter(f"{each!r} is not one of {', '.join(_PROTOCOLS)} with a port from 1024 to 65535.")
        ports[protocol] = int(port)
    return ports


@command(short_help="Hosts: prepare a cluster, with a bundle for each host.")
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@click.option("--redis", is_flag=True, help="Accept Redis clients, at port 6379.")
@click.option("--etcd", is_flag=True, help="Accept etcd clients, at port 2379.")
@click.option(
    "--port",
    "ports",
    metavar="PROTOCOL=PORT",
    multiple=True,
    callback=_ports,
    help="Another port for http (8480), peer (8481), redis or etcd; repeatable.",
)
@click.option("--set", "assignments", metavar="SETTING=VALUE", multiple=True, help="As 'kv cluster set'; repeatable.")
@click.option(
    "--dir",
    "path",
    type=click.Path(path_type=Path, file_okay=False),
    default=_DEFAULT_DIRECTORY,
    show_default=True,
    help="A new directory.",
)
@global_options
def init(
    hosts: tuple[str, ...], redis: bool, etcd: bool, ports: dict[str, int], assignments: tuple[str, ...], path: Path
) -> None:
    """Prepare a cluster with TLS, auth and backups: a CA, a bundle for each HOST, a profile for its administrator, and
    a configuration for Prometheus. No host is contacted.

    HOST is the name or address by which members and clients reach a machine. Its node is named after the first part of
    it, or write NAME=HOST.

    Keep the directory private, and back it up: it has the CA's key, and later changes need it.
    """
    from kvcluster.production.directory import Directory
    from kvcluster.production.plan import new_plan

    protocols = [protocol for protocol, wanted in (("redis", redis), ("etcd", etcd)) if wanted]
    directory = Directory.create(path, new_plan(hosts, protocols, ports, assignments))
    directory.write()
    _print_bundles(directory, [*directory.plan.members], "copy each bundle to its host and install it:")
    output.message("then check the cluster, and watch it:")
    output.continued(f"export KV_CONFIG={shlex.quote(str(directory.profile.absolute()))}")
    output.continued("kv doctor --production")
    flags = [f"--config.file={directory.prometheus}", f"--storage.tsdb.path={path / 'metrics'}"]
    output.continued(shlex.join(["prometheus", *flags]))
    _warn_if_even_size(directory)


@command(short_help="Hosts: install a bundle with this kv, without pip.")
@click.argument("bundle", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--dry-run", is_flag=True, help="Only print what would be done.")
@click.option("--replace-data", is_flag=True, help="Move the data of an earlier member or cluster aside.")
@click.option(
    "--root", type=click.Path(path_type=Path, file_okay=False), help="Write below DIR; leave users and systemd alone."
)
def install(bundle: Path, dry_run: bool, replace_data: bool, root: Path | None) -> int:
    """Install the node of BUNDLE on this host and start it: user, folders, settings, systemd unit. Can be repeated.
    Without systemd, prints the command that starts the node.

    This is 'python3 BUNDLE' for a host that has kvstore already, or no package index: the node runs this installation
    of kvstore, not the bundle's.
    """
    from kvcluster.production import installer

    options = installer.Options(dry_run, replace_data, root, [sys.executable, "-m", "kvcli"])
    try:
        installer.install(bundle, options, output.write_line)
    except installer.InstallError as error:
        output.message(str(error))
        return error.exit_code
    return 0


@command(short_help="Hosts: add a member, and write its bundle.")
@click.argument("host")
@_dir_option
@global_options
def add(host: str, path: Path | None) -> None:
    """Add HOST, or NAME=HOST, to the running cluster, and write its bundle. It counts in no majority until the bundle
    is installed and the node has caught up.
    """
    from kvcluster.production import members

    directory = _open(path)
    name = _change(directory, lambda client: members.add(directory, client, host))
    _print_bundles(directory, [name], f"added {name}; copy its bundle and install it:")
    _warn_if_even_size(directory)


@command(short_help="Hosts: remove a member.")
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove it even if it is down.")
@_dir_option
@global_options
def remove(name: str, force: bool, path: Path | None) -> None:
    """Remove the member NAME from the running cluster, the profile and the Prometheus job.

    Refused if NAME is unreachable: it may hold the only copy of writes at level one, which --force gives up.
    """
    from kvcluster.production import members

    directory = _open(path)
    _change(directory, lambda client: members.remove(directory, client, name, force=force))
    _print_bundles(directory, [], f"removed {name}; stop it on its host: sudo systemctl disable --now kvstore@{name}")
    _warn_if_even_size(directory)


@command(short_help="Hosts: replace a dead member, and write the new bundle.")
@click.argument("name")
@click.argument("host", required=False)
@_dir_option
@global_options
def replace(name: str, host: str | None, path: Path | None) -> None:
    """Replace the dead member NAME by a new one on HOST, or NEW_NAME=HOST, and write its bundle. Without HOST, the new
    member has the same name and host, as after the loss of a disk.

    The others must be a majority. Writes at level one that only NAME held are lost. Refused while NAME is running.
    """
    from kvcluster.production import members

    directory = _open(path)
    new = _change(directory, lambda client: members.replace(directory, client, name, host))
    flags = " --replace-data" if new == name else ""
    _print_bundles(directory, [new], f"replaced {name}; copy the new bundle and install it:", flags)


@command(short_help="Hosts: renew certificates; upgrade to this version.")
@click.option(
    "--days",
    type=click.IntRange(1, limits.CERT_DAYS_MAX),
    default=365,
    show_default=True,
    help="Validity; never longer than the CA's.",
)
@_dir_option
@global_options
def renew(days: int, path: Path | None) -> None:
    """Issue new certificates for the nodes, the administrator and Prometheus, and write new bundles. Works also after
    the old certificates have expired.

    Bundles contain the kvstore that writes them, so this also upgrades a cluster. A node whose software and settings
    stay the same is not restarted.
    """
    directory = _open(path)
    directory.write(renew_days=days)
    _print_bundles(directory, [*directory.plan.members], _ONE_AT_A_TIME)
    output.message(f"if Prometheus has a copy of {directory.prometheus.parent}, copy that again")


@command("set", short_help="Hosts: change settings of nodes, and write new bundles.")
@click.argument("assignments", metavar="[MEMBER:]SETTING=VALUE...", nargs=-1, required=True)
@_dir_option
@global_options
def set_(assignments: tuple[str, ...], path: Path | None) -> None:
    """Change settings of all nodes, or of one MEMBER, and write new bundles. 'kv help settings' lists the settings. An
    empty VALUE restores the default. Installing a bundle restarts its node.
    """
    directory = _open(path)
    plan = directory.plan
    before = {name: plan.node_settings(name) for name in plan.members}
    plan.change_settings(assignments)
    directory.write()
    changed = [name for name in plan.members if plan.node_settings(name) != before[name]]
    _print_bundles(directory, changed, _ONE_AT_A_TIME if changed else "the bundles had these settings already")


@command(short_help="Hosts: write bundles that restore a backup.")
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
@_dir_option
@setting_flags(KEY_SETTINGS)
@global_options
def restore(file: Path, hosts: tuple[str, ...], path: Path | None, config_path: str | None, **flags: Any) -> None:
    """Verify the backup FILE, and write bundles that contain it. Installed with --replace-data, they stop the nodes,
    move their data aside, and start a new cluster from FILE. Certificates and profiles stay valid.

    With HOSTs, the new cluster has these members instead of the present ones. No host is contacted.
    """
    from kvstore.node.recovery.new_cluster import verify
    from kvstore.storage.backup_files import BackupDisk

    directory = _open(path)
    backup, _ = verify(BackupDisk(), str(file), vault_of(flags, config_path))
    former_plan = directory.prepare_restore(file, hosts)
    keys = plural(backup.keys, "key")
    output.message(f"{file} has {keys} at revision {backup.revision}; later writes will be lost")
    _print_bundles(directory, [*directory.plan.members], "copy and install every bundle:", " --replace-data")
    move_back = shlex.join(["mv", str(former_plan), str(directory.plan_file)])
    output.message(f"to cancel before that: {move_back}, then kv cluster renew")


COMMANDS: Final = (init, install, add, remove, replace, renew, set_, restore)


def _open(path: Path | None) -> "Directory":
    from kvcluster.production.directory import PLAN_FILE, Directory
    from kvstore.config.loading import FILE_ENV

    if path is None:
        profile = os.path.expanduser(os.environ.get(FILE_ENV, ""))
        folder = Path(profile).parent
        path = folder if profile and (folder / PLAN_FILE).is_file() else _DEFAULT_DIRECTORY
    return Directory.open(path)


def _change(directory: "Directory", action: "Callable[[AsyncClient], Awaitable[T]]") -> T:
    """Run `action` on the directory's own cluster, whatever the global options name."""
    import asyncio

    async def run(timeout_s: float) -> T:
        async with directory.client(timeout_s) as client:
            return await action(client)

    try:
        return asyncio.run(run(max(settings().timeout_s, _CHANGE_S_MIN)))
    except CannotConnect as error:
        raise _NoMember(
            f"no member of {directory.path} can be reached ({error}). Members are changed in the running cluster; if "
            "it is lost, see 'kv cluster restore'"
        ) from None


def _print_bundles(directory: "Directory", names: Sequence[str], heading: str, flags: str = "") -> None:
    """Print the bundles of the members `names`, and the commands that install them."""
    hosts = {name: directory.plan.members[name].host for name in names}
    if output_mode() is Mode.JSON:
        bundles = [{"name": name, "host": host, "file": str(directory.bundle(name))} for name, host in hosts.items()]
        output.write_json({"dir": str(directory.path), "endpoints": directory.plan.endpoints(), "bundles": bundles})
    output.message(heading)
    for name, host in hosts.items():
        bundle = directory.bundle(name)
        output.continued(f"scp {shlex.quote(str(bundle))} {f'[{host}]' if ':' in host else host}:")
        output.continued(f"ssh -t {host} sudo python3 {bundle.name}{flags}")


def _warn_if_even_size(directory: "Directory") -> None:
    if (advice := even_size(len(directory.plan.members))) is not None:
        output.message(advice)
