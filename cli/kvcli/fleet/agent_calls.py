"""Calls the agent of this host from a command."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from kvcli import output
from kvcli.options import run_with_client, settings

if TYPE_CHECKING:
    from kvfleet.client import AgentClient


def run_with_agent[T](action: Callable[[AgentClient], Awaitable[T]], token: str | None = None) -> T:
    """Run `action` with a client of the agent, and return its result. Raises NoAgent."""
    import asyncio

    from kvfleet.client import AgentClient

    async def run() -> T:
        async with AgentClient(timeout_s=settings().timeout_s, token=token) as agent:
            return await action(agent)

    return asyncio.run(run())


def run_with_agent_login[T](action: Callable[[AgentClient], Awaitable[T]]) -> T:
    """Like `run_with_agent`, but with the user's token. Registrations do not depend on the store, so if the login
    fails, the agent decides whether it was needed.
    """
    from kvstore.errors import KvError, LocalError

    token, user, password = settings().credentials
    if user is not None and password is not None:
        try:
            token, _ = run_with_client(lambda client: client.get_token(user, password), anonymous=True)
        except (KvError, LocalError) as error:
            output.warn(output.visible(f"continuing without a login: {error}"))
    return run_with_agent(action, token)
