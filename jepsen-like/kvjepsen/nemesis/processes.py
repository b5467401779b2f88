"""Process faults: kills, pauses, rolling restarts, descriptor exhaustion and leadership transfers."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvjepsen.nemesis.fault import HELD_LONG_S, READY_S_MAX, AtLeader, Fault, Field, Sign, Struck, Toggle
from kvjepsen.run.capabilities import Need
from kvjepsen.run.observer import Connection
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError

# SIGKILL for a minority, the leader or all nodes, followed by a restart.

_STARTING_S_MAX: Final = 0.6


class Kill(Toggle):
    """Kills a minority."""

    name = "kill"
    title = "SIGKILL for a minority of the nodes, started again after a while"
    sign = Sign.NODES
    nodes_min = 1

    async def start(self, field: Field, struck: Struck) -> None:
        for victim in struck.nodes:
            await field.blocking(field.cluster.kill, victim)

    async def stop(self, field: Field, struck: Struck) -> None:
        for victim in struck.nodes:
            await field.blocking(field.cluster.start, victim)


class KillLeader(AtLeader, Kill):
    """Kills the leader."""

    name = "kill-leader"
    title = "SIGKILL for the leader, started again after a while"


class KillAll(Kill):
    """Kills all nodes, so that only the data on disk survives."""

    name = "kill-all"
    title = "SIGKILL for every node, all started again"

    async def victims(self, field: Field) -> list[str]:
        return field.rng.sample(field.names, len(field.names))


class KillStarting(Kill):
    """Kills a minority twice, the second time while it is loading its log or a snapshot."""

    name = "kill-starting"
    title = "SIGKILL for a minority of the nodes, and again while they start"

    async def stop(self, field: Field, struck: Struck) -> None:
        await super().stop(field, struck)
        await asyncio.sleep(field.rng.uniform(0, _STARTING_S_MAX))
        await self.start(field, struck)
        await super().stop(field, struck)


# SIGSTOP and SIGCONT: the process freezes, and resumes unaware that time has passed.


class Pause(Toggle):
    """Pauses a minority."""

    name = "pause"
    title = "SIGSTOP for a minority of the nodes, SIGCONT after a while"
    held_s = HELD_LONG_S
    sign = Sign.NODES

    async def start(self, field: Field, struck: Struck) -> None:
        stopped = [victim for victim in struck.nodes if await field.blocking(field.cluster.pause, victim)]
        if stopped:
            struck.effects.append(f"stopped: {', '.join(stopped)}")

    async def stop(self, field: Field, struck: Struck) -> None:
        for victim in struck.nodes:
            await field.blocking(field.cluster.resume, victim)


class PauseLeader(AtLeader, Pause):
    """Pauses the leader, which resumes believing that it still leads."""

    name = "pause-leader"
    title = "SIGSTOP for the leader, SIGCONT after a while"


# A rolling restart: one node after the other is stopped gracefully, and started again.


class Rolling(Fault):
    """Restarts every node in random order. The fault ends when the last restart does."""

    name = "rolling"
    title = "SIGTERM and a new start for every node, one after the other"
    needs = frozenset({Need.PROCESSES})

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        order = field.rng.sample(field.names, len(field.names))
        yield Struck(order, held_s=0.0)
        for name in order:
            await field.blocking(field.cluster.restart, name, READY_S_MAX)


# Leadership transfer on request: the only fault that leaves the processes alone.

_TRANSFER_S_MAX: Final = 20.0
_TRANSFER_ONCE_S_MAX: Final = 3.0


class Transfer(Fault):
    """Transfers leadership to a random other node. A transfer that times out, as on a busy machine, is retried."""

    name = "transfer"
    title = "leadership is handed to another node"

    @asynccontextmanager
    async def strike(self, field: Field) -> AsyncIterator[Struck]:
        leader = await field.leader()
        target = field.rng.choice([name for name in field.names if name != leader])
        struck = Struck([target], held_s=0.0)
        yield struck
        deadline = time.monotonic() + _TRANSFER_S_MAX
        async with AsyncClient(
            field.cluster.topology.endpoints, timeout_s=_TRANSFER_ONCE_S_MAX, tls=field.cluster.tls
        ) as client:
            while not struck.effects and time.monotonic() < deadline:
                try:
                    view = await client.transfer_leader(target)
                    struck.effects.append(f"{view.leader} leads")
                except (KvError, LocalError) as error:
                    field.progress(f"{target} does not lead yet: {error}")


# A minority runs out of file descriptors, so it can open no connections or files. Uses `kvjepsen.programs.fault_agent`.

_LEFT: Final = 2
_TRIES: Final = 6
_ANSWER_S_MAX: Final = 0.5


class Descriptors(Toggle):
    """Leaves each victim only two free file descriptors."""

    name = "descriptors"
    title = "some nodes can open no more files or connections"
    needs = frozenset({Need.PROCESSES, Need.ORDERS})
    sign = Sign.NODES

    async def start(self, field: Field, struck: Struck) -> None:
        await field.order(struck.nodes, descriptors=_LEFT)
        unanswered = 0
        for name in struck.nodes:
            unanswered += await _knock(field.cluster.topology.node(name).http_port)
        if unanswered:
            struck.effects.append(f"{unanswered} new connections were not served")

    async def stop(self, field: Field, struck: Struck) -> None:
        await field.order(struck.nodes, descriptors=None)


async def _knock(port: int) -> int:
    """Open `_TRIES` new connections, and return how many get no response."""
    opened: list[Connection] = []
    unanswered = 0
    try:
        for _ in range(_TRIES):
            try:
                connection = await Connection.open(port)
                opened.append(connection)
                await asyncio.wait_for(connection.request("GET", "/livez"), _ANSWER_S_MAX)
            except (OSError, EOFError, TimeoutError):
                unanswered += 1
    finally:
        for connection in opened:
            with suppress(OSError):
                connection.close()
    return unanswered
