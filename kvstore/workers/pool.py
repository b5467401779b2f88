"""The worker processes of a node: starts them, replaces each one that ends, and stops them."""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import partial
from typing import Any, Final

import structlog

import kvstore
from kvstore import limits
from kvstore.auth import Authenticator, Caller
from kvstore.config import ServerConfig
from kvstore.errors import KvError
from kvstore.net.listener import Listener
from kvstore.node.node import Node
from kvstore.util.tasks import Tasks, shielded
from kvstore.workers.dispatch import Dispatcher
from kvstore.workers.feed import Feed
from kvstore.workers.link import Link
from kvstore.workers.metrics import Family, MainMetrics, value_of

log = structlog.get_logger("kvstore.workers")

ARGUMENTS: tuple[str, ...] = ("-m", "kvstore.workers")
"""Python's arguments, which are followed by the descriptors of the link and of the socket for connections."""

# These values replace the node's own in the settings that a worker gets.
_NOT_FOR_WORKERS: Final = {"peers": {}, "cluster_token": "", "encryption_key_command": ""}
_EXIT_POLL_S: Final = 0.01


class Worker:
    """One process, from its start to its end. Implements `kvstore.workers.dispatch.Target`."""

    def __init__(self, node: Node, loop: asyncio.AbstractEventLoop) -> None:
        """Start the process. Raises OSError."""
        self._stream, child_stream = socket.socketpair()
        with child_stream:
            self._connections, child_connections = socket.socketpair(type=socket.SOCK_DGRAM)
            with child_connections:
                descriptors = child_stream.fileno(), child_connections.fileno()
                # The worker must import the same code: it gets this process's path, and -P adds nothing to it.
                self.process = subprocess.Popen(
                    [sys.executable, "-P", *ARGUMENTS, *map(str, descriptors)],
                    stdin=subprocess.DEVNULL,
                    pass_fds=descriptors,
                    env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                )
        self._connections.setblocking(False)

        self._loop = loop
        self.link = Link(loop)
        self.feed = Feed(node, self.link, loop)
        self.serving = False
        """Whether it has started its protocols."""
        self.draining = False

    async def connect(self) -> None:
        """Opens the link."""
        await self._loop.connect_accepted_socket(lambda: self.link, self._stream)

    @property
    def accepts(self) -> bool:
        """See `Target`."""
        return self.serving and not self.draining and self.feed.responsive

    def pass_connection(self, protocol: str, address: str, client: socket.socket) -> bool:
        """See `Target`."""
        try:
            socket.send_fds(self._connections, [f"{protocol} {address}".encode()], [client.fileno()])
        except OSError:
            return False
        return True

    def drain(self) -> None:
        """Let the worker finish its requests and exit."""
        if not self.serving:
            self.link.close("it was stopped while it started")
        elif not self.draining:
            self.draining = True
            self.link.notify("drain")

    async def end(self) -> int:
        """Kills the process, unless it has exited. Returns its exit status."""
        self.link.close("the node stops")
        self._connections.close()
        self.process.kill()
        while (status := self.process.poll()) is None:
            await asyncio.sleep(_EXIT_POLL_S)
        return status


