"""Faults of a node's worker processes: killed, stopped, and cut off from the main process."""

import asyncio
import time
from typing import ClassVar, Final

from kvcluster.supervisor import NotReady
from kvjepsen.nemesis.fault import READY_S_MAX, Field, Struck, Toggle

_POLL_S: Final = 0.1
_REPLACED_S: Final = 6.0
"""Longer than a node waits for a silent worker."""
_REPLACED_SHARE: Final = 0.2


async def _ready(field: Field, name: str) -> bool:
    """Waits until all workers of `name` take connections. False if they do not in time."""
    until = time.monotonic() + READY_S_MAX
    while not 0 < await field.metric(name, "kv_workers_ready") == await field.metric(name, "kv_workers"):
        if time.monotonic() > until:
            return False
        await asyncio.sleep(_POLL_S)
    return True


class _OfWorkers(Toggle):
    """Hits all workers of one or more nodes, but not their main processes. See kvjepsen.programs.fault_agent."""

    orders: ClassVar[tuple[str, ...]]
    """The command that starts the fault, followed by alternative commands that end it."""
    nodes_min = 1
    needs_workers = True
    held_s = (0.3, 2.5)

    async def victims(self, field: Field) -> list[str]:
        return field.rng.sample(field.names, field.rng.randint(1, len(field.names)))

    async def start(self, field: Field, struck: Struck) -> None:
        if hit := [name for name in struck.nodes if await _ready(field, name)]:
            await field.order(hit, workers=self.orders[0])
            struck.effects.append(f"{self.orders[0]}: the workers of {', '.join(hit)}")
        if self.orders[1:] and field.rng.random() < _REPLACED_SHARE:
            struck.held_s = _REPLACED_S

    async def stop(self, field: Field, struck: Struck) -> None:
        if self.orders[1:]:
            await field.order(struck.nodes, workers=field.rng.choice(self.orders[1:]))
        for name in struck.nodes:
            if not await _ready(field, name):
                raise NotReady(f"the workers of {name} did not recover. Its log ends:\n{field.cluster.log_tail(name)}")


class KillWorkers(_OfWorkers):
    """Kills the workers. Their nodes start new ones."""

    name = "kill-workers"
    title = "SIGKILL for the workers of some nodes"
    orders = ("kill",)


class PauseWorkers(_OfWorkers):
    """Pauses the workers. They resume with stale state and client requests waiting."""

    name = "pause-workers"
    title = "SIGSTOP for the workers of some nodes, SIGCONT after a while"
    orders = ("pause", "resume")


class CutWorkers(_OfWorkers):
    """Blocks the link to the main process while the workers keep their clients. The link then heals or breaks."""

    name = "cut-workers"
    title = "the workers of some nodes are cut off from their main process"
    orders = ("cut", "heal", "break")
