"""What a host refuses, whatever the store says: to run anything where everybody may write, and to run something as root
unless its own file says so.
"""

import ipaddress
import pwd
from urllib.parse import urlsplit

from kvfleet.process.program import Program
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, LocalError


async def check_store(client: AsyncClient) -> None:
    """Raises LocalError unless the store knows who writes, or all of it is on this machine."""
    members = (await client.cluster_document())["members"]
    addresses = [member[door] for member in members for door in ("http", "peer") if member.get(door)]
    if all(_is_loopback(each) for each in (*addresses, *client.endpoints)):
        return
    if not (await client.auth_status())["enabled"]:
        raise LocalError("nothing is run for a store where everybody may write: enable auth ('kv auth enable')")


def check_user(program: Program, user: str) -> None:
    """`user`: as whom the host's own file has programs run. Raises BadRequest for one that names root itself."""
    if _is_root(program.user) and not _is_root(user):
        raise BadRequest(f"this host runs nothing as {program.user} unless its own file says so")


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