class Pool:
    """Keeps `config.workers` workers running. Create it before `listeners` start, and start it after the node."""

    def __init__(
        self,
        config: ServerConfig,
        node: Node,
        cluster_id: str,
        listeners: Mapping[str, Listener],
        authenticator: Authenticator,
        metrics: MainMetrics,
    ) -> None:
        self._config = config
        self._node = node
        self._cluster_id = cluster_id
        self._listeners = listeners
        self._authenticator = authenticator
        self._metrics = metrics

        self._loop = asyncio.get_running_loop()
        self._dispatcher = Dispatcher(listeners)
        self._workers: dict[int, Worker] = {}
        """By number, from 1."""
        self._starting = set(range(1, config.workers + 1))
        """The numbers whose first process has neither begun to serve nor ended."""
        self._tasks = Tasks("worker pool", self._loop, essential=True)
        self._stopping = asyncio.Event()
        self._restarts_total = 0

        metrics.collect_reports = self._collect_reports
        for name, read in (
            ("kv_workers", lambda: config.workers),
            ("kv_workers_ready", lambda: sum(worker.accepts for worker in self._workers.values())),
            ("kv_worker_restarts_total", lambda: self._restarts_total),
            ("kv_worker_connections", self._connections),
            ("kv_worker_cpu_seconds_total", partial(self._reported, "process_cpu_seconds")),
            ("kv_worker_resident_memory_bytes", partial(self._reported, "process_resident_memory_bytes")),
        ):
            metrics.watch(name, read)

    def start(self) -> None:
        """Starts the processes."""
        for number in sorted(self._starting):
            self._tasks.start(self._keep_running(number))

    def process_ids(self) -> list[int]:
        """The process ids of the running workers."""
        return [worker.process.pid for worker in self._workers.values()]

    def reload(self) -> None:
        """Lets the workers read their certificates again."""
        for worker in self._workers.values():
            if worker.serving:
                worker.link.notify("reload")

    async def close(self) -> None:
        """Drains the workers, and kills those that take too long."""
        self._stopping.set()
        for worker in self._workers.values():
            worker.drain()
        self._dispatcher.open()

        await self._tasks.wait(limits.WORKER_STOP_S_MAX)
        for worker in self._workers.values():
            worker.link.close("it did not stop in time")
        await self._tasks.wait()

    # -- the life of a worker

    async def _keep_running(self, number: int) -> None:
        pause_s = limits.WORKER_RESTART_S_MIN
        while not self._stopping.is_set():
            try:
                served = await self._run(number)
            except OSError as error:
                served = False
                log.error("worker_cannot_start", worker=number, error=str(error))
            self._on_start_settled(number)

            pause_s = limits.WORKER_RESTART_S_MIN if served else min(2 * pause_s, limits.WORKER_RESTART_S_MAX)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause_s)
            self._restarts_total += 1

    async def _run(self, number: int) -> bool:
        """Runs one process to its end. Returns whether it got as far as serving."""
        worker = Worker(self._node, self._loop)
        self._workers[number] = worker
        self._dispatcher.add(worker)
        try:
            self._set_up(number, worker)
            await worker.connect()
            reason = await shielded(worker.link.closed)
        finally:
            status = await worker.end()
            del self._workers[number]
            self._dispatcher.remove(worker)
            self._metrics.retire(worker)

        if worker.draining:
            log.info("worker_stopped", worker=number, pid=worker.process.pid)
        elif not self._stopping.is_set():
            log.warning("worker_ended", worker=number, pid=worker.process.pid, reason=reason, status=status)
        return worker.serving

    def _set_up(self, number: int, worker: Worker) -> None:
        """Register the handlers of the worker's messages, and send it the parameters of its start."""

        def serving() -> None:
            worker.serving = True
            log.info("worker_serving", worker=number, pid=worker.process.pid)
            self._on_start_settled(number)

        def drained(report: Sequence[Family]) -> None:
            self._metrics.reports[worker] = report
            worker.link.close("it has drained")

        link = worker.link
        config = self._config
        link.handle(
            serving=serving,
            terminate=worker.drain,
            connection_closed=partial(self._dispatcher.closed, worker),
            drained=drained,
            audit=self._audit,
        )
        link.serve(check_password=self._authenticator.authenticate_password, hash_password=self._hash_password)
        self._metrics.serve(link)

        settings = {field.name: getattr(config, field.name) for field in fields(config)} | _NOT_FOR_WORKERS
        addresses = {protocol: listener.address for protocol, listener in self._listeners.items()}
        link.notify("start", kvstore.__version__, settings, number, self._cluster_id, addresses)

    def _on_start_settled(self, number: int) -> None:
        """A worker serves, or has failed. Once that holds for all, dispatch the connections that have waited."""
        self._starting.discard(number)
        if not self._starting:
            self._dispatcher.open()

    # -- requests of workers

    def _audit(self, keys: Sequence[bytes], entry: dict[str, Any]) -> None:
        assert self._authenticator.audit is not None
        self._authenticator.audit.note(keys=keys, **entry)

    async def _hash_password(self, caller: Sequence[Any] | None, user: str, password: str, address: str) -> bytes:
        return await self._authenticator.new_record(Caller(*caller) if caller else None, user, password, address)

    # -- metrics

    async def _collect_reports(self) -> None:
        """Fetch the metrics of all ready workers. One that does not respond in time keeps its last report."""

        async def collect(worker: Worker) -> None:
            with suppress(KvError):
                report = await worker.link.call("report_metrics", timeout_s=limits.WORKER_RESPONSIVE_S_MAX)
                if not worker.link.closed.done():
                    self._metrics.reports[worker] = report

        await asyncio.gather(*(collect(worker) for worker in self._workers.values() if worker.accepts))

    def _connections(self) -> dict[str, float]:
        return {str(number): self._dispatcher.connections(worker) for number, worker in self._workers.items()}

    def _reported(self, family: str) -> dict[str, float]:
        reports = self._metrics.reports
        return {str(number): value_of(reports.get(worker, ()), family) for number, worker in self._workers.items()}
