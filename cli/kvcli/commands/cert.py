"""`kv cert`: create a certificate authority, and certificates for nodes and clients."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.help.pages import group
from kvcli.options import global_options, output_mode
from kvcli.output import Mode
from kvstore import limits

if TYPE_CHECKING:
    from kvstore.tls.authority import IssuedCertificate


_CA_DAYS: Final = 1_825
_LEAF_DAYS: Final = 365


def _file_options[F: Callable[..., Any]](days: int) -> Callable[[F], F]:
    def decorate(command: F) -> F:
        for option in (
            click.option("--force", is_flag=True, help="Overwrite existing files."),
            click.option(
                "--days",
                type=click.IntRange(1, limits.CERT_DAYS_MAX),
                default=days,
                show_default=True,
                help="Validity; never longer than the CA's.",
            ),
            click.option(
                "--dir",
                "directory",
                type=click.Path(path_type=Path, file_okay=False),
                default="kv-certs",
                show_default=True,
                help="Directory of the CA and the certificates.",
            ),
        ):
            command = option(command)
        return command

    return decorate


@group(short_help="Create certificates for nodes and clients.")
def cert() -> None:
    """Create a certificate authority, and certificates for nodes and clients. Meant for development and small clusters.

    Keys are ECDSA P-256. Key files have mode 0600 and are not overwritten without --force. Anyone with ca-key.pem can
    issue certificates, so keep it off the nodes.
    """


@cert.command()
@_file_options(_CA_DAYS)
@global_options
def ca(directory: Path, days: int, force: bool) -> None:
    """Create a CA: ca.pem and ca-key.pem."""
    from kvstore.tls import authority

    _print_files(authority.make_ca(directory, days=days, force=force))


@cert.command()
@click.argument("name")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Host name or address that clients connect to; repeatable. [default: localhost, 127.0.0.1 and ::1]",
)
@_file_options(_LEAF_DAYS)
@global_options
def node(name: str, hosts: tuple[str, ...], directory: Path, days: int, force: bool) -> None:
    """Create a certificate for the node NAME: node-NAME.pem and node-NAME-key.pem.

    Peers verify the name; clients verify the hosts.
    """
    from kvstore.tls import authority

    certified_hosts = hosts or authority.DEFAULT_HOSTS
    _print_files(authority.make_node(directory, _node_name(name), certified_hosts, days=days, force=force))


@cert.command()
@click.argument("name")
@_file_options(_LEAF_DAYS)
@global_options
def client(name: str, directory: Path, days: int, force: bool) -> None:
    """Create a certificate for the client NAME: client-NAME.pem and client-NAME-key.pem."""
    from kvstore.tls import authority

    _print_files(authority.make_client(directory, _node_name(name), days=days, force=force))


def _node_name(name: str) -> str:
    from kvstore.config import parse_name

    try:
        return parse_name(name)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _print_files(issued: IssuedCertificate) -> None:
    mode = output_mode()
    expires = issued.expires.strftime("%Y-%m-%dT%H:%M:%SZ")
    if mode is Mode.JSON:
        document = {"cert": str(issued.cert), "key": str(issued.key), "expires": expires, "hosts": list(issued.hosts)}
        output.write_json(document)
        return
    output.write_rows(["CERT", "KEY", "EXPIRES"], [[str(issued.cert), str(issued.key), expires]], mode)
