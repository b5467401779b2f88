"""Calls the agent of this host from a command."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from kvcli.options import run_with_client, settings

if TYPE_CHECKING:
    from kvfleet.client import AgentClient

T = TypeVar("T")


def run_with_agent(action: "Callable[[AgentClient], Awaitable[T]]", token: str | None = None) -> T:
    """Run `action` with a client of the agent, and return its result. Raises NoAgent."""
    import asyncio

    from kvfleet.client import AgentClient

    async def run() -> T:
        async with AgentClient(timeout_s=settings().timeout_s, token=token) as agent:
            return await action(agent)

    return asyncio.run(run())


def run_with_agent_login(action: "Callable[[AgentClient], Awaitable[T]]") -> T:
    """Like `run_with_agent`, but repeat a refused `action` with the user's token. It is not sent at once, because a
    login needs the store, and most requests do not.
    """
    from kvstore.errors import Forbidden

    try:
        return run_with_agent(action)
    except Forbidden:
        token, user, password = settings().credentials
        if user is not None and password is not None:
            token, _ = run_with_client(lambda client: client.get_token(user, password), anonymous=True)
        if token is None:
            raise
    return run_with_agent(action, token)
