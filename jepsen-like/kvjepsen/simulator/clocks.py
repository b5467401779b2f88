"""Checks a simulated cluster after its wall clocks have jumped by minutes, hours or years."""

import asyncio
from typing import Final

from kvjepsen.simulator.checks import Violation
from kvjepsen.simulator.plan import Fault
from kvjepsen.simulator.requests import try_write
from kvstore.model import commands, stream_actions
from kvstore.model.streams import pack_fields
from kvstore.testing import SimCluster
from kvstore.testing.loop import EPOCH_MS

JUMP_ACCEPTED_S: Final = 1.5
"""In place of `limits.CLOCK_JUMP_ACCEPTED_S`, so that a short run has both jumps that are ignored and others."""

_STREAM_KEY: Final = b"aging"
_APPEND_COMMAND: Final = commands.stream(
    _STREAM_KEY, stream_actions.Add(b"", pack_fields([b"v", b"1"]), None, 0), idempotency_token=b"before the jump"
)
_SETUP_COMMANDS: Final = (
    _APPEND_COMMAND,
    commands.stream(_STREAM_KEY, stream_actions.SetBounds(0, 0, 7_200_000, 1)),
)
_CLOCK_TOLERANCE_MS: Final = 3_000


class ClockJumps:
    """Makes the nodes' wall clocks jump in a simulated run, and checks the effects."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._prepared = False
        self._active: list[Fault] = []
        self.jumps = 0

    async def prepare(self) -> None:
        """Append an event to a stream with a maximum age, so that `check` can test the effects of clock jumps.

        Each write is retried on one node after another until it is acknowledged.
        """
        names, turn = self._cluster.endpoints, 0
        for op in _SETUP_COMMANDS:
            while not await self._write(names[turn % len(names)], op):
                turn += 1
        self._prepared = True

    def jump(self, fault: Fault) -> None:
        """Shift the wall clocks of the fault's nodes. Does nothing before `prepare` has finished."""
        if self._prepared:
            self.jumps += 1
            self._active.append(fault)
            for name in fault.nodes:
                self._cluster.jump_clock(name, fault.amount)

    def jump_back(self, fault: Fault) -> None:
        """Undo `jump`."""
        if fault in self._active:
            self._active.remove(fault)
            for name in fault.nodes:
                self._cluster.jump_clock(name, -fault.amount)

    async def check(self, name: str, until_s: float) -> None:
        """Check through the voter `name` that clock jumps expired neither an event nor an idempotency key.

        Log time must also return to the wall clocks by `until_s`. Call it after all faults. Raises Violation.
        """
        cluster = self._cluster
        node = cluster.node(name)
        if not self.jumps or node is None:
            return
        while True:
            repeated = await self._write(name, _APPEND_COMMAND)
            await asyncio.sleep(0.3)
            off_ms = node.machine.last_stamp.ms - EPOCH_MS - int(cluster.time.now * 1000)
            if repeated and abs(off_ms) < _CLOCK_TOLERANCE_MS:
                break
            if cluster.time.now > until_s:
                raise Violation(f"log time stays {off_ms} ms from the wall clocks")
        stream = node.machine.streams.get(_STREAM_KEY)
        if stream is None or len(stream) != stream.added:
            raise Violation("an event was dropped for its age after a clock jump")
        if stream.added != 1:
            raise Violation("a repetition was applied again after a clock jump")

    async def _write(self, name: str, op: commands.Op) -> bool:
        """Send the write `op` to node `name`, and return whether it was acknowledged."""
        if await try_write(self._cluster, name, op):
            return True
        await asyncio.sleep(0.1)
        return False
