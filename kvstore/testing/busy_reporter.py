"""Long turns of a simulated node, and its busy reporter (`kvstore.runtime.busy_reporter`).

The reporter has an event loop and connections of its own, and decides by the real `LongTurnDetector`. To keep
simulations cheap, it exists only during a long turn.
"""

import asyncio
from contextlib import suppress

from kvstore.runtime.busy_reporter import report_interval_s
from kvstore.runtime.busy_reporter_child import LongTurnDetector, ThreadState
from kvstore.testing.cluster import SimCluster
from kvstore.testing.loop import DEAD, RUNNING, SimLoop
from kvstore.transport import framing
from kvstore.util.tasks import Tasks


class LongTurn:
    """Makes the node `name` compute for `seconds` without a turn of its event loop. Does nothing unless it runs."""

    def __init__(self, cluster: SimCluster, name: str, seconds: float) -> None:
        self._cluster = cluster
        self._loop = SimLoop(cluster.time, name=name)  # type: ignore[abstract]
        self._connections: list[asyncio.Transport] = []
        self._dialers = Tasks("busy reporter", self._loop)
        self._cpu_time = 0.0

        process = cluster.processes.get(name)
        if process is None or process.node is None or process.transport is None or process.loop.state != RUNNING:
            return

        cluster.note(f"{name} computes for {seconds:.3f} s")
        self._node_loop = process.loop
        self._until_s = cluster.time.now + seconds
        process.loop.blocked_until = max(process.loop.blocked_until, self._until_s)

        if (report := process.node.engine.busy_reports.own) is not None:
            hello = framing.encode_greeting(process.transport.reporter_hello)
            for address in process.transport.reporter_addresses().values():
                self._dialers.start(self._dial(address, hello))
            self._check(LongTurnDetector(self._read_main_thread), framing.encode_message(report))

    def disconnect_reporter(self) -> None:
        """End the reporter's connections, and leave those of its node."""
        self._dialers.cancel()
        while self._connections:
            self._connections.pop().abort()

    def disconnect_node(self) -> None:
        """End the connections that the node has dialed, and leave those of its reporter."""
        for stream in list(self._cluster.network.streams):
            if stream.dialed and stream.host == self._loop.name and stream.loop is stream.owner:
                self._cluster.network.reset_later(stream)

    async def _dial(self, address: tuple[str, int], hello: bytes) -> None:
        with suppress(OSError):
            connection, _ = await self._cluster.network.dial(self._loop, asyncio.Protocol, *address)
            connection.write(hello)
            self._connections.append(connection)

    def _read_main_thread(self) -> ThreadState:
        is_running = self._node_loop.state == RUNNING
        self._cpu_time += is_running
        return ThreadState(is_running, self._cpu_time)

    def _check(self, detector: LongTurnDetector, report: bytes) -> None:
        state = self._node_loop.state
        if state == DEAD or (state == RUNNING and self._cluster.time.now >= self._until_s):
            self.disconnect_reporter()
            return

        if detector.is_busy(has_ticked=False):
            for connection in self._connections:
                connection.write(report)
        self._loop.call_later(report_interval_s(self._cluster.settings.election_s_min), self._check, detector, report)
