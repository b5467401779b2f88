"""The base class of the simulator's Redis workloads."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, ClassVar, Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, Reply
from kvjepsen.simulator.redis.hosts import RedisHosts

ACTIVE_S: Final = 6.0
"""As long as faults begin."""

_POLL_S: Final = 0.02
_RECOVERY_S_MAX: Final = 15.0


class Workload:
    """Some clients, and the checks of what they see. Every method may raise Violation.

    Keys must sort before "k", from where the run's other clients read ranges. Times to live must be short, because the
    run waits for their end.
    """

    LIMITS: ClassVar[dict[str, Any]] = {}
    """Values of `kvstore.limits` for the runs that have this workload."""

    EXPECTED_ERRORS: ClassVar[Collection[str] | None] = None
    """The codes of the errors that may occur besides transient ones; None if the workload judges its errors itself.
    Without this, a workload whose commands are all refused would pass."""

    def __init__(self, redis: RedisHosts, rng: random.Random) -> None:
        self.redis = redis
        self.rng = rng
        self.nodes = redis.cluster.endpoints
        self.counts: Counter[str] = Counter()
        self.prepare()

    def prepare(self) -> None:
        """Set up the state of the workload, before the nodes start."""

    async def run(self) -> None:
        """Send commands while faults are injected, as long as `active`."""

    async def clean_up(self) -> None:
        """Undo what would block the last writes of the run. All faults have healed."""

    async def finish(self, voters: Sequence[str]) -> None:
        """Send the last commands, after all faults have healed. Workloads finish one after the other."""

    def check(self) -> None:
        """Check the replies, once all workloads have finished."""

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
        connection = await self.redis.connect(node or self.rng.choice(self.nodes))
        connection.expected_errors = self.EXPECTED_ERRORS
        return connection

    async def insist(self, voters: Sequence[str], *pipeline: Command) -> list[Reply]:
        """Repeat `pipeline` on the healed cluster until its replies have no transient error."""
        until_s = self.now + _RECOVERY_S_MAX
        while True:
            connection = await self.connect(self.rng.choice(voters))
            replies = await connection.request(*pipeline)
            connection.close()
            if not any(isinstance(reply, Failure) and reply.transient for reply in replies):
                return replies
            if self.now > until_s:
                raise Violation(f"commands fail after the faults: {pipeline} gave {replies}")
            await self.pause(0.1)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Whether `condition` becomes true in time."""
        until_s = self.now + timeout_s
        while not (holds := condition()) and self.now < until_s:
            await asyncio.sleep(_POLL_S)
        return holds

    async def eventually(self, condition: Callable[[], bool], problem: str, timeout_s: float = _RECOVERY_S_MAX) -> None:
        """Raises Violation with `problem` unless `condition` becomes true in time."""
        if not await self.wait_until(condition, timeout_s):
            raise Violation(f"{problem}, after {timeout_s:g} s")

    def leave(self, connection: Connection) -> None:
        """End a connection in one of the three ways."""
        self.rng.choice((connection.close, connection.reset, connection.vanish))()
