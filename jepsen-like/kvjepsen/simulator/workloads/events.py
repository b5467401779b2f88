"""Runs the workload `kvjepsen.workloads.events` on a simulated cluster, with the Python client and the same checker."""

import asyncio
import io
from collections.abc import Mapping
from typing import Final

from kvjepsen.checking import events
from kvjepsen.records import FINAL, Pairing, Recorder
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.environment.protocols import ProtocolHosts
from kvjepsen.simulator.environment.transport import SimAccess, urls_of
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, Schedule
from kvjepsen.simulator.workloads.base import SimWorkload, raise_first_finding
from kvjepsen.workloads.events import Streams
from kvjepsen.workloads.workload import WorkloadContext
from kvstore.util.tasks import Tasks

_RATE_HZ: Final = 12.0
_SUCCESSES_MIN: Final = 30
_POLL_S: Final = 0.1


class _Stream(Streams):
    workers = 5
    active_streams = 1


class EventsWorkload(SimWorkload):
    """Publishes and consumes as long as faults begin, and then until enough has succeeded or the faults have healed."""

    def __init__(self, hosts: ProtocolHosts, plan: Schedule) -> None:
        self._cluster = hosts.cluster
        self._plan = plan
        self._access = SimAccess(hosts, plan.random("retries of events"))
        self._tasks = Tasks("events", self._cluster.loop)
        self._stop = asyncio.Event()
        self._published = 0

    def start(self) -> None:
        """Begin a new history on a new stream."""
        self._pairing = Pairing()
        recorder = Recorder(io.BytesIO(), lambda: round(self._cluster.time.now * 1e9), self._pairing.add)
        run_id = str(self._cluster.time.now)
        nodes = urls_of(self._plan.nodes)
        self._context = WorkloadContext(
            recorder, nodes, self._plan.seed, self._stop, access=self._access, run_id=run_id
        )
        self._stream = _Stream(self._context, _RATE_HZ, prefix=f"events/{run_id}")
        self._clients = self._tasks.start(self._stream.run())

    async def run(self) -> None:
        await asyncio.sleep(FAULT_PHASE_S)
        self._tasks.start(self._stop_after_enough())

    async def _stop_after_enough(self) -> None:
        while self._context.counts["ok"] < _SUCCESSES_MIN and not self._stop.is_set():
            await asyncio.sleep(_POLL_S)
        self._stop.set()

    def on_log_loss(self) -> None:
        self._judge()
        self._clients.cancel()
        self.start()

    async def on_healed(self) -> None:
        self._stop.set()
        await self._tasks.wait()

    async def finish(self, voters: tuple[str, ...]) -> None:
        self._context.nodes = urls_of(voters)
        await self._stream.prepare_final_reads()
        while not self._cluster.converged(voters):
            await asyncio.sleep(_POLL_S)
        await self._stream.run_final_reads()

    def check_responses(self) -> None:
        self._judge()
        history = self._pairing.history
        is_drained = any(op.client == FINAL and op.shown == [] and op.f == "take" for op in history.operations)
        if not is_drained or not history.final_reads():
            raise Violation("the stream cannot be read to its end")

    def _judge(self) -> None:
        result = events.check(self._pairing.history)
        self._published += result.published
        raise_first_finding("the events' checker", result, self._pairing.history)

    def counts(self) -> Mapping[str, int]:
        return {"events": self._published}
