"""Clients that leave while they are blocked, each on a key of its own. Nothing goes to a client that has left.

The key gets its element only after the node has learned that the client is gone. After the faults, that element must
still be there for the next client. The commands are those whose effect cannot be undone, as that of a pop can.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Failure
from kvjepsen.simulator.redis.workload import Workload

_PATIENCE_S: Final = 1.0


class _Scenario(NamedTuple):
    """`take` is what the next client sends. Its reply is nil if the element has gone."""

    prepare: Command
    block: Command
    add: Command
    take: Command


def _scenarios(key: bytes) -> list[_Scenario]:
    create = ("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    add = ("XADD", key, "*", "value", "x")
    read = ("XREADGROUP", "GROUP", "g", "gone", "BLOCK", 0)
    streams = ("STREAMS", key, ">")
    take = ("XREADGROUP", "GROUP", "g", "next", *streams)
    return [
        _Scenario(create, (*read, *streams), add, take),
        _Scenario(create, (*read, "NOACK", *streams), add, take),
        _Scenario(("PING",), ("BRPOPLPUSH", key, key + b":taken", 0), ("RPUSH", key, "x"), ("LINDEX", key, 0)),
    ]


class DeparturesWorkload(Workload):
    """One client after the other blocks and leaves."""

    EXPECTED_ERRORS = ()

    def prepare(self) -> None:
        self._left_behind: list[_Scenario] = []

    async def run(self) -> None:
        while self.active:
            await self.pause(0.7)
            await self._block_and_leave()

    async def _block_and_leave(self) -> None:
        connection = await self.connect()
        key = b"d:" + connection.name.encode()
        scenario = self.rng.choice(_scenarios(key))
        if isinstance(await connection.call(*scenario.prepare), Failure):
            connection.close()
            return

        connection.send(scenario.block)
        # A command that has not begun to wait is executed although its client has left, as in Redis.
        blocked = await self.wait_until(lambda: self.redis.has_waiter(connection.node, key), _PATIENCE_S)
        self.rng.choice((connection.close, connection.reset))()
        if not blocked or not await self.wait_until(lambda: connection.socket.other.disconnected, _PATIENCE_S):
            return

        await asyncio.sleep(self.rng.choice((0.0, 0.05)))
        producer = await self.connect()
        if not isinstance(await producer.call(*scenario.add), Failure):
            self._left_behind.append(scenario)
            self.counts["departures"] += 1
        producer.close()

    async def finish(self, voters: Sequence[str]) -> None:
        for scenario in self._left_behind:
            connection = await self.connect(self.rng.choice(voters))
            if await connection.call(*scenario.take) is None:
                raise Violation(f"an element went to a client that had left during {scenario.block}")
