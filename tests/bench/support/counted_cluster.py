"""Three simulated nodes with constant delays and their real protocol servers, for counting bytecodes."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from kvcluster.production.plan import production_settings
from kvstore.auth import tokens
from kvstore.config import load
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, ROLE_ADD, ROLE_GRANT, USER_ADD, USER_GRANT, VERBS
from kvstore.model.primitives import prefix_end
from kvstore.node.node import Node
from kvstore.runtime import protocols
from kvstore.telemetry.audit import AuditLog
from kvstore.telemetry.metrics import Metrics
from tests.support.security.pki import Pki
from tests.support.servers.accounts import ROOT_PASSWORD_RECORD, SIGNING_KEY
from tests.support.store.constant_delays import constant_delay_cluster

PREFIX = b"app/"
"""The keys that the clients' user may access."""
USER = "app"
DELAY_S = 0.0003
TIMEOUT_S = 5.0


class Connection(asyncio.Transport):
    """A client's connection in memory, and the transport of the server's `protocol`."""

    def __init__(self, protocol: asyncio.Protocol, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__({"peername": ("127.0.0.1", 2), "sockname": ("127.0.0.1", 1)})
        self.received = b""
        self._protocol = protocol
        self._loop = loop
        loop.call_soon(protocol.connection_made, self)

    def send(self, data: bytes) -> None:
        """Send `data` to the server."""
        self._loop.call_soon(self._protocol.data_received, data)

    def write(self, data: bytes) -> None:
        self.received += data

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, *arguments: object, **options: object) -> None:
        """There is no flow control."""

    set_write_buffer_limits = _ignore
    pause_reading = _ignore
    resume_reading = _ignore


class TlsConnection(Connection):
    """A connection with TLS. The handshake proceeds while the simulation runs."""

    def __init__(self, protocol: asyncio.Protocol, loop: asyncio.AbstractEventLoop, context: ssl.SSLContext) -> None:
        super().__init__(protocol, loop)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="localhost")
        self.write(b"")  # the first read starts the handshake

    def send(self, data: bytes) -> None:
        self._tls.write(data)
        super().send(self._outgoing.read())

    def write(self, data: bytes) -> None:
        self._incoming.write(data)
        with suppress(ssl.SSLWantReadError):
            while plain := self._tls.read():
                self.received += plain
        if self._outgoing.pending:
            super().send(self._outgoing.read())


class CountedCluster:
    """With `production`, servers have the settings of `kv cluster init`, and `token` is that of a restricted user."""

    def __init__(self, directory: Path, *, production: bool) -> None:
        self.token = ""
        self._directory = directory
        self._pki = Pki(directory) if production else None
        self._audit: AuditLog | None = None
        cluster = constant_delay_cluster(message_s=DELAY_S, thread_s=DELAY_S, segment_bytes=1 << 24)
        self._cluster = cluster
        cluster.start_all()
        cluster.run_for(TIMEOUT_S)

        for process in cluster.processes.values():
            # The simulator's invariants call the product's code, which would count.
            process.loop.after = None
            process.node.__class__ = type("UncheckedNode", (type(process.node),), {"apply": Node.apply})

        self._leader = cluster.processes[cluster.leader()]
        self._follower = next(process for process in cluster.processes.values() if process is not self._leader)
        self._servers = {}
        for process in (self._leader, self._follower):
            cluster.run(cluster.call(process.name, self._start_servers))

    async def _start_servers(self, node: Node) -> None:
        settings = {"name": node.name, "listen_redis": "127.0.0.1:6379", "memory_bytes_max": str(4 << 30)}
        if self._pki is not None:
            cert, key = self._pki.node(node.name)
            settings |= production_settings(audit_log=str(self._directory / "audit.log"))
            settings |= {"tls_cert": str(cert), "tls_key": str(key), "tls_ca": str(self._pki.ca)}
        # Tracing makes requests slow in real time, and they must not be logged for that.
        config = load(settings | {"slow_request_ms": "60000"})

        if config.audit_log and self._audit is None:
            self._audit = AuditLog(config.audit_log, config.audit_kinds, config.name)
        gate = protocols.authenticator(config, node, self._leader.clock, self._audit)
        if config.auth_required and not self.token:
            await _enable_auth(node)
            claims = tokens.ShortToken(USER, node.auth.users[USER].since, gate.now_s() + config.token_seconds)
            self.token = tokens.sign(claims, node.auth.keys)

        info = protocols.ClusterInfo("counted", node.engine, lambda: 0)
        tls = protocols.certificates(config)
        slow = protocols.slow_requests(config)
        self._servers[node.name] = protocols.servers(config, node, info, Metrics(), gate, tls, slow)
        for server in self._servers[node.name].values():
            server.listener.listens_elsewhere(("127.0.0.1", 1))
            await server.start()

    def connect(self, protocol: str, count: int, *, at_follower: bool = False) -> list[Connection]:
        """Open `count` connections to the "http" or "redis" server of the leader, or of a follower."""
        process = self._follower if at_follower else self._leader

        async def connect(_: Node) -> list[Connection]:
            accepted = [self._servers[process.name][protocol].listener.new_protocol() for _ in range(count)]
            if self._pki is None:
                return [Connection(each, process.loop) for each in accepted]
            context = self._pki.context()
            return [TlsConnection(each, process.loop, context) for each in accepted]

        connections = self._cluster.run(self._cluster.call(process.name, connect))
        self._cluster.run_for(0.1)
        return connections

    def exchange(self, connections: Sequence[Connection], requests: Sequence[list[bytes]], success: bytes) -> None:
        """Send each connection's requests at once, and wait until every reply contains `success`."""
        for connection, pipeline in zip(connections, requests, strict=True):
            connection.received = b""
            connection.send(b"".join(pipeline))
        self._run_until(lambda: all(each.received.count(success) == len(requests[0]) for each in connections))

    def wait_for_followers(self) -> None:
        """Run until all nodes have applied the same entries, including all writes at level ONE."""
        hint_logs = [process.node._hints for process in self._cluster.processes.values()]
        self._run_until(lambda: not any(hints._pending for hints in hint_logs))
        machines = [process.node.machine for process in self._cluster.processes.values()]
        # Not `applied_index`: the property's bytecodes would count.
        self._run_until(lambda: len({machine.contents.index for machine in machines}) == 1)

    def _run_until(self, condition: Callable[[], bool]) -> None:
        cluster = self._cluster
        cluster.time.run(lambda: cluster.error is not None or condition(), cluster.time.now + TIMEOUT_S)
        if cluster.error is not None:
            raise cluster.error

    def close(self) -> None:
        self._cluster.close()
        if self._audit is not None:
            self._audit.close()


async def _enable_auth(node: Node) -> None:
    verbs = VERBS["read"] | VERBS["write"] | VERBS["delete"] | VERBS["lease"]
    for change in (
        (USER_ADD, USER, b""),
        (ROLE_ADD, USER),
        (ROLE_GRANT, USER, verbs, PREFIX, prefix_end(PREFIX)),
        (USER_GRANT, USER, USER),
        (AUTH_ENABLE, SIGNING_KEY, ROOT_PASSWORD_RECORD),
    ):
        await node.write(commands.auth(*change), timeout_s=TIMEOUT_S)
