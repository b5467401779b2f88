"""The client's HTTP/1.1: a connection pool with a C parser.

1. A request is sent once. A pooled connection may turn out to be closed after the request was written. That is reported
   (`Broken`) and never retried here, or a conditional write that took effect would report a failed condition.
   failover.py decides what may be retried.
2. Paths are sent unchanged. There are no redirects, no decompression and no cookies.
3. A connection whose exchange did not complete normally is not reused.
4. Connections belong to the process and the event loop that opened them. A forked child leaves them alone: closing one
   would remove it from the epoll set that it shares with its parent, which would then receive nothing on it.
5. Short requests, requests that wait (streams and long polls) and keepalives have separate budgets of connections.
6. A node that leaves a movable request unanswered and sends nothing else is probed on another connection. A slow node
   responds to the probe and keeps its requests; those at a frozen node time out at once. A request with `probe_s` is
   preceded by the probe, unless the node has just sent something.
7. No connection to the predecessor of a restored cluster is used (lineage.py).
8. Only a few connections to an endpoint are opened at a time (dials.py). Keepalives and probes do not wait for a turn.
9. An endpoint may stand for several nodes. When a node times out or cannot serve, the idle connections that may lead to
   it are closed, and its address is dialed last.
10. While a request at a client's only endpoint is overdue, probes on new connections search for another node behind
    it. If one responds, the request gets a copy (hedging.py). A single node that is slow gets no copies.
11. Only keepalives and probes may go to an expired address (resolver.py), so that a slow lookup costs no lease. Such a
    connection is not reused. A client that sends requests refreshes all its addresses, to have them for a failover.

A request is *movable* if it will be repeated at another endpoint, and *overdue* once it has waited for longer than the
delay of its hedge. A *probe* is a GET of /livez.
"""

import asyncio
import logging
import math
import ssl
import weakref
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from kvstore import limits
from kvstore.client import _lazy
from kvstore.client._http.binding import LoopBinding, WrongLoop
from kvstore.client._http.connection import Connection, Contact
from kvstore.client._http.dialer import Dialer
from kvstore.client._http.dials import DialQueue
from kvstore.client._http.interface import (
    CANNOT_SERVE,
    SUSPICIOUS_SILENCE_S,
    AttemptFailed,
    Broken,
    Hedge,
    NotSent,
    Reply,
    Request,
    Stream,
    TimedOut,
    node_name,
)
from kvstore.client._http.lineage import PREDECESSOR, LastRestore, header_ms
from kvstore.client._http.resolver import ADDRESS_IDLE_S_MAX
from kvstore.util.tasks import Tasks

CLIENT_LEASE_CONNECTIONS_MAX: Final = 64

_log: Final = logging.getLogger("kvstore.client")
_FORGOTTEN: Final = (
    "a client of kvstore was not closed: write 'with Client(...) as client:' or 'async with AsyncClient(...) as "
    "client:', or call its close() at the end"
)

_READ_BYTES: Final = 64 << 10
_TIMER_SLACK_S: Final = 0.01  # a timer may fire this much early
_UNKNOWN_NODE: Final = ""  # in place of the name of a node that has not identified itself
_SEARCH_BACKOFF: Final = 0.1  # the least time between two searches, as a share of the time that a request is overdue
_SAME_NODE_S_MAX: Final = 1.0  # how long a silent request is assumed to be at the last node of its connection
_PROBE: Final = Request("GET", "/livez", query="", headers={}, body=None, write=False, timed=False, urgent=True)


