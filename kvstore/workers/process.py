"""A worker's process: the client protocols and the service layer, on a replica of the node's state."""

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NoReturn

import msgspec
import structlog
import uvloop

import kvstore
from kvstore import limits
from kvstore.auth import Authenticator, Caller
from kvstore.config import ServerConfig
from kvstore.errors import LocalError
from kvstore.node.clocks.log_clock import SteadyClock
from kvstore.runtime import garbage, memory, monitoring, protocols
from kvstore.telemetry.audit import AuditSink
from kvstore.telemetry.logging import dropped_lines
from kvstore.telemetry.logging import set_up as set_up_logging
from kvstore.util.clock import SystemClock
from kvstore.util.tasks import Tasks, on_essential_failure
from kvstore.workers.link import Link
from kvstore.workers.metrics import WorkerMetrics
from kvstore.workers.replica import Replica

log = structlog.get_logger("kvstore.workers")

_HASH_S_MAX: Final = 60.0
_LAST_RESPONSES_S: Final = 0.05
"""How long a worker keeps running after its link closed, to send the errors of the requests that were in flight."""
_MESSAGE_BYTES_MAX: Final = 256


class _AuditForwarder(AuditSink):
    """Sends entries to the audit log of the main process."""

    def __init__(self, kinds: Sequence[str], link: Link) -> None:
        super().__init__(kinds)
        self._link = link

    def note(self, *, keys: Sequence[bytes] = (), **entry: Any) -> None:
        if self._link.unsent_bytes > limits.WORKER_REQUESTS_BYTES_MAX:
            self.lost_total += 1
        else:
            self._link.notify("audit", list(keys), entry)


class WorkerAuthenticator(Authenticator):
    """Verifies tokens and certificates itself. Passwords go to the main process, which limits attempts for the node."""

    store: Replica

    async def authenticate_password(self, user: str, password: str, address: str, timeout_s: float) -> Caller:
        link = self.store.link
        return Caller(*await link.call("check_password", user, password, address, timeout_s, timeout_s=timeout_s))

    async def new_record(self, caller: Caller | None, user: str, password: str | None, address: str) -> bytes:
        if password is None:
            return b""
        if caller is not None:
            # Each process numbers the versions of the key file by itself, so this number means nothing to another.
            caller = caller._replace(generation=None)
        record: bytes = await self.store.link.call(
            "hash_password", caller, user, password, address, timeout_s=_HASH_S_MAX
        )
        return record


def run(link_descriptor: int, connections_descriptor: int) -> NoReturn:
    """Serves until the main process drains this worker or closes the link."""
    garbage.raise_threshold()
    loop = uvloop.new_event_loop()
    on_essential_failure(loop, lambda _error: _exit(1))  # the main process starts another worker

    status = 1
    try:
        process = _Process(loop, _socket(connections_descriptor))
        loop.run_until_complete(process.run(_socket(link_descriptor)))
        status = 0
    except LocalError as error:
        log.error("worker_cannot_start", error=str(error))
    except Exception:
        log.exception("worker_failed")
    _exit(status)


def _exit(status: int) -> NoReturn:
    logging.shutdown()
    os._exit(status)  # freeing a large state object by object would take seconds


def _socket(descriptor: int) -> socket.socket:
    os.set_inheritable(descriptor, False)  # the process that runs Lua must not get it
    return socket.socket(fileno=descriptor)


