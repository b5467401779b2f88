"""The users and roles of a fleet, for a store with auth: what `kv agent admit` and `kv deploy grant` set up.

Every function here is idempotent, and adds only what is missing. The caller needs the permission `admin`.
"""

from collections.abc import Sequence
from typing import Final

from kvfleet.build.bundles import BUNDLES
from kvfleet.deploy.configuration import CONFIGURATIONS, KEYS
from kvfleet.deploy.releases import CONTROLLER, RELEASES, ROLLOUTS, RUNS, SERVICES, STATUSES
from kvfleet.deploy.remote_logs import LOGS
from kvfleet.deploy.remote_run import JOBS
from kvfleet.events import schedules, webhooks
from kvfleet.registry.events import DEPLOYMENTS, SCHEDULES, ensure_bounded
from kvfleet.registry.events import SERVICES as SERVICE_EVENTS
from kvfleet.registry.rows import HOSTS, INSTANCES, validate_host_name, validate_service_name
from kvstore.client import AsyncClient

Permissions = dict[str, tuple[str, ...]]
"""Verbs by key, or by prefix if that ends in a slash."""

_READ: Final[Permissions] = {"fleet/": ("read", "watch")}
_WRITE: Final = ("write", "delete")
_LEASE: Final = ("write", "delete", "lease")
_PUBLISH: Final = ("read", "write")


def agent_user(host: str) -> str:
    """The name of the user of a host's agent. Raises BadRequest."""
    return f"agent-{validate_host_name(host)}"


async def has_user(client: AsyncClient, name: str) -> bool:
    """Whether the store has this user."""
    return any(user["name"] == name for user in await client.users())


async def admit(client: AsyncClient, host: str, password: str | None, *, controller: bool) -> list[str]:
    """Allow the agent of `host` to register and run services, and with `controller` to lead deployments and schedules.
    Returns its roles. `password`: for a new user; None if the user exists.
    """
    roles = {
        "agents": _READ | {SERVICE_EVENTS: _PUBLISH},
        agent_user(host): {HOSTS + host: _LEASE, INSTANCES + host: _WRITE, STATUSES + host: _WRITE},
    }
    if controller:
        roles["controllers"] = {RUNS: _WRITE, ROLLOUTS: _WRITE, f"{CONTROLLER}/": _LEASE, DEPLOYMENTS: _PUBLISH}
        roles["schedulers"] = {
            f"{schedules.ELECTION}/": _LEASE,
            f"{webhooks.ELECTION}/": _LEASE,
            schedules.RUNS: _WRITE,
            SCHEDULES: _PUBLISH,
        }
    for stream in (SERVICE_EVENTS, DEPLOYMENTS, SCHEDULES):  # agents may not set their bounds
        await ensure_bounded(client, stream)
    return await _ensure_user_and_roles(client, agent_user(host), password, roles)


async def grant(client: AsyncClient, user: str, services: Sequence[str], password: str | None) -> list[str]:
    """Let a user deploy `services`, change their settings, read their logs and events, and run commands in them.
    Returns the user's new roles.
    """
    roles = {
        f"deploys-{validate_service_name(name)}": _READ
        | {f"{table}{name}": _WRITE for table in (SERVICES, KEYS, LOGS)}
        | {f"{table}{name}/": _WRITE for table in (RELEASES, CONFIGURATIONS, BUNDLES)}
        | {f"{JOBS}{name}/": _LEASE, DEPLOYMENTS: ("read",)}
        for name in services
    }
    return await _ensure_user_and_roles(client, user, password, roles)


async def _ensure_user_and_roles(
    client: AsyncClient, user: str, password: str | None, roles: dict[str, Permissions]
) -> list[str]:
    existing = {role["name"] for role in await client.roles()}
    for role, permissions in roles.items():
        if role not in existing:
            await client.add_role(role)
        for name, verbs in permissions.items():
            key, prefix = (None, name) if name.endswith("/") else (name, None)
            await client.grant_permission(role, verbs, key=key, prefix=prefix)
    if password is not None:  # done late, so that an earlier failure leaves no user whose password was never shown
        await client.add_user(user, password)
    for role in roles:
        await client.grant_role(user, role)
    return [*roles]