class HttpTransport:
    """A connection pool. It belongs to the event loop of its first request."""

    def __init__(self, tls: _lazy.Tls | None = None, last_restore: LastRestore | None = None) -> None:
        """`tls`: for https endpoints. Raises BadCertificates for files that cannot be used."""
        self._tls = None if tls is None else _lazy.ClientContext(tls)
        self._context: ssl.SSLContext | None = None  # for new TLS connections
        self._last_restore = last_restore or LastRestore()
        self._refresh_addresses_at = -math.inf
        self._last_request_at = -math.inf

        # By endpoint.
        self._dialers: dict[str, Dialer] = {}
        self._dial_queues: defaultdict[str, DialQueue[Connection]] = defaultdict(DialQueue)
        self._idle: dict[str, list[Connection]] = {}
        self._contacts: dict[str, Contact] = {}

        # The free slots of each kind of request (rule 5).
        self._free = asyncio.Semaphore(limits.CLIENT_CONNECTIONS_MAX)
        self._free_streams = asyncio.Semaphore(limits.CLIENT_STREAMS_MAX)
        self._free_urgent = asyncio.Semaphore(CLIENT_LEASE_CONNECTIONS_MAX)

        # All connections read into it, and parse it at once. Otherwise asyncio allocates 256 KiB for each read.
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._open: dict[Connection, None] = {}  # ordered, so that simulations are repeatable
        self._probes = Tasks("client probes")
        # Both are set at the first use, by `_bind`.
        self._binding: LoopBinding | None = None
        self._finalizer: weakref.finalize[Any, HttpTransport] | None = None

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """See Transport.send. A connection is tried for at most `CONNECT_S_MAX`."""
        loop = self._bind().loop
        now = loop.time()
        self._keep_addresses_fresh(now)

        deadline = now + total_s
        if request.waits_s or request.is_copy:  # a copy must not wait for the slots that overdue requests hold
            slots = self._free_streams
        elif request.urgent:
            slots = self._free_urgent
        else:
            slots = self._free

        if request.fresh and (idle := self._idle.get(endpoint)):
            self.leave_node(idle[-1])  # that connection brought the last response, from a node that cannot serve

        if slots.locked():
            await _acquire(slots, total_s)
        else:
            await slots.acquire()  # a free slot needs no timer
        try:
            connection = await self._connection(endpoint, request, deadline, idle_s)
            if self._needs_check(connection, request):
                connection = await self._check_before_use(connection, request, deadline, idle_s)
            try:
                started = loop.time()
                await connection.exchange(request, deadline, idle_s, whole=True, on_silence=self._on_silence)
                if not request.waits_s:  # the duration of a long poll says nothing about the node's speed
                    connection.contact.response_s = loop.time() - started
                self._check_response(connection)
                return connection.reply()
            except TimedOut, asyncio.CancelledError:
                self._abandon(connection, request.waits_s)
                raise
            finally:
                self._release(connection)
        finally:
            slots.release()

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """See Transport.open."""
        binding = self._bind()
        now = binding.loop.time()
        self._keep_addresses_fresh(now)

        deadline = now + begin_s
        if request.fresh and (contact := self._contacts.get(endpoint)) and contact.last_stream:
            self.leave_node(contact.last_stream)  # the previous stream came from a node that cannot serve

        await _acquire(self._free_streams, begin_s)
        try:
            connection = await self._connection(endpoint, request, deadline, dial_s=begin_s, stream=True)
            if self._needs_check(connection, request):
                connection = await self._check_before_use(connection, request, deadline, idle_s)
            try:
                await connection.exchange(request, deadline, idle_s, whole=False, on_silence=self._on_silence)
                self._check_response(connection)
            except BaseException:
                self._abandon(connection)
                raise
        except BaseException:
            self._free_streams.release()
            raise
        return _HttpStream(self, connection, idle_s, binding)

    async def close(self) -> None:
        """Closes every connection; those of a closed loop are gone already. Raises WrongLoop."""
        if self._binding is None or self._finalizer is None:
            return
        loop_is_gone = self._binding.forked or self._binding.loop.is_closed()
        if not loop_is_gone:
            self._binding.check()

        # Reset everything before the first await: a closed pool can be used again.
        self._finalizer.detach()
        self._binding = None
        connections = self._open
        self._open = {}
        self._idle.clear()
        probes = self._probes
        self._probes = Tasks("client probes")
        self._contacts.clear()
        queues = self._dial_queues
        self._dial_queues = defaultdict(DialQueue)

        if loop_is_gone:
            self._dialers.clear()  # their lookups belong to that loop
        else:
            for queue in queues.values():
                queue.fail_all("closed on this side")
            probes.cancel()
            for connection in connections:
                connection.abort()
            # The loop closes the sockets in its next iteration; if it stopped before that, they would stay open.
            await asyncio.sleep(0)
            await probes.wait()
            for dialer in list(self._dialers.values()):
                await dialer.resolver.close()

    def _bind(self) -> LoopBinding:
        """The process and loop of the first use. Raises WrongLoop in any other."""
        if self._binding is None:
            self._binding = LoopBinding(asyncio.get_running_loop())
            self._finalizer = weakref.finalize(self, _forgotten, self._binding, self._open)
        try:
            self._binding.check()
        except WrongLoop:
            if self._finalizer is not None and self._binding.loop.is_closed():
                self._finalizer.detach()  # the error explains it; no warning is needed
            raise
        return self._binding

    # -- checks before a request, and of its response

    def _needs_check(self, connection: Connection, request: Request) -> bool:
        """Whether a probe must precede `request`: the node was silent, may be avoided, or may predate a restore."""
        if request.probe_s:
            # A client's only endpoint may stand for several nodes, so only this connection shows that its node lives.
            received_at = connection.idle_since if request.only_endpoint else connection.contact.received_at
            if connection.loop.time() - received_at >= limits.CLIENT_PROBE_S_MIN:
                return True
            if request.avoid and node_name(connection.headers) in (_UNKNOWN_NODE, *request.avoid):
                return True
        return connection.began_ms < self._last_restore.ms

    async def _check_before_use(
        self, connection: Connection, request: Request, deadline: float, idle_s: float
    ) -> Connection:
        """Probes the node (rules 6 and 7), and returns the connection to send `request` on. Raises NotSent."""
        if request.only_endpoint and request.probe_s:
            connection = await self._find_responsive(connection, request, deadline, idle_s)
            request = request._replace(probe_s=0.0)  # rule 6 is met, and only rule 7 may need another probe
            if not self._needs_check(connection, request):
                return connection

        await self._probe_on(connection, deadline, request.probe_s or idle_s, movable=request.movable)
        self._check_not_avoided(connection, request)

        # A proxy may not serve /livez. The cluster is then taken for the restored one, and only responses are checked.
        has_livez = connection.status == 200
        began_ms = header_ms(connection.headers, "KV-Began") if has_livez else self._last_restore.ms
        if began_ms < self._last_restore.ms:
            self.leave_node(connection)
            self._discard(connection)
            raise NotSent(PREDECESSOR)

        if not connection.reusable:  # a proxy may allow only one request per connection
            self._discard(connection)
            connection = await self._connection(connection.endpoint, request, deadline, idle_s)
        connection.began_ms = began_ms
        return connection

    async def _find_responsive(
        self, connection: Connection, request: Request, deadline: float, idle_s: float
    ) -> Connection:
        """Tries connections to a client's only endpoint until one responds to a probe (rule 6). Raises NotSent.

        The endpoint may just be slow, so after half of the time any connection will do, unless `request` avoids a node.
        """
        now = connection.loop.time
        # Halfway from now to the deadline, not counting the time that the request itself waits at the node.
        probe_deadline = (now() + deadline - request.waits_s) / 2

        responded = False
        while not responded and now() < probe_deadline:
            try:
                await self._probe_on(connection, probe_deadline, connection.contact.patience_s)
                self._check_not_avoided(connection, request)
                responded = True
            except NotSent as error:
                # A silent node leaves hope for another behind the endpoint. Any other failure ends the attempt.
                if not isinstance(error.__cause__, TimedOut):
                    raise
            if not connection.reusable:
                self._discard(connection)
                connection = await self._connection(connection.endpoint, request, deadline, idle_s)

        if request.avoid and not responded:
            self._discard(connection)
            raise NotSent("no response to a probe")
        return connection

    def _check_not_avoided(self, probed: Connection, request: Request) -> None:
        if (name := node_name(probed.headers)) in request.avoid:
            self.leave_node(probed)
            self._discard(probed)
            raise NotSent(f"{name} was reported unreachable")

    async def _probe_on(self, connection: Connection, deadline: float, idle_s: float, *, movable: bool = False) -> None:
        """Sends a probe on `connection`. Without a response, closes it and raises NotSent."""
        probe = _PROBE._replace(movable=movable)
        try:
            await connection.exchange(probe, deadline, idle_s, whole=True, on_silence=self._on_silence)
        except BaseException as error:
            self._abandon(connection)
            if isinstance(error, AttemptFailed):
                raise NotSent(str(error)) from error
            raise

    def _check_response(self, connection: Connection) -> None:
        """Acts on the head of a response (rules 7 and 9). Raises Broken."""
        if connection.status in CANNOT_SERVE:
            self.leave_node(connection)
        if self._last_restore.ms or b"kv-restored" in connection.headers.raw:  # most clusters were never restored
            self._check_lineage(connection)

    def _check_lineage(self, connection: Connection) -> None:
        """Notes a newer restore, and ends the streams of older clusters. Raises Broken for a response from one."""
        known_ms = self._last_restore.ms
        restored_ms = header_ms(connection.headers, "KV-Restored")
        if restored_ms > known_ms:
            self._last_restore.ms = restored_ms
            connection.began_ms = restored_ms
            for other in self._open:
                if other.is_streaming and header_ms(other.headers, "KV-Restored") < restored_ms:
                    other.abort(PREDECESSOR)
        elif restored_ms < known_ms:
            # A cluster that was founded after the restore sends no such header, and nor does a proxy with an error.
            was_founded_later = connection.began_ms > known_ms
            is_from_proxy = "X-Request-Id" not in connection.headers
            if not was_founded_later and not is_from_proxy:
                connection.began_ms = 0  # so that it is probed before its next use
                raise Broken(PREDECESSOR)

    # -- while a request waits in silence

    def _on_silence(self, connection: Connection) -> None:
        """Called at intervals while a request gets no response. Applies rule 6 if it is movable, and else rule 10."""
        if connection.movable:
            self._start_probe_if_due(connection)
            connection.send_copy_if_overdue()
        elif connection.hedge is not None and connection.is_overdue:
            self._start_search_if_due(connection, overdue_s=connection.silent_s - connection.hedge.delay_s)

    def _start_probe_if_due(self, connection: Connection) -> None:
        contact = connection.contact
        endpoint_silent_s = connection.loop.time() - contact.received_at
        if not contact.probing and endpoint_silent_s >= contact.patience_s / 2:
            contact.probing = True
            self._probes.start(self._probe(connection.endpoint, contact))

    def _start_search_if_due(self, connection: Connection, *, overdue_s: float) -> None:
        contact = connection.contact
        now = connection.loop.time()
        since_search_s = now - contact.searched_at
        if since_search_s > limits.CLIENT_KEEP_ALIVE_S_MAX:
            contact.nodes.clear()  # the nodes that earlier searches found may be gone

        interval_s = max(limits.CLIENT_PROBE_S_MIN - _TIMER_SLACK_S, _SEARCH_BACKOFF * overdue_s)
        if since_search_s >= interval_s:
            contact.searched_at = now
            self._probes.start(self._search(connection))

    async def _search(self, overdue: Connection) -> None:
        """Probes one new connection. If that leads to another node, overdue requests get copies (rule 10)."""
        contact = overdue.contact
        dialer = self._dialers[overdue.endpoint]
        within_s = limits.CONNECT_S_MAX + contact.patience_s
        dialer.dial_last(overdue.address)
        try:
            probed = await self._dial(overdue.endpoint, within_s, urgent=True)
        except NotSent:
            return

        contact.searches.append(probed)
        with suppress(AttemptFailed):
            started = probed.loop.time()
            await probed.exchange(_PROBE, ends=math.inf, idle_s=within_s, whole=True)
            contact.response_s = probed.loop.time() - started  # it paces the next search
            if contact.searches[0] is not probed:
                # An earlier probe is still unanswered, so it has reached another node.
                contact.nodes.add(_UNKNOWN_NODE)
        contact.searches.remove(probed)

        sent_copies = bool(probed.node) and self._send_copies(probed)
        if sent_copies:
            self._release(probed)  # the first copy takes it
        else:
            dialer.dial_last(probed.address)
            self._discard(probed)

    def _send_copies(self, probed: Connection) -> bool:
        """Copies the overdue requests that the node behind `probed` does not have. Returns whether there were any."""
        at_endpoint = [connection for connection in self._open if connection.endpoint == probed.endpoint]

        known_nodes = probed.contact.nodes
        known_nodes.add(probed.node)
        for connection in at_endpoint:
            is_idle_or_hedged = connection.reusable or connection.hedge is not None
            if connection.node and is_idle_or_hedged:
                known_nodes.add(connection.node)
        if len(known_nodes) == 1:
            return False  # only one node is known, so the overdue requests are probably at that one

        # A request and its copies share one hedge.
        by_request: defaultdict[Hedge, list[Connection]] = defaultdict(list)
        for connection in at_endpoint:
            if connection.hedge is not None:
                by_request[connection.hedge].append(connection)

        sent = False
        for connections in by_request.values():
            are_overdue = all(connection.is_overdue for connection in connections)
            if are_overdue and not _has_request(probed.node, connections):
                self.leave_node(connections[0])
                connections[0].send_copy_if_overdue()
                sent = True
        return sent

    async def _probe(self, endpoint: str, contact: Contact) -> None:
        """Tells a frozen node from a slow one, and fails the movable requests at a frozen one (rule 6)."""
        received_at = contact.received_at
        deadline = asyncio.get_running_loop().time() + contact.patience_s
        try:
            await self.send(endpoint, _PROBE, total_s=contact.patience_s, idle_s=contact.patience_s)
        except AttemptFailed:
            # A node that refuses the connection is stopping, and still answers the requests that it has.
            has_timed_out = asyncio.get_running_loop().time() >= deadline - _TIMER_SLACK_S
            stayed_silent = contact.received_at == received_at
            if has_timed_out and stayed_silent:
                for connection in self._open:
                    if connection.endpoint == endpoint:
                        connection.give_up_if_movable()
        finally:
            contact.probing = False

    # -- giving connections back

    def _abandon(self, connection: Connection, waits_s: float = 0.0) -> None:
        """Closes a connection whose response is no longer awaited. Its node was expected to be silent for `waits_s`."""
        if connection.silent_s >= waits_s + SUSPICIOUS_SILENCE_S:
            self.leave_node(connection)
        self._discard(connection)

    def leave_node(self, failed: Connection) -> None:
        """Closes the idle connections that may lead to the node of `failed`, and dials its address last (rule 9).

        Connections stay if they lead to another node, or got a response while `failed` was waiting.
        """
        self._dialers[failed.endpoint].dial_last(failed.address)
        node = failed.node
        idle = self._idle.get(failed.endpoint, [])
        for connection in idle:
            leads_elsewhere = node != _UNKNOWN_NODE and connection.node not in (_UNKNOWN_NODE, node)
            responded_meanwhile = connection.silent_since > failed.silent_since
            if not leads_elsewhere and not responded_meanwhile:
                self._discard(connection)
        idle[:] = [connection for connection in idle if connection.reusable]

    def stream_ended(self, connection: Connection) -> None:
        """Releases the slot of a stream."""
        if connection in self._open:
            self._free_streams.release()
        self._discard(connection)

    def _release(self, connection: Connection) -> None:
        """Passes `connection` to a waiting caller or to the pool, or closes it if it must not be reused."""
        has_current_tls = connection.context is None or connection.context is self._context
        can_serve = connection.status not in CANNOT_SERVE and not connection.has_expired_address
        if has_current_tls and can_serve and connection.reusable and connection in self._open:
            connection.idle_since = connection.silent_since
            was_taken = self._dial_queues[connection.endpoint].offer(connection)
            if not was_taken:
                self._idle.setdefault(connection.endpoint, []).append(connection)
        else:
            self._discard(connection)

    def _discard(self, connection: Connection) -> None:
        self._open.pop(connection, None)
        connection.abort()

    # -- getting connections

    async def _connection(
        self, endpoint: str, request: Request, deadline: float, dial_s: float, *, stream: bool = False
    ) -> Connection:
        """A pooled connection that is still open, or a new one, whose dial may take `dial_s`. Raises NotSent."""
        if (connection := self._idle_connection(endpoint, request.prefer)) is not None:
            return connection
        now = asyncio.get_running_loop().time
        if request.urgent:
            return await self._dial(endpoint, min(dial_s, deadline - now()), urgent=True)

        queue = self._dial_queues[endpoint]
        lasting = stream or request.waits_s > 0
        # The queue hands over a connection that another caller has released, or None for a turn to dial.
        while (connection := await queue.wait(deadline, self._release, lasting=lasting)) is not None:
            if connection.reusable:
                return connection
            self._discard(connection)

        # It is this caller's turn to dial.
        within_s = min(dial_s, deadline - now())
        try:
            return await self._dial(endpoint, within_s)
        except NotSent as error:
            # A dial that was cut short by its caller's deadline says nothing about the endpoint.
            was_cut_short = within_s < limits.CONNECT_S_MAX and isinstance(error.__cause__, TimeoutError)
            if not was_cut_short:
                queue.fail_all(str(error))
            raise
        finally:
            queue.end_turn()

    def _idle_connection(self, endpoint: str, prefer: str) -> Connection | None:
        """Takes a usable idle connection from the pool, if any. Also prepares the dialer and the TLS context.

        It takes the newest connection to the node named `prefer`. If there is none, it takes the newest of all.
        """
        if endpoint not in self._dialers:
            self._dialers[endpoint] = Dialer(endpoint)
        if self._dialers[endpoint].tls:
            self._refresh_context()

        idle = self._idle.get(endpoint)
        if prefer and idle:
            idle.sort(key=lambda connection: node_name(connection.headers) == prefer)
        while idle:
            connection = idle.pop()
            if connection.reusable and connection.loop.time() - connection.idle_since < limits.CLIENT_KEEP_ALIVE_S_MAX:
                return connection
            self._discard(connection)
        return None

    async def _dial(self, endpoint: str, within_s: float, *, urgent: bool = False) -> Connection:
        dialer = self._dialers[endpoint]
        started = asyncio.get_running_loop().time()
        connection = await dialer.dial(self._context if dialer.tls else None, self._buffer, within_s, urgent=urgent)

        # All connections to an endpoint share the Contact of the first, whose dial is the first measure of its speed.
        connection.contact.response_s = connection.loop.time() - started
        connection.contact = self._contacts.setdefault(endpoint, connection.contact)
        self._bind()  # the pool may have been closed, and so unbound, during the dial
        self._open[connection] = None
        return connection

    def _keep_addresses_fresh(self, now: float) -> None:
        """Refreshes the addresses of all endpoints from time to time (rule 11). Called before each request."""
        if now >= self._refresh_addresses_at:
            self._refresh_addresses_at = now + ADDRESS_IDLE_S_MAX / 2
            for dialer in self._dialers.values():
                # The resolver sees only dials, so it is told of the requests on open connections.
                dialer.resolver.postpone_expiry(self._last_request_at)
                dialer.resolver.refresh()
        self._last_request_at = now

    def _refresh_context(self) -> None:
        """Updates the TLS context. If the certificates have changed, idle connections of the old one are closed now,
        and busy ones after their response.
        """
        if self._tls is None:
            self._tls = _lazy.ClientContext(_lazy.Tls())
        context = self._tls.now()
        if context is not self._context:
            self._context = context
            for endpoint in [endpoint for endpoint in self._idle if self._dialers[endpoint].tls]:
                for connection in self._idle.pop(endpoint):
                    self._discard(connection)


