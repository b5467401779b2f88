"""Clients that ask any node for the master, as they would ask a Sentinel.

1. A node that calls a master healthy names the leader of the epoch that it reports.
2. The messages of +switch-master on one connection form a chain: each leaves the master that the previous one named.
3. After the faults, every voter names the leader, lists the other members and finds a quorum. A subscriber that is
   still connected has been notified of that leader.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Connection, Failure, Reply
from kvjepsen.simulator.redis.hosts import PORT
from kvjepsen.simulator.redis.workload import Workload
from kvstore import limits

_NAME: Final = "mymaster"
_SETTLE_S_MAX: Final = 10.0


def _fields(reply: Reply) -> dict[str, str]:
    pairs = reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
    return {name.decode(): value.decode() for name, value in pairs}


class SentinelWorkload(Workload):
    """One client that polls, and one that subscribes to +switch-master."""

    EXPECTED_ERRORS = ()

    on_master: Callable[[str, dict[str, str]], None]
    """Receives a node and its reply to SENTINEL MASTER. `invariants.redis` sets it, and checks rule 1."""

    _subscriber: Connection
    _master: str | None = None
    """What the subscriber believes."""

    async def run(self) -> None:
        await asyncio.gather(self._poll(), self._subscribe())

    async def _poll(self) -> None:
        while self.active:
            await self.pause(0.4)
            connection = await self.connect()
            _, master, _, _ = await connection.request(
                ("HELLO", self.rng.choice((2, 3))),
                ("SENTINEL", "MASTER", _NAME),
                ("SENTINEL", "SENTINELS", _NAME),
                ("ROLE",),
            )
            self.leave(connection)
            if not isinstance(master, Failure):
                self.counts["sentinel_replies"] += 1
                self.on_master(connection.node, _fields(master))

    async def _subscribe(self) -> None:
        while True:
            connection = await self.connect()
            self._subscriber = connection
            reply, _ = await connection.request(
                ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", _NAME), ("SUBSCRIBE", "+switch-master")
            )
            self._master = None
            if reply is None:
                connection.close()

            while connection.open and self.active:
                await self.pause(0.3)
                self._read_switches()
            if not self.active:
                return
            await self.pause(0.3)

    def _read_switches(self) -> None:
        connection = self._subscriber
        while connection.unread:
            _kind, _channel, text = connection.unread.popleft()
            _name, old, _old_port, new, _new_port = text.decode().split()
            if old == new or self._master not in (None, old):
                raise Violation(f"a missed failover: {connection.node} switches {old} to {new} after {self._master}")
            self._master = new
            self.counts["master_switches"] += 1

    async def finish(self, voters: Sequence[str]) -> None:
        until_s = self.now + _SETTLE_S_MAX
        while (problem := await self._disagreement(voters)) is not None:
            if self.now > until_s:
                raise Violation(f"a wrong master after the faults: {problem}")
            await asyncio.sleep(limits.SENTINEL_CHECK_S)

    async def _disagreement(self, voters: Sequence[str]) -> str | None:
        leader = str(self.redis.cluster.leader())
        for node in voters:
            connection = await self.connect(node)
            replies = await connection.request(
                *(("SENTINEL", query, _NAME) for query in ("GET-MASTER-ADDR-BY-NAME", "SENTINELS", "CKQUORUM"))
            )
            address, others, quorum = replies
            connection.close()

            if address != [leader.encode(), b"%d" % PORT] or isinstance(others, Failure) or isinstance(quorum, Failure):
                return f"{leader} leads, but {node} replies {replies}"
            if {_fields(sentinel)["ip"] for sentinel in others} != set(voters) - {node}:
                return f"the voters are {voters}, but {node} lists {others}"

        self._read_switches()
        if self._subscriber.reaches_server and self._master not in (None, leader):
            return f"{leader} leads, but {self._subscriber.node} has last announced {self._master}"
        return None
