"""Makes the wall clocks of a simulated cluster jump by minutes, hours or months."""

import asyncio
from typing import Final

from kvjepsen.simulator.planning.plan import PlannedFault
from kvjepsen.simulator.workloads.requests import try_write
from kvstore.model import commands, stream_actions
from kvstore.model.streams import pack_fields
from kvstore.testing import SimCluster

JUMP_ACCEPTED_S: Final = 1.5
"""In place of `limits.CLOCK_JUMP_ACCEPTED_S`, so that a short run has both jumps that are ignored and others."""

STREAM_KEY: Final = b"aging"
_APPEND_COMMAND: Final = commands.stream(
    STREAM_KEY, stream_actions.Add(b"", pack_fields([b"v", b"1"]), None, 0), idempotency_token=b"before the jump"
)
_SETUP_COMMANDS: Final = (
    _APPEND_COMMAND,
    commands.stream(STREAM_KEY, stream_actions.SetBounds(0, 0, 7_200_000, 1)),
)


class ClockJumps:
    """The jumps of one run. `invariants.nodes` checks their effects."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._prepared = False
        self._active: list[PlannedFault] = []
        self.jumps = 0

    async def prepare(self) -> None:
        """Append an event to a stream with a maximum age, which no clock jump may expire.

        Each write is retried on one node after another until it is acknowledged.
        """
        names = self._cluster.endpoints
        turn = 0
        for op in _SETUP_COMMANDS:
            while not await self._write(names[turn % len(names)], op):
                turn += 1
        self._prepared = True

    def jump(self, fault: PlannedFault) -> None:
        """Shift the wall clocks of the fault's nodes. Does nothing before `prepare` has finished."""
        if self._prepared:
            self.jumps += 1
            self._active.append(fault)
            for name in fault.nodes:
                self._cluster.jump_clock(name, fault.amount)

    def jump_back(self, fault: PlannedFault) -> None:
        """Undo `jump`."""
        if fault in self._active:
            self._active.remove(fault)
            for name in fault.nodes:
                self._cluster.jump_clock(name, -fault.amount)

    async def repeat_append(self, name: str) -> bool:
        """Send the event of `prepare` again, to node `name`. Return whether it was acknowledged."""
        return await self._write(name, _APPEND_COMMAND)

    async def _write(self, name: str, op: commands.Op) -> bool:
        """Send the write `op` to node `name`, and return whether it was acknowledged."""
        if await try_write(self._cluster, name, op):
            return True
        await asyncio.sleep(0.1)
        return False
