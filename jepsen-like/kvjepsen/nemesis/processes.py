"""Process faults: kills, pauses, rolling restarts, descriptor exhaustion and leadership transfers."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Final

from kvjepsen.nemesis.fault import (
    LONG_DURATION_S,
    READY_S_MAX,
    EffectScope,
    Fault,
    FaultContext,
    Injection,
    LeaderFault,
    ToggleFault,
)
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.connection import Connection
from kvjepsen.run.observer import in_thread
from kvstore.errors import KvError, LocalError

# SIGKILL for a minority, the leader or all nodes, followed by a restart.

_STARTING_S_MAX: Final = 0.6


class Kill(ToggleFault):
    """Kills a minority of the nodes."""

    name = "kill"
    title = "SIGKILL for a minority of the nodes, started again after a while"
    effect_scope = EffectScope.NODES
    kills_together = True
    nodes_min = 1

    async def start(self, context: FaultContext, injection: Injection) -> None:
        for target in injection.nodes:
            await in_thread(context.cluster.kill, target)

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        for target in injection.nodes:
            await in_thread(context.cluster.start, target)


class KillLeader(LeaderFault, Kill):
    """Kills the leader."""

    name = "kill-leader"
    title = "SIGKILL for the leader, started again after a while"


class KillAll(Kill):
    """Kills all nodes, so that only the data on disk survives."""

    name = "kill-all"
    title = "SIGKILL for every node, all started again"

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.rng.sample(context.names, len(context.names))


class KillStarting(Kill):
    """Kills a minority of the nodes, restarts them, and kills them again while they load their data."""

    name = "kill-starting"
    title = "SIGKILL for a minority of the nodes, and again while they start"

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await super().stop(context, injection)  # starts the nodes
        await asyncio.sleep(context.rng.uniform(0, _STARTING_S_MAX))
        await self.start(context, injection)  # kills them again
        await super().stop(context, injection)


# SIGSTOP and SIGCONT: the process freezes, and resumes unaware that time has passed.


class Pause(ToggleFault):
    """Pauses a minority of the nodes."""

    name = "pause"
    title = "SIGSTOP for a minority of the nodes, SIGCONT after a while"
    duration_s = LONG_DURATION_S
    effect_scope = EffectScope.NODES

    async def start(self, context: FaultContext, injection: Injection) -> None:
        stopped = [target for target in injection.nodes if await in_thread(context.cluster.pause, target)]
        if stopped:
            injection.effects.append(f"stopped: {', '.join(stopped)}")

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        for target in injection.nodes:
            await in_thread(context.cluster.resume, target)


class PauseLeader(LeaderFault, Pause):
    """Pauses the leader, which resumes believing that it still leads."""

    name = "pause-leader"
    title = "SIGSTOP for the leader, SIGCONT after a while"


# A rolling restart: one node after the other is stopped gracefully, and started again.


class RollingRestart(Fault):
    """Restarts every node in random order. The fault ends when the last restart does."""

    name = "rolling"
    title = "SIGTERM and a new start for every node, one after the other"

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        order = context.rng.sample(context.names, len(context.names))
        yield Injection(order, duration_s=0.0)
        for name in order:
            await in_thread(context.cluster.restart, name, READY_S_MAX)


# Leadership transfer on request: the only fault that leaves the processes alone.

_TRANSFER_S_MAX: Final = 20.0
_TRANSFER_ATTEMPT_S_MAX: Final = 3.0


class TransferLeadership(Fault):
    """Transfers leadership to a random other node. A transfer that times out, as on a busy machine, is retried."""

    name = "transfer"
    title = "leadership is handed to another node"

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.random_follower()
        injection = Injection([target], duration_s=0.0)
        yield injection

        deadline = time.monotonic() + _TRANSFER_S_MAX
        async with context.client(_TRANSFER_ATTEMPT_S_MAX) as client:
            while time.monotonic() < deadline:
                try:
                    view = await client.transfer_leader(target)
                    injection.effects.append(f"{view.leader} leads")
                    break
                except (KvError, LocalError) as error:
                    context.progress(f"{target} does not lead yet: {error}")


# A minority runs out of file descriptors, so it can open no connections or files. Uses `kvjepsen.programs.fault_agent`.

_FREE_DESCRIPTORS: Final = 2
_PROBE_CONNECTIONS: Final = 6
_RESPONSE_S_MAX: Final = 0.5


class ExhaustDescriptors(ToggleFault):
    """Leaves each target node only two free file descriptors."""

    name = "descriptors"
    title = "some nodes can open no more files or connections"
    needs = frozenset({Requirement.PROCESSES, Requirement.FAULT_AGENT})
    effect_scope = EffectScope.NODES

    async def start(self, context: FaultContext, injection: Injection) -> None:
        await context.send_command(injection.nodes, descriptors=_FREE_DESCRIPTORS)
        unserved = 0
        for name in injection.nodes:
            unserved += await _count_unserved_connections(context.cluster.topology.node(name).http_port)
        if unserved:
            injection.effects.append(f"{unserved} new connections were not served")

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        await context.send_command(injection.nodes, descriptors=None)


async def _count_unserved_connections(port: int) -> int:
    """Open `_PROBE_CONNECTIONS` new connections, and return how many get a refusal or no response."""
    opened: list[Connection] = []
    unserved = 0
    try:
        for _ in range(_PROBE_CONNECTIONS):
            try:
                connection = await Connection.open(port)
                opened.append(connection)
                response = await asyncio.wait_for(connection.request("GET", "/livez"), _RESPONSE_S_MAX)
                unserved += response.status != HTTPStatus.OK
            except OSError, EOFError, TimeoutError:
                unserved += 1
    finally:
        for connection in opened:
            with suppress(OSError):
                connection.close()
    return unserved
