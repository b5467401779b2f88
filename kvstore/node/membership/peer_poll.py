"""Every node polls the other members, to learn the round trip to each, and whether it is healthy.

Raft shows neither: followers never talk to each other, and a member that is stuck still answers heartbeats.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore import limits
from kvstore.model.member_health import UNREACHABLE
from kvstore.model.membership import majority
from kvstore.node.base.context import NodeContext

# A busy process answers late, so the round trip is the shortest of several.
_SAMPLES_MIN: Final = 3
_SAMPLES_MAX: Final = 10


class PeerPoll:
    """The latest results. `query_health(name, timeout_s)` returns why a member is unhealthy, or None."""

    def __init__(self, context: NodeContext, query_health: Callable[[str, float], Awaitable[str | None]]) -> None:
        self._context = context
        self._engine = context.engine
        self._query_health = query_health
        self._samples: dict[str, deque[float]] = {}
        self.unhealthy: set[str] = set()

    async def run_once(self) -> None:
        """Poll all members."""
        others = [name for name in self._engine.configuration.names if name != self._engine.name]
        self._samples = {name: self._samples.get(name, deque(maxlen=_SAMPLES_MAX)) for name in others}
        reasons = await asyncio.gather(*map(self._poll, others))
        self.unhealthy = {name for name, reason in zip(others, reasons, strict=True) if reason is not None}

    async def _poll(self, name: str) -> str | None:
        began_s = self._context.loop.time()
        reason = await self._query_health(name, limits.UNAVAILABLE_AFTER_S)
        if reason == UNREACHABLE:
            self._samples[name].clear()
        else:
            self._samples[name].append(self._context.loop.time() - began_s)
        return reason

    def round_trips_s(self) -> dict[str, float]:
        """The round trip to each member that has answered the last few polls."""
        return {name: min(samples) for name, samples in self._samples.items() if len(samples) >= _SAMPLES_MIN}

    def quorum_margin(self, *, self_is_healthy: bool) -> int:
        """How many more voters may fail. An unhealthy one has failed already."""
        voters = self._engine.configuration.voters
        failed = self.unhealthy.union(self._context.leaders.unreachable())
        if not self_is_healthy:
            failed.add(self._engine.name)
        return len(set(voters) - failed) - majority(len(voters))
