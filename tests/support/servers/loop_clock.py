"""The clock of a node that runs in a test's process.

A node computes its deadlines from its clock, and waits for them with the timers of its event loop. On a busy machine, a
stall-proof loop falls behind the system's clock. With that clock, the election deadlines of all nodes would have passed
whenever a timer fires, and every vote would be split.
"""

import asyncio
import time

from kvstore.util.clock import SystemClock
from tests.support.plugins.stall_proof_loop import StallProofLoop, StallProofUvloop


class LoopClock(SystemClock):
    """Follows the running loop if that is stall-proof, and otherwise the system."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._lag_s = lambda: 0.0
        if isinstance(loop, StallProofLoop | StallProofUvloop):
            self.monotonic = loop.time
            self._lag_s = lambda: time.monotonic() - loop.time()

    def wall_us(self) -> int:
        """The wall clock lags as much as the loop. Otherwise the node would take a stall for a jump of the clock."""
        return super().wall_us() - int(self._lag_s() * 1e6)

    def wall_ms(self) -> int:
        return self.wall_us() // 1000
