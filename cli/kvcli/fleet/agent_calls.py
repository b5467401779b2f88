"""Calls the agent of this host from a command."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from kvcli.options import settings

if TYPE_CHECKING:
    from kvfleet.client import AgentClient

T = TypeVar("T")


def run_with_agent(action: "Callable[[AgentClient], Awaitable[T]]") -> T:
    """Run `action` with a client of the agent, and return its result. Raises NoAgent."""
    import asyncio

    from kvfleet.client import AgentClient

    async def run() -> T:
        async with AgentClient(timeout_s=settings().timeout_s) as agent:
            return await action(agent)

    return asyncio.run(run())
