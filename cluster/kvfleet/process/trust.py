"""Safety checks for commands that a host receives from the store. A host runs no such command if anyone may write to
the store. It runs none as root unless its own configuration file allows that.
"""

import ipaddress
import pwd
from urllib.parse import urlsplit

from kvfleet.process.program import Program
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, LocalError


async def check_store(client: AsyncClient) -> None:
    """Raises LocalError unless the store has authentication enabled, or runs entirely on this machine."""
    members = (await client.cluster_document())["members"]
    addresses = [member[kind] for member in members for kind in ("http", "peer") if member.get(kind)]
    if all(_is_loopback(each) for each in (*addresses, *client.endpoints)):
        return
    if not (await client.auth_status())["enabled"]:
        raise LocalError("this host runs nothing for a store that anyone may write to: enable auth ('kv auth enable')")


def check_user(program: Program, user: str) -> None:
    """Raise BadRequest if `program` asks to run as root, unless `user` (the default user in the agent's configuration
    file) is root too.
    """
    if _is_root(program.user) and not _is_root(user):
        raise BadRequest(f"this host runs nothing as {program.user} unless the agent's configuration file allows it")


def _is_root(name: str) -> bool:
    try:
        return bool(name) and pwd.getpwnam(name).pw_uid == 0
    except KeyError:
        return False


def _is_loopback(address: str) -> bool:
    host = urlsplit(address if "//" in address else f"//{address}").hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