def _forgotten(binding: LoopBinding, connections: dict[Connection, None]) -> None:
    """Finalizer of a transport that was never closed."""
    if binding.forked:
        return
    if binding.loop.is_running():
        for connection in list(connections):
            binding.loop.call_soon_threadsafe(connection.abort)
    _log.warning(_FORGOTTEN)


class _HttpStream:
    """See Stream."""

    def __init__(self, transport: HttpTransport, connection: Connection, idle_s: float, binding: LoopBinding) -> None:
        self.status = connection.status
        self.headers: Mapping[str, str] = connection.headers
        self._transport = transport
        self._connection = connection
        self._idle_s = idle_s
        self._binding = binding

    async def read(self) -> bytes:
        self._binding.check()
        try:
            return await self._connection.read(self._idle_s)
        except TimedOut:
            self._transport.leave_node(self._connection)
            raise

    def close(self) -> None:
        self._connection.contact.last_stream = self._connection
        loop = self._binding.loop
        if not self._binding.forked and not loop.is_closed():
            loop.call_soon_threadsafe(self._transport.stream_ended, self._connection)


def _has_request(node: str, connections: list[Connection]) -> bool:
    """Whether `node` is likely to have the request that waits, with its copies, on `connections`."""
    if len(connections) == 1 and connections[0].silent_s > _SAME_NODE_S_MAX:
        return False  # an HTTP load balancer may choose another node for each request of a connection
    return any(connection.node == node for connection in connections)


async def _acquire(slots: asyncio.Semaphore, within_s: float) -> None:
    try:
        async with asyncio.timeout(within_s):
            await slots.acquire()
    except TimeoutError as error:
        raise NotSent("no connection was free in time") from error
