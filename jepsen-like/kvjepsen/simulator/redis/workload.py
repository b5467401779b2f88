"""The base class of the simulator's Redis workloads."""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

from kvjepsen.simulator.checks import Entry
from kvjepsen.simulator.redis.client import Connection
from kvjepsen.simulator.redis.hosts import RedisHosts

ACTIVE_S: Final = 6.0
"""As long as faults begin."""


class Workload:
    """Some clients, and the checks of what they see. Every method may raise Violation.

    Keys must sort before "k", from where the run's other clients read ranges. Times to live must be short, because the
    run waits for their end.
    """

    def __init__(self, redis: RedisHosts, rng: random.Random) -> None:
        self.redis = redis
        self.rng = rng
        self.nodes = redis.cluster.first_names
        self.counts: Counter[str] = Counter()

    async def run(self) -> None:
        """Send commands while faults are injected, as long as `active`."""

    async def finish(self, voters: Sequence[str]) -> None:
        """Send the last commands, after all faults have healed. Workloads finish one after the other."""

    def check(self, committed: Sequence[Entry]) -> None:
        """Check the replies, given the final log."""

    @property
    def now(self) -> float:
        """The virtual time, in seconds."""
        return self.redis.cluster.time.now

    @property
    def active(self) -> bool:
        """Whether clients should go on sending commands."""
        return self.now < ACTIVE_S

    async def pause(self, mean_s: float) -> None:
        """Sleep for a random time."""
        await asyncio.sleep(min(self.rng.expovariate(1 / mean_s), 4 * mean_s))

    async def connect(self, node: str | None = None) -> Connection:
        """A new connection, by default to a random node. It is not open if it was refused."""
        return await self.redis.connect(node or self.rng.choice(self.nodes))

    def leave(self, connection: Connection) -> None:
        """End a connection in one of the three ways."""
        self.rng.choice((connection.close, connection.reset, connection.vanish))()