class _Process:
    def __init__(self, loop: asyncio.AbstractEventLoop, connections: socket.socket) -> None:
        self._loop = loop
        self._connections = connections
        self._link = Link(loop)
        self._tasks = Tasks("worker", loop, essential=True)
        # (config, replica, worker number, cluster id, addresses): `_on_start` sets them, and `_serve` waits for them.
        self._parameters: asyncio.Future[tuple[Any, ...]] = loop.create_future()
        self._draining = asyncio.Event()
        self._servers: dict[str, protocols.ProtocolServer] = {}
        self._link.handle(start=self._on_start, drain=self._draining.set)

    async def run(self, stream: socket.socket) -> None:
        link = self._link
        await self._loop.connect_accepted_socket(lambda: link, stream)

        serving = self._tasks.start(self._serve(), awaited=True)
        ends: list[asyncio.Future[Any]] = [serving, link.closed]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if serving.done():
            serving.result()  # raises its error, if any
        else:
            await asyncio.sleep(_LAST_RESPONSES_S)

    def _on_start(self, version: str, settings: dict[str, Any], *other_parameters: Any) -> None:
        if version != kvstore.__version__:
            problem = f"the node runs version {version}, but {kvstore.__version__} is installed; restart the node"
            self._parameters.set_exception(LocalError(problem))
            return

        config = msgspec.convert(settings, ServerConfig)
        set_up_logging(level=config.log_level, format=config.log_format)
        replica = Replica(config.name, self._link, self._loop, SystemClock())
        self._parameters.set_result((config, replica, *other_parameters))

    async def _serve(self) -> None:
        link = self._link
        config, replica, number, cluster_id, addresses = await self._parameters
        structlog.contextvars.bind_contextvars(worker=number)

        metrics = await self._start_protocols(config, replica, cluster_id, addresses)
        await replica.loaded
        self._set_up_process(config, replica)

        self._connections.setblocking(False)
        self._loop.add_reader(self._connections, self._receive_connections)
        link.notify("serving")
        trimming = self._tasks.start(memory.return_free_memory(lambda: replica.machine.contents.size_bytes()))

        await self._draining.wait()
        trimming.cancel()
        self._receive_connections()  # those that were passed just before the drain
        await asyncio.gather(*(server.close() for server in self._servers.values()))
        link.notify("drained", metrics.own())
        await link.closed

    async def _start_protocols(
        self, config: ServerConfig, replica: Replica, cluster_id: str, addresses: dict[str, tuple[str, int]]
    ) -> WorkerMetrics:
        metrics = WorkerMetrics(self._link)
        slow = protocols.slow_requests(config)
        audit = _AuditForwarder(config.audit_kinds, self._link) if config.audit_log else None
        clock = SteadyClock(replica.host_clock, lambda: replica.machine.clock_drift_ms_max)
        gate = protocols.authenticator(config, replica, clock, audit, WorkerAuthenticator)
        replica.token_renewals.observers.append(lambda _new: replica.token_renewals.drop_expired(gate.now_s()))
        tls = protocols.certificates(config)
        self._link.handle(reload=lambda: None if tls is None else tls.refresh_now())

        metrics.watch("kv_slow_requests_total", lambda: slow.total)
        metrics.watch("kv_log_lines_dropped_total", dropped_lines)
        metrics.watch("kv_auth_refused_total", lambda: gate.denied_total)
        monitoring.publish_watches(metrics, replica.watches)
        if audit is not None:
            metrics.watch("kv_audit_lost_total", lambda: audit.lost_total)
        if tls is not None:
            monitoring.publish_handshakes(metrics, tls)
            tls.start()

        cluster = protocols.ClusterInfo(cluster_id, replica.consensus, lambda: replica.consensus.journal_bytes)
        self._servers = protocols.servers(config, replica, cluster, metrics, gate, tls, slow, in_worker=True)
        for protocol, server in self._servers.items():
            server.listener.listens_elsewhere(addresses[protocol])
            await server.start()
        return metrics

    def _receive_connections(self) -> None:
        while True:
            try:
                message, descriptors, _, _ = socket.recv_fds(self._connections, _MESSAGE_BYTES_MAX, 1)
            except OSError:
                return  # usually BlockingIOError: no more connections wait

            protocol, _, address = message.decode().partition(" ")
            on_closed = partial(self._link.notify, "connection_closed", protocol, address)
            if descriptors:
                self._servers[protocol].listener.adopt(_socket(descriptors[0]), on_closed)
            else:
                on_closed()  # this process has no free descriptor, so the kernel has closed the connection

    def _set_up_process(self, config: ServerConfig, replica: Replica) -> None:
        self._loop.add_signal_handler(signal.SIGTERM, self._link.notify, "terminate")
        process_count = 1 + config.workers  # including the main process
        memory_bytes = memory.node_memory_bytes(config) // process_count
        collector = garbage.GarbageCollector(
            memory_bytes, lambda: replica.machine.contents.size_bytes(), lambda: replica.failed_write_bytes
        )
        self._tasks.start(collector.run())
