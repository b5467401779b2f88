"""Every node polls the other members, to learn the round trip to each, and whether it can serve.

Raft shows neither: followers never talk to each other, and a member that is stuck still answers heartbeats.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore import limits
from kvstore.model.membership import majority
from kvstore.node.context import NodeContext

# A busy process answers late, so the round trip is the shortest of several.
_SAMPLES_MIN: Final = 3
_SAMPLES_MAX: Final = 10


class PeerPoll:
    """The latest results. `can_serve(name, timeout_s)` queries a member, and returns None if it does not respond."""

    def __init__(self, context: NodeContext, can_serve: Callable[[str, float], Awaitable[bool | None]]) -> None:
        self._context = context
        self._engine = context.engine
        self._can_serve = can_serve
        self._samples: dict[str, deque[float]] = {}
        self._stuck: set[str] = set()

    async def run_once(self) -> None:
        """Poll all members."""
        others = [name for name in self._engine.configuration.names if name != self._engine.name]
        self._samples = {name: self._samples.get(name, deque(maxlen=_SAMPLES_MAX)) for name in others}
        serving = await asyncio.gather(*map(self._poll, others))
        self._stuck = {name for name, serves in zip(others, serving, strict=True) if not serves}
        if not await self._can_serve(self._engine.name, 0.0):
            self._stuck.add(self._engine.name)

    async def _poll(self, name: str) -> bool | None:
        began_s = self._context.loop.time()
        serves = await self._can_serve(name, limits.UNAVAILABLE_AFTER_S)
        if serves is None:
            self._samples[name].clear()
        else:
            self._samples[name].append(self._context.loop.time() - began_s)
        return serves

    def round_trips_s(self) -> dict[str, float]:
        """The round trip to each member that has answered the last few polls."""
        return {name: min(samples) for name, samples in self._samples.items() if len(samples) >= _SAMPLES_MIN}

    def quorum_margin(self, *, self_serves: bool) -> int:
        """How many more voters may fail. One that cannot serve has failed already.

        `self_serves` is this node's readiness now. The last poll is older, but also knows whether a sync is overdue.
        """
        voters = self._engine.configuration.voters
        failed = self._stuck.union(self._context.leaders.unreachable(), () if self_serves else [self._engine.name])
        return len(set(voters) - failed) - majority(len(voters))
