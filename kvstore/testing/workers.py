"""Simulated nodes that each have one worker process.

A worker runs the real code for its change feed, its connection to the main process and its copy of the state, on its
own simulated event loop.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from kvstore import limits
from kvstore.config import ServerConfig
from kvstore.node.base.directory import Bootstrap
from kvstore.testing.cluster import NodeFailed, RequestHelpers, SimCluster, SimNode, SimProcess
from kvstore.testing.disk import SimDisk
from kvstore.testing.loop import DEAD, SimLoop
from kvstore.workers.feed import Feed
from kvstore.workers.link import Link
from kvstore.workers.replica import Replica

_DELAY_S: Final = (0.00002, 0.002)  # the lowest and the highest delay of a pipe
_SERVED_SHARE: Final = 0.7  # the share of a node's requests that go to its worker
_LAST_RESPONSES_S: Final = 0.05  # how long a worker keeps running after its link has closed


class SimReplica(Replica, RequestHelpers):
    """A worker's replica of the state, with the same request helpers as a `SimNode`."""


class Pipe(asyncio.Transport):
    """One direction of the link between a node and its worker.

    Data arrives in order, after a delay, and split at random points. Nothing arrives while the pipe is stalled.
    """

    def __init__(self, receiver: Link, receiver_loop: SimLoop, rng: random.Random) -> None:
        super().__init__()
        self._receiver = receiver
        self._receiver_loop = receiver_loop
        self._rng = rng
        self._pieces: deque[bytes | None] = deque()
        """None is the end of the stream."""
        self._closed = False
        self._stalled = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        # In three of four cases the cut is beyond the end, and the data stays in one piece.
        cut = self._rng.randrange(4 * len(data))
        for piece in (data[:cut], data[cut:]):
            if piece:
                self._schedule_delivery(bytes(piece))

    def _schedule_delivery(self, piece: bytes | None) -> None:
        self._pieces.append(piece)
        self._receiver_loop.call_later(self._rng.uniform(*_DELAY_S), self._deliver)

    def _deliver(self) -> None:
        if self._pieces and not self._stalled:
            piece = self._pieces.popleft()
            if piece is None:
                self._receiver.connection_lost(None)
            else:
                self._receiver.data_received(piece)

    def stall(self, stalled: bool) -> None:
        """Stop delivering data if `stalled` is true. Otherwise resume, and deliver the buffered data."""
        self._stalled = stalled
        for _ in self._pieces:
            self._receiver_loop.call_soon(self._deliver)

    def get_write_buffer_size(self) -> int:
        return sum(len(piece) for piece in self._pieces if piece)

    def is_closing(self) -> bool:
        return self._closed

    def abort(self) -> None:
        """Close the pipe; data already written may still arrive."""
        if not self._closed:
            self._closed = True
            if self._rng.random() < 0.5:
                self._pieces.clear()
            self._schedule_delivery(None)


@dataclass(slots=True)
class SimWorker:
    """One simulated worker process. `process.node` is set to its replica once the replica has loaded the state."""

    process: SimProcess
    replica: SimReplica
    feed: Feed
    to_worker: Pipe
    to_main: Pipe


class SimClusterWithWorkers(SimCluster):
    """A cluster whose `request` usually goes to the node's worker, even while that is paused or disconnected."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.workers: dict[str, SimWorker] = {}
        self.worker_starts_total = 0
        self.worker_requests_total = 0
        self._workers_rng = self._rng("workers")

    def _boot(self, process: SimProcess, config: ServerConfig, bootstrap: Bootstrap) -> None:
        super()._boot(process, config, bootstrap)
        self._start_worker(process)

    def _start_worker(self, main: SimProcess) -> None:
        assert main.node is not None
        loop = SimLoop(self.time, name=f"{main.name}-worker")  # type: ignore[abstract]
        loop.on_error = partial(self._worker_failed, main.name)

        main_link = Link(main.loop)
        worker_link = Link(loop)
        worker = SimWorker(
            process=SimProcess(main.name, main.incarnation, loop, main.clock),
            replica=SimReplica(main.node.name, worker_link, loop, main.clock),
            feed=Feed(main.node, main_link, main.loop),
            to_worker=Pipe(worker_link, loop, self._workers_rng),
            to_main=Pipe(main_link, main.loop, self._workers_rng),
        )
        self.workers[main.name] = worker
        self.worker_starts_total += 1
        main_link.connection_made(worker.to_worker)
        worker_link.connection_made(worker.to_main)

        def serve(_loaded: object) -> None:
            worker.process.node = cast(SimNode, worker.replica)  # see `SimCluster.request`
            if self.redis is not None:
                self.redis.start(worker.process, worker.replica)

        def replace(closed: asyncio.Future[str]) -> None:
            self.note(f"the worker of {main.name} is replaced: {closed.result()}")
            self._end_worker(worker)
            main.loop.call_later(limits.WORKER_RESTART_S_MIN, self._start_worker, main)

        worker.replica.loaded.add_done_callback(serve)
        main_link.closed.add_done_callback(replace)
        worker_link.closed.add_done_callback(lambda _: loop.call_later(_LAST_RESPONSES_S, self._end_worker, worker))
        for link in (main_link, worker_link):
            link.on_fault = partial(self._worker_failed, main.name)

    def _worker_failed(self, name: str, error: BaseException) -> None:
        failed = NodeFailed(f"the worker of {name}, or its feed: {error!r}")
        failed.__cause__ = error
        self._record_error(failed)

    def _end_worker(self, worker: SimWorker) -> None:
        if worker.process.loop.state != DEAD:
            if self.workers.get(worker.process.name) is worker:
                del self.workers[worker.process.name]
            worker.to_main.abort()
            if self.redis is not None:
                self.redis.on_exit(worker.process, power_lost=False)
            self._end_process(worker.process)

    def _crash(self, process: SimProcess, survived: SimDisk) -> None:
        super()._crash(process, survived)
        if (worker := self.workers.pop(process.name, None)) is not None:
            worker.to_worker.abort()

    def close(self) -> None:
        for worker in self.workers.values():
            worker.process.loop.kill()
        super().close()

    # -- faults

    def kill_worker(self, name: str) -> None:
        """Kill the worker of node `name` as by SIGKILL, if it has one."""
        if name in self.workers:
            self._end_worker(self.workers[name])

    # -- clients

    def request[T](self, name: str, request: Callable[[SimNode], Coroutine[Any, Any, T]]) -> asyncio.Future[T]:
        worker = self.workers.get(name)
        if worker is None or worker.process.node is None or self._workers_rng.random() > _SERVED_SHARE:
            return self.call(name, request)
        return self.call_worker(worker, request)

    def call_worker[T](
        self, worker: SimWorker, request: Callable[[SimNode], Coroutine[Any, Any, T]]
    ) -> asyncio.Future[T]:
        """Like `call`, but run the request in the given worker process."""
        self.worker_requests_total += 1
        process = None if worker.process.loop.state == DEAD else worker.process
        return self._call_in(process, f"the worker of {worker.process.name}", request)
