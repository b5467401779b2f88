"""Requests of a workload that needs only their result, and does not record them in the history."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvstore.errors import CannotConnect, ConnectionLost, KvError
from kvstore.model.commands import Op
from kvstore.testing import SimCluster
from kvstore.testing.cluster import SimNode

TIMEOUT_S: Final = 1.0


async def try_request[T](
    cluster: SimCluster, name: str, request: Callable[[SimNode], Coroutine[Any, Any, T]]
) -> T | None:
    """Send a request to node `name`, and return its result; None if it failed or its outcome is unknown."""
    try:
        return await asyncio.wait_for(cluster.call(name, request), 2 * TIMEOUT_S)
    except KvError, CannotConnect, ConnectionLost, TimeoutError:
        return None


async def try_write(cluster: SimCluster, name: str, op: Op) -> bool:
    """Send the write `op` to node `name`, and return whether it was acknowledged."""
    return await try_request(cluster, name, lambda node: node.write(op, timeout_s=TIMEOUT_S)) is not None
