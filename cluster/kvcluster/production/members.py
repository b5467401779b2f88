"""Adds, removes and replaces members, both in the running cluster and in the operator's directory.

The cluster changes first, and each step is skipped if it is done already, so an interrupted change can be repeated.
"""

import asyncio

from kvcluster.production.directory import Directory
from kvcluster.production.plan import PlanError
from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.config import Address
from kvstore.errors import MembershipRefused


async def add(directory: Directory, client: AsyncClient, member_spec: str) -> str:
    """Add a member to the cluster as a learner, and return its name. `member_spec` is HOST or NAME=HOST. Raises
    PlanError, KvError, LocalError.
    """
    name = directory.plan.add(member_spec, "join")
    directory.plan.check()
    await _add_to_cluster(directory, client, name)
    directory.write()
    return name


async def remove(directory: Directory, client: AsyncClient, name: str, *, force: bool) -> int | None:
    """Remove a member. Returns the number of writes at level ONE that are lost with the member, or None if that is
    unknown.
    """
    former = directory.plan.member(name)
    if len(directory.plan.members) == 1:  # the cluster would allow it if another copy of the directory has added one
        raise MembershipRefused(
            f"{name} is the only member in {directory.path}. If the cluster has others, update the directory first: "
            + directory.adopt_command(f"{name}={former.host}")
        )

    lost = await _remove_from_cluster(directory, client, name, force=force)
    del directory.plan.members[name]
    directory.retire(name, former)
    directory.write()
    return lost


async def replace(directory: Directory, client: AsyncClient, old: str, member_spec: str | None) -> str:
    """Replace the dead member `old` with a new member, and return the new member's name. `member_spec` is HOST or
    NAME=HOST; if it is None, the new member runs on the same host.
    """
    plan = directory.plan
    former = plan.member(old)
    address = plan.address(old, "http")
    del plan.members[old]
    name = plan.add(member_spec or f"{old}={former.host}", "join")
    if plan.members[name].host == former.host:  # on another host, its addresses and paths may not exist
        plan.members[name].settings = former.settings
    plan.check()

    if any(member.name == old and member.reachable for member in (await directory.current_view()).members):
        raise MembershipRefused(
            f"{old} is running. To move it without losing redundancy: kv cluster add HOST, kv cluster apply, then "
            f"kv cluster remove {old}"
        )
    if name == old and await _accepts_connections(address):
        # It would be taken for the new member, whose installation would then move that directory aside.
        raise MembershipRefused(f"a node still runs at {address}; stop it there: systemctl disable --now kvstore@{old}")

    await _remove_from_cluster(directory, client, old, force=True)
    await _add_to_cluster(directory, client, name)
    directory.retire(old, former)
    directory.write()
    return name


async def _accepts_connections(address: Address) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(*address), limits.CONNECT_S_MAX)
    except OSError:
        return False
    writer.close()
    return True


async def _add_to_cluster(directory: Directory, client: AsyncClient, name: str) -> None:
    peer = str(directory.plan.address(name, "peer"))
    user = next((user for user in await client.users() if user["name"] == name), None)
    if user is None:
        # The new node asks for the cluster's id and members; its certificate identifies it as this user.
        await client.add_user(name)
    elif user["password"] or user["roles"]:
        raise PlanError(f"the node's certificate would log in as the user {name}; give another name as NAME=HOST")

    if (name, peer) not in [(member.name, member.peer) for member in (await directory.current_view()).members]:
        await client.add_member(name, peer)


async def _remove_from_cluster(directory: Directory, client: AsyncClient, name: str, *, force: bool) -> int | None:
    lost = None
    if any(member.name == name for member in (await directory.current_view()).members):
        lost = await client.remove_member(name, force=force)
    if any(user["name"] == name and not user["password"] and not user["roles"] for user in await client.users()):
        await client.delete_user(name)
    return lost
