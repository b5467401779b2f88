"""Faults that kill or pause a node's worker processes, or disconnect them from the main process."""

import asyncio
import time
from typing import ClassVar, Final

from kvcluster.supervisor import NotReady
from kvjepsen.nemesis.fault import READY_S_MAX, FaultContext, Injection, ToggleFault

_POLL_S: Final = 0.1
_UNTIL_REPLACED_S: Final = 6.0
"""Longer than a node waits for a silent worker."""
_UNTIL_REPLACED_PROBABILITY: Final = 0.2


async def _wait_workers_ready(context: FaultContext, name: str) -> bool:
    """Wait until all workers of node `name` accept connections. Return False on a timeout."""
    until = time.monotonic() + READY_S_MAX
    while not 0 < await context.metric(name, "kv_workers_ready") == await context.metric(name, "kv_workers"):
        if time.monotonic() > until:
            return False
        await asyncio.sleep(_POLL_S)
    return True


class _WorkerFault(ToggleFault):
    """A fault that affects all worker processes of one or more nodes, but not their main processes.

    It is injected through kvjepsen.programs.fault_agent.
    """

    commands: ClassVar[tuple[str, ...]]
    """The command that starts the fault, followed by alternative commands that end it."""
    nodes_min = 1
    needs_workers = True
    duration_s = (0.3, 2.5)

    async def choose_targets(self, context: FaultContext) -> list[str]:
        return context.rng.sample(context.names, context.rng.randint(1, len(context.names)))

    async def start(self, context: FaultContext, injection: Injection) -> None:
        start_command, *stop_commands = self.commands
        if ready := [name for name in injection.nodes if await _wait_workers_ready(context, name)]:
            await context.send_command(ready, workers=start_command)
            injection.effects.append(f"{start_command}: the workers of {', '.join(ready)}")
        if stop_commands and context.rng.random() < _UNTIL_REPLACED_PROBABILITY:
            injection.duration_s = _UNTIL_REPLACED_S

    async def stop(self, context: FaultContext, injection: Injection) -> None:
        if stop_commands := self.commands[1:]:
            await context.send_command(injection.nodes, workers=context.rng.choice(stop_commands))
        for name in injection.nodes:
            if not await _wait_workers_ready(context, name):
                raise NotReady(
                    f"the workers of {name} did not recover. Its log ends:\n{context.cluster.log_tail(name)}"
                )


class KillWorkers(_WorkerFault):
    """Kills the worker processes of some nodes. Each node then starts new workers."""

    name = "kill-workers"
    title = "SIGKILL for the workers of some nodes"
    commands = ("kill",)


class PauseWorkers(_WorkerFault):
    """Pauses the worker processes. When they resume, their state is stale and client requests are waiting."""

    name = "pause-workers"
    title = "SIGSTOP for the workers of some nodes, SIGCONT after a while"
    commands = ("pause", "resume")


class CutWorkers(_WorkerFault):
    """Disconnects the worker processes from their node's main process, but not from their clients.

    When the fault ends, the link either recovers or is closed.
    """

    name = "cut-workers"
    title = "the workers of some nodes are cut off from their main process"
    commands = ("cut", "heal", "break")
