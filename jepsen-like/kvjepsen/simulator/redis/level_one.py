"""Redis clients that write at level ONE, while other clients use the same keys without writing their values.

Each key gets one such write and no later one. So if that write was acknowledged, it decides the key's final value.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from itertools import count
from typing import Final, NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvjepsen.checking.redis.commands import TTL_S
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, outcome_of
from kvjepsen.simulator.redis.workload import Workload

_CLIENTS: Final = 2
_OLD: Final = b"5"
_NEW: Final = b"70"


class _Expected(NamedTuple):
    """The node that got a key's write, when, and the values that the key may end with."""

    node: str
    sent_s: float
    values: tuple[bytes | None, ...]


class LevelOneWorkload(Workload):
    """SET and DEL at level ONE take effect."""

    def prepare(self) -> None:
        self._numbers = count()
        self._expected: dict[str, _Expected] = {}

    async def run(self) -> None:
        await asyncio.gather(*(self._run_client() for _ in range(_CLIENTS)))

    async def _run_client(self) -> None:
        while self.active:
            await self.pause(0.2)
            with closing(await self.connect()) as writer, closing(await self.connect()) as other:
                await self._use_key(f"hinted:{next(self._numbers)}", writer, other)

    async def _use_key(self, key: str, writer: Connection, other: Connection) -> None:
        # After the GET, the writer's node has applied the old value. So the order does not depend on clocks.
        if await writer.request(("SET", key, _OLD), ("GET", key), ("KV.LEVEL", "one")) != [b"OK", _OLD, b"OK"]:
            return

        await self.pause(0.1)  # a fault may begin
        value = self.rng.choice((_NEW, _NEW, None))
        write: Command = ("DEL", key) if value is None else ("SET", key, value)
        sent_s = self.now
        (reply, read_back), _ = await asyncio.gather(
            writer.request(write, ("GET", key)), self._touch(other, key, value)
        )
        if isinstance(reply, Failure):
            values = (_OLD,) if outcome_of(reply) == "not_applied" else (_OLD, value)
            self._expected[key] = _Expected(writer.node, sent_s, values)
            return

        self._expected[key] = _Expected(writer.node, sent_s, (value,))
        self.counts["writes_at_one"] += 1
        if not isinstance(read_back, Failure) and read_back != value:
            raise Violation(f"a write at level one has no effect: {writer.node} returns {read_back!r} after {write}")

    async def _touch(self, connection: Connection, key: str, value: bytes | None) -> None:
        """Send commands that change neither the old value of `key` nor the new `value`."""
        commands: list[Command] = [("EXPIRE", key, TTL_S), ("GETEX", key, "EX", TTL_S), ("PERSIST", key)]
        if value is not None:  # these would create a deleted key
            commands += [("APPEND", key, ""), ("INCRBY", key, 0)]
        for command in self.rng.sample(commands, 2):
            await connection.request(command)

    async def finish(self, voters: Sequence[str]) -> None:
        if not self._expected:
            return
        # The run has ended with writes at level ALL, so nothing is pending.
        values = await self.insist(voters, *(("GET", key) for key in self._expected))
        for (key, expected), value in zip(self._expected.items(), values, strict=True):
            has_lost_disk = self.redis.cluster.wiped_at_s.get(expected.node, 0.0) >= expected.sent_s
            if value not in expected.values and not Excuse.LOST_DISK.covers(has_lost_disk and value == _OLD):
                raise Violation(f"a write at level one has left {key} at {value!r}, instead of {expected}")
