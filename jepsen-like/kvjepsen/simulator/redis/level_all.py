"""A Redis command at level ALL takes effect after every write that a voter has acknowledged at level ONE.

The command is sent to any node just after the acknowledgement, while the write is still on its way to the log.
"""

from contextlib import closing
from itertools import count
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, Reply
from kvjepsen.simulator.redis.workload import Workload

_DATABASE: Final = 12
# A flush with an unknown outcome may delete a later key, so flushes have a database of their own.
_FLUSHED_DATABASE: Final = 13


class LevelAllWorkload(Workload):
    """Each key gets one write at level ONE, and then one pipeline at level ALL."""

    async def run(self) -> None:
        numbers = count()
        while self.active:
            await self.pause(0.1)
            with closing(await self.connect()) as writer, closing(await self.connect()) as other:
                await self._use_key(f"drained:{next(numbers)}", writer, other)

    def _draw_commands(self, key: str) -> tuple[int, list[Command], Reply]:
        """A database, a pipeline, and its last reply if `key` had the value 7."""
        if self.rng.random() < 0.3:
            return _FLUSHED_DATABASE, [("FLUSHDB",), ("GET", key)], None
        cases: list[tuple[list[Command], Reply]] = [
            ([("GET", key)], b"7"),
            ([("KEYS", key)], [key.encode()]),
            ([("INCR", key)], 8),
            ([("SETNX", key, 0)], 0),
            ([("DEL", key)], 1),
            ([("COPY", key, f"{key}:copy")], 1),
        ]
        return _DATABASE, *self.rng.choice(cases)

    async def _use_key(self, key: str, writer: Connection, other: Connection) -> None:
        database, pipeline, expected = self._draw_commands(key)
        for connection, level in ((writer, "one"), (other, "all")):
            if await connection.request(("SELECT", database), ("KV.LEVEL", level)) != [b"OK", b"OK"]:
                return

        sent_s = self.now
        voter_since = self._voter_since(writer.node)
        if await writer.request(("SET", key, 7)) != [b"OK"]:
            return
        replies = await other.request(*pipeline)
        if any(isinstance(reply, Failure) for reply in replies):
            return
        if voter_since is None or voter_since != self._voter_since(writer.node):
            return  # level ALL covers only the voters

        self.counts["commands_at_all"] += 1
        has_lost_disk = self.redis.cluster.wiped_at_s.get(writer.node, 0.0) >= sent_s
        if replies[-1] != expected and not Excuse.LOST_DISK.covers(has_lost_disk):
            raise Violation(f"a command at level all misses a write at {writer.node}: {pipeline} gave {replies}")

    def _voter_since(self, name: str) -> int | None:
        """The index of the leader's configuration, if `name` is one of its voters."""
        cluster = self.redis.cluster
        leader = cluster.node(cluster.leader() or "")
        if leader is None or name not in leader.engine.configuration.voters:
            return None
        return leader.engine.configuration.index
