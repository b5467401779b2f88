"""What a joining node does until a leader reaches it. Real and simulated nodes share this code."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from kvstore.errors import KvError, LocalError
from kvstore.node.base.directory import Bootstrap, first_configuration
from kvstore.raft.node import RaftNode

log = structlog.get_logger()

POLL_EVERY_S: Final = 0.5


async def poll_members(engine: RaftNode, join: str, fetch: Callable[[], Awaitable[Bootstrap]]) -> None:
    """Fetch the members from `join` until the log names them: they may change before this node is added."""
    while engine.configuration.index == 0:
        await asyncio.sleep(POLL_EVERY_S)
        try:
            bootstrap = await fetch()
        except (KvError, LocalError, OSError) as error:  # each fetch reads the token file again
            log.warning("join_waits", join=join, error=str(error))
            continue
        if bootstrap.joins is None:
            return  # it was restarted without `join`, and these settings describe a new cluster
        engine.learn_members(first_configuration(bootstrap))
