"""Safety checks for commands that a host receives from the store. A host runs no such command if anyone may write to
the store. It runs none as root, or as a node's user, unless its own configuration file allows that.
"""

import ipaddress
import pwd
from urllib.parse import urlsplit

from kvcluster.production.installer.node import SERVICE_USER as NODE_USER
from kvfleet.process.program import Program
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, LocalError


async def check_store(client: AsyncClient) -> None:
    """Raises LocalError unless the store has authentication enabled, or runs entirely on this machine."""
    members = (await client.cluster_document())["members"]
    addresses = [member[kind] for member in members for kind in ("http", "peer") if member.get(kind)]
    if all(is_loopback(_host_of(address)) for address in (*addresses, *client.endpoints)):
        return
    if not (await client.auth_status())["enabled"]:
        raise LocalError("this host runs nothing for a store that anyone may write to: enable auth ('kv auth enable')")


def check_user(program: Program, user: str) -> None:
    """Raise BadRequest if `program` asks to run as root or as a node's user, who can both read a node's files. That is
    allowed only if `user`, the default user in the agent's configuration file, is root or that same user.
    """
    is_privileged = _is_root(program.user) or program.user == NODE_USER
    if is_privileged and program.user != user and not _is_root(user):
        raise BadRequest(f"this host runs nothing as {program.user} unless the agent's configuration file allows it")


def _is_root(name: str) -> bool:
    try:
        return bool(name) and pwd.getpwnam(name).pw_uid == 0
    except KeyError:
        return False


def _host_of(address: str) -> str:
    return urlsplit(address if "//" in address else f"//{address}").hostname or ""


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address or "localhost". No name is resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
