"""The common part of `kv agent admit` and `kv deploy grant`: a user that may be new, and its password."""

import os
import secrets
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from kvcli import output
from kvcli.options import run_with_client, settings
from kvcli.output import Mode, visible

if TYPE_CHECKING:
    from kvstore.client import AsyncClient


def set_up(user: str, give_roles: Callable[[AsyncClient, str | None], Awaitable[list[str]]]) -> None:
    """Calls `give_roles` with the password for a new user: KV_NEW_PASSWORD, or a random one, which is printed."""
    from kvfleet.agent.access import has_user

    preset_password = os.environ.get("KV_NEW_PASSWORD")

    async def run(client: AsyncClient) -> tuple[str | None, list[str]]:
        password = None if await has_user(client, user) else preset_password or secrets.token_urlsafe(24)
        return password, await give_roles(client, password)

    password, roles = run_with_client(run)
    generated = None if preset_password else password
    if settings().output is Mode.JSON:
        output.write_json({"user": user, "password": generated, "roles": roles})
        return

    note = "; the user existed, and keeps its password" if password is None else ""
    output.message(visible(f"{user!r} has the roles {', '.join(roles)}{note}"))
    output.write_line(f"KV_USER={visible(user)}")
    if generated is not None:
        output.write_line(f"KV_PASSWORD={generated}")
