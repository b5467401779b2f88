"""Helpers for a busy machine: cluster settings under which a stall causes no election, and functions that wait for a
condition.
"""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Final

from kvstore.client import AsyncClient
from kvstore.errors import KvError

PATIENCE_S: Final = 60.0
_FIRST_POLL_S: Final = 0.001
_POLL_S: Final = 0.02
_LONG_POLL_S: Final = 0.2

# With the defaults, a stall of 0.3 s causes an election and makes a member unreachable. The first election, a transfer,
# and the election after a leader's process has ended do not wait for these timeouts, unless the vote is split.
STEADY: Final = {"KV_ELECTION_MS_MIN": "3000", "KV_ELECTION_MS_MAX": "4000"}


def wait_for[T](condition: Callable[[], T], within_s: float = PATIENCE_S) -> T:
    """Poll until `condition` returns something true, and return that."""
    started = time.monotonic()
    while not (result := condition()):
        waited_s = time.monotonic() - started
        assert waited_s < within_s, f"the condition does not hold after {within_s:g} s"
        time.sleep(min(max(waited_s / 10, _POLL_S), _LONG_POLL_S))  # a long wait leaves the processor to others
    return result


async def eventually(condition: Callable[[], object]) -> None:
    """Poll until `condition` returns something true, while the event loop runs. It may return an awaitable."""
    pause_s = _FIRST_POLL_S
    async with asyncio.timeout(PATIENCE_S):
        while not (await result if inspect.isawaitable(result := condition()) else result):
            await asyncio.sleep(pause_s)
            pause_s = min(1.1 * pause_s, _POLL_S)


async def put_everywhere(client: AsyncClient, key: bytes, value: bytes) -> None:
    """Put a key at level ALL, retrying on errors.

    With the default timeouts, a stalled node can make such a write fail.
    """
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            await client.put(key, value, level="all")
        except KvError:
            if time.monotonic() >= deadline:
                raise
            await asyncio.sleep(_POLL_S)
        else:
            return


def deadline_in(seconds: float) -> float:
    """The time of the running event loop `seconds` from now."""
    return asyncio.get_running_loop().time() + seconds
