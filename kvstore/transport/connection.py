"""One TCP connection between two peers, in either role: handshake, frames, end.

    dialer                         acceptor
      | -- Hello ------------------> |   refused unless cluster, version, name and identity are right
      | <------ Hello or Refusal --- |   the dialer judges the acceptor's Hello in the same way
      | -- message, message, ... --> |   nothing else ever goes the other way

A node's busy reporter dials the same port, with a ReporterHello. Its connection belongs to the one that its node has
dialed, ends with it, and carries only busy reports.

With TLS, both sides have presented a certificate before the first frame, and it must contain the name that was
dialed, or the name in the Hello. Without TLS peers are not authenticated: then a peer port is only for this machine,
or for a trusted network.

A link reports to the Registry, which holds what the links of a node share and decides which peers are admitted.
Malformed input ends only the link on which it arrived.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, cast

import msgspec
import structlog

from kvstore import limits
from kvstore.config import Address
from kvstore.transport import framing, messages
from kvstore.transport.interfaces import OtherClusters, Peer, TransportEvents
from kvstore.transport.messages import BadMessage
from kvstore.transport.peer_tls import PeerTls
from kvstore.transport.socket_options import tune

_LOG_EVERY: Final = 100
ANOTHER_CLUSTER: Final = (
    "another cluster id: one of the two was restored or recovered, which makes a new cluster, or was first started "
    "with other --peer addresses or another --cluster-token"
)


class Timer(Protocol):
    """A scheduled call that can be cancelled."""

    def cancel(self) -> None: ...


CallLater = Callable[[float, Callable[[], Any]], Timer]
"""Calls back after so many seconds, as `loop.call_later` does."""


@dataclass(slots=True)
class TransportStats:
    """Counters since the start, of both directions."""

    frames_in: int = 0
    bad_frames: int = 0
    truncated_frames: int = 0
    handshakes_refused: int = 0
    handshakes_late: int = 0
    buffers_overrun: int = 0
    reconnects: int = 0


class Refusals:
    """The known peers that refuse this node's handshake, or whose handshake it refuses."""

    def __init__(self, on_refusal: Callable[[str], None]) -> None:
        self._on_refusal = on_refusal
        self._latest: dict[str, tuple[asyncio.AbstractEventLoop, float, str]] = {}  # by peer: a loop, its time, why

    def record(self, peer: str, reason: str) -> None:
        """Record a refusal, and report it to `on_refusal`."""
        loop = asyncio.get_running_loop()  # kept, because a simulation asks for the reason from outside it
        self._latest[peer] = loop, loop.time(), reason
        self._on_refusal(peer)

    def clear(self, peer: str) -> None:
        """Forget the last refusal, because a connection to `peer` has begun or ended since."""
        self._latest.pop(peer, None)

    def reason(self, peer: str) -> str | None:
        """Why either side currently refuses the other, or None."""
        if peer not in self._latest:
            return None
        loop, refused_at, reason = self._latest[peer]
        age_s = loop.time() - refused_at
        # A refused peer keeps dialing. After a few intervals without another refusal, its process has probably ended.
        return reason if age_s < 3 * limits.PEER_REDIAL_S_MAX else None


class RepeatLog:
    """Logs an event that may repeat forever: the first time, and then every hundredth time."""

    def __init__(self, node: str) -> None:
        self._log = structlog.get_logger().bind(node=node)
        self._counts: Counter[tuple[str, str]] = Counter()

    def change(self, event: str, peer: str, **details: Any) -> None:
        """Log a change of state; these are never suppressed."""
        self._log.info(event, peer=peer, **details)

    def warn(self, event: str, peer: str, **details: Any) -> None:
        """Log a recurring problem. `peer` is a known peer's name, or '' for any other, which bounds the counters."""
        self._counts[event, peer] += 1
        times = self._counts[event, peer]
        if times % _LOG_EVERY == 1:
            self._log.warning(event, peer=peer, times=times, **details)

    def reset(self, event: str, peer: str) -> None:
        """Reset the count of `event`, so that its next occurrence is logged."""
        self._counts.pop((event, peer), None)


class Dialer(Protocol):
    """The dialer of an outgoing link, which is notified once the handshake is done."""

    name: str
    stopped: bool

    @property
    def address(self) -> tuple[str, int]: ...
    def connected(self, peer: Peer) -> None: ...


@dataclass(slots=True, eq=False)
class Registry:
    """The state shared by a node's links. `ready` and `incoming` hold one link per peer, after its handshake.

    `PeerTransport.__init__` describes the callbacks.
    """

    hello: framing.Hello
    events: TransportEvents
    authorize: Callable[[Peer], str | None]
    admits_unknown: Callable[[Peer], bool]
    has_log: Callable[[], bool]
    identity_position: Callable[[], tuple[int, int]]
    call_later: CallLater
    log: RepeatLog
    refusals: Refusals
    on_incoming: Callable[[Peer], None]
    supersedes: Callable[[Peer], bool]
    unlisted_at: Callable[[Peer], int]
    tls: PeerTls | None = None
    other_clusters: OtherClusters | None = None

    stats: TransportStats = field(default_factory=TransportStats)
    known: set[str] = field(default_factory=set)  # the names of this node's peers
    ready: dict[str, Outgoing] = field(default_factory=dict)
    incoming: dict[str, Incoming] = field(default_factory=dict)
    links: dict[Link, None] = field(default_factory=dict)  # all that have a socket, oldest first
    confirmed_address: str = ""  # this node's advertised address, once a peer has reached it there
    closing: bool = False

    def greeting(self) -> framing.Hello:
        """This node's current Hello."""
        return msgspec.structs.replace(
            self.hello, has_log=self.has_log(), identity_position=self.identity_position(), lineage=self.lineage()
        )

    def lineage(self) -> framing.Lineage | None:
        """This node's current lineage."""
        return None if self.other_clusters is None else self.other_clusters.lineage()

    def report_other_cluster(self, name: str, greeting: framing.Hello | framing.Refusal) -> None:
        """Report that `name` belongs to another cluster. With TLS, the caller has checked its certificate."""
        if self.other_clusters is not None and greeting.lineage is not None:
            self.other_clusters.on_contact(name, greeting.lineage, authenticated=self.tls is not None)

    def objection(self, hello: framing.Hello, expected: str | None = None) -> str | None:
        """Why the sender of `hello` is refused, or None. `expected` is the name that was dialed."""
        if hello.cluster_id != self.hello.cluster_id:
            return ANOTHER_CLUSTER
        if not framing.supports_protocol(hello.protocol):
            return f"protocol version {hello.protocol} is not supported"
        if expected is not None and hello.name != expected:
            return f"{expected} was dialed, but {hello.name} answered"
        if hello.name not in self.known and not self.admits_unknown(peer_of(hello)):
            return f"{hello.name} is not a peer of {self.hello.name}"
        return self.authorize(peer_of(hello))

    def certificate_mismatch(self, link: Link, name: str, *, dialed: bool) -> str | None:
        """Why the certificate at the other end of `link` is not that of `name`, or None."""
        return None if self.tls is None else self.tls.objection(link.transport, name, dialed=dialed)

    def outdated(self, peer: Peer) -> str | None:
        """The reason to refuse `peer` if a later start of its data directory is connected; otherwise None.

        An earlier start than one seen before is admitted once the later one has disconnected: that is how a directory
        restored from a copy appears. Replayed handshakes are left to TLS.
        """
        for link in (self.incoming.get(peer.name), self.ready.get(peer.name)):
            if link is None or link.ended:
                continue
            other = link.peer
            if other is not None and other.outdates(peer):
                return (
                    f"{peer.name} runs twice, on a data directory and a copy of it: start {peer.incarnation} at "
                    f"{peer.address or 'an unknown address'} is refused, because start {other.incarnation} at "
                    f"{other.address or 'an unknown address'} is newer; stop one of them"
                )
        return None

    def replace_incoming(self, link: Incoming, peer: Peer) -> str | None:
        """Make `link` the incoming link of `peer`, aborting any earlier one. Returns why it is refused, or None."""
        former = self.incoming.get(peer.name)
        if former is not None and not former.ended:
            is_other_directory = former.peer is not None and former.peer.identity != peer.identity
            if is_other_directory and not self.supersedes(peer):
                return f"{peer.name} is connected with another identity"
            former.abort()
        self.incoming[peer.name] = link

        dialed = self.ready.get(peer.name)
        if dialed is not None and dialed.peer is not None and peer.outdates(dialed.peer):
            dialed.abort()  # it leads to an earlier process of the peer
        self.on_incoming(peer)
        return None

    def refuse(self, hello: framing.Hello, reason: str) -> None:
        """Count, record and log a rejected handshake."""
        self.stats.handshakes_refused += 1
        name = hello.name if hello.name in self.known else ""
        if name:
            self.refusals.record(name, reason)
        self.log.warn("peer_handshake_refused", name, said=hello.name, reason=reason)

    def limit_pending_handshakes(self) -> None:
        """Drops the oldest pending handshake if there are too many."""
        pending = [link for link in self.links if isinstance(link, Incoming) and link.peer is None and not link.ended]
        if len(pending) > limits.HANDSHAKES_PENDING_MAX:
            pending[0].on_handshake_timeout()


class Link(asyncio.Protocol):
    """The base of incoming and outgoing connections: handshake deadline, decoding and closing."""

    transport: asyncio.Transport

    def __init__(self, registry: Registry, name: str) -> None:
        self.registry = registry
        self.name = name  # '' until the handshake has named it
        self.peer: Peer | None = None  # set once the handshake is done
        self.ended = False  # nothing is sent or delivered any more
        self.closed = asyncio.Event()
        self._decoder = framing.FrameDecoder(limits.HANDSHAKE_BYTES_MAX)
        self._deadline: Timer | None = None

    def opened(self) -> None:
        """The connection is established; nothing has been sent yet."""
        raise NotImplementedError

    def on_greeting(self, greeting: framing.Greeting) -> None:
        """Handle the first frame: call `complete_handshake`, or close the connection."""
        raise NotImplementedError

    def read_messages(self, peer: Peer) -> None:
        """Handle the frames that have arrived after the handshake."""
        raise NotImplementedError

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        """The connection has ended; `unexpected` if this side did not end it."""
        raise NotImplementedError

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.registry.links[self] = None
        if self.registry.closing:
            self.abort()
            return

        tune(transport.get_extra_info("socket"))
        self._deadline = self.registry.call_later(limits.HANDSHAKE_S_MAX, self.on_handshake_timeout)
        self.opened()

    def data_received(self, data: bytes) -> None:
        if self.ended:
            return
        self._decoder.feed(data)
        if self.peer is None and (greeting := self._first_frame()) is not None:
            self.on_greeting(greeting)
        if self.peer is not None:  # `on_greeting` may just have set it
            self.read_messages(self.peer)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_deadline()
        unexpected = not self.ended
        self.ended = True
        if unexpected and self._decoder.pending:
            self.registry.stats.truncated_frames += 1

        try:
            if not self.registry.closing:
                self.lost(exc, unexpected)
        finally:
            self.registry.links.pop(self, None)
            self.closed.set()

    def abort(self) -> None:
        """Close the connection at once, dropping buffered data. The event loop calls `lost` later."""
        self.ended = True
        self.transport.abort()

    def on_bad_frame(self, problem: str) -> None:
        """Count and log a protocol violation by the peer, and abort the connection."""
        self.registry.stats.bad_frames += 1
        self.registry.log.warn("peer_bad_frame", self.name, problem=problem)
        self.abort()

    def on_handshake_timeout(self) -> None:
        """Count and log a handshake that took too long, and abort the connection."""
        self._cancel_deadline()
        self.registry.stats.handshakes_late += 1
        self.registry.log.warn("peer_handshake_late", self.name)
        self.abort()

    def complete_handshake(self, peer: Peer) -> None:
        """Record `peer` as the other end, and accept full-size frames from now on."""
        self._cancel_deadline()
        self.name = peer.name
        self.peer = peer
        self._decoder.frame_bytes_max = limits.FRAME_BYTES_MAX

    def send_greeting(self, greeting: framing.Greeting) -> None:
        """Send a handshake message."""
        frame = framing.encode_greeting(greeting)
        self.transport.write(frame)

    def _first_frame(self) -> framing.Greeting | None:
        """The decoded first frame; None if it is incomplete, or invalid, which aborts the connection."""
        try:
            payload = self._decoder.next_payload()
            if payload is None:
                return None
            decoded = framing.decode_greeting(payload)
        except BadMessage as error:
            self.on_bad_frame(str(error))
            return None
        self.registry.stats.frames_in += 1
        return decoded

    @property
    def bytes_pending(self) -> int:
        """Bytes that have arrived and were not read."""
        return self._decoder.pending

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class Incoming(Link):
    """An accepted connection: receives a Hello, responds to it, then delivers messages."""

    def __init__(self, registry: Registry, name: str) -> None:
        super().__init__(registry, name)
        self._keepalive: messages.Message | None = None  # the last message, if it was a keepalive
        self._repeated_at_bytes = 0  # how much of the next frame had arrived when the keepalive was last repeated
        self._reporter: Incoming | None = None  # the connection of this peer's busy reporter
        self._is_reporter = False

    def opened(self) -> None:
        self.registry.limit_pending_handshakes()

    def on_greeting(self, greeting: framing.Greeting) -> None:
        if isinstance(greeting, framing.Refusal):
            self.on_bad_frame("received a refusal instead of a hello")
        elif isinstance(greeting, framing.ReporterHello):
            self._on_reporter_hello(greeting)
        else:
            self._on_hello(greeting)

    def _on_hello(self, hello: framing.Hello) -> None:
        """Accept a peer, or refuse it at the first check that fails."""
        registry = self.registry
        peer = peer_of(hello)
        if mismatch := registry.certificate_mismatch(self, peer.name, dialed=False):
            self._refuse(hello, mismatch, shares_lineage=False)
            return

        objection = registry.objection(hello)
        # Tells a dialer that it is not a member (see `framing.Hello`). A log index means nothing in another cluster.
        unlisted_at = 0 if objection == ANOTHER_CLUSTER else registry.unlisted_at(peer)
        if objection:
            self._refuse(hello, objection, unlisted_at)
        elif outdated := registry.outdated(peer):
            self._refuse(hello, outdated, unlisted_at, is_outdated=True)
        elif conflict := registry.replace_incoming(self, peer):  # without a conflict, this registers the link
            self._refuse(hello, conflict, unlisted_at)
        else:
            if hello.dialed == registry.hello.address:
                registry.confirmed_address = hello.dialed
            self.send_greeting(msgspec.structs.replace(registry.greeting(), unlisted_at=unlisted_at))
            self.complete_handshake(peer)

    def _refuse(
        self,
        hello: framing.Hello,
        reason: str,
        unlisted_at: int = 0,
        *,
        is_outdated: bool = False,
        shares_lineage: bool = True,
    ) -> None:
        """Report a refusal to this node and to the sender of `hello`, and close the connection."""
        self.registry.refuse(hello, reason)
        self.ended = True
        if is_outdated:
            self.registry.events.peer_runs_twice(hello.name, reason)
        if reason == ANOTHER_CLUSTER:
            self.registry.report_other_cluster(hello.name, hello)

        lineage = self.registry.lineage() if shares_lineage else None
        text = reason[: limits.HANDSHAKE_TEXT_CHARS_MAX]
        self.send_greeting(framing.Refusal(text, is_outdated, lineage, unlisted_at))
        # Flushes the refusal and closes. The handshake's deadline still applies if the peer does not read.
        self.transport.close()

    def _on_reporter_hello(self, hello: framing.ReporterHello) -> None:
        """Accept a busy reporter if its node's process is connected, and so has passed all other checks."""
        registry = self.registry
        # These aborts do not count as refusals: one happens whenever the node's own connection has just ended.
        node_link = registry.incoming.get(hello.name)
        wrong_certificate = registry.certificate_mismatch(self, hello.name, dialed=False)
        if wrong_certificate or node_link is None or node_link.ended or node_link.peer is None:
            self.abort()
            return

        is_of_same_process = hello.cluster_id == registry.hello.cluster_id and hello.start == node_link.peer.start
        if not is_of_same_process:
            self.abort()
            return

        node_link.abort_reporter()
        node_link._reporter = self
        self._is_reporter = True
        self.send_greeting(hello)
        self.complete_handshake(node_link.peer)

    def abort_reporter(self) -> None:
        """End the connection of this peer's busy reporter, if there is one."""
        if self._reporter is not None and not self._reporter.ended:
            self._reporter.abort()
        self._reporter = None

    def read_messages(self, peer: Peer) -> None:
        name = peer.name
        deliver = self.registry.events.peer_message
        decoder = self._decoder
        more_follows = True
        while more_follows and not self.ended:
            try:
                payload = decoder.next_payload()
                if payload is None:
                    self._repeat_keepalive()
                    return
                message = framing.decode_message(payload)
            except BadMessage as error:
                self.on_bad_frame(str(error))
                return

            if self._is_reporter and type(message) is not messages.Busy:
                self.on_bad_frame("a busy reporter has sent another message than a report")
                return
            self.registry.stats.frames_in += 1
            more_follows = decoder.more
            self._keepalive = message if messages.is_keepalive(message) else None
            self._repeated_at_bytes = 0
            deliver(name, message, more_follows)

    def connection_lost(self, exc: Exception | None) -> None:
        self.abort_reporter()
        super().connection_lost(exc)

    def _repeat_keepalive(self) -> None:
        """Deliver the last keepalive again while a large frame arrives, so that its sender does not seem silent."""
        if self._keepalive is not None and self.bytes_pending - self._repeated_at_bytes >= limits.KEEPALIVE_EVERY_BYTES:
            self._repeated_at_bytes = self.bytes_pending
            self.registry.events.peer_message(self.name, self._keepalive)

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        if self.registry.incoming.get(self.name) is not self:
            return
        del self.registry.incoming[self.name]
        # A timeout is no evidence that the peer's process has ended.
        closed_by_peer = unexpected and (exc is None or isinstance(exc, ConnectionError))
        if closed_by_peer:
            self.registry.events.peer_lost(self.name)


class Outgoing(Link):
    """A connection that this node dialed: sends a Hello, receives the response, then only sends."""

    def __init__(self, registry: Registry, dialer: Dialer) -> None:
        super().__init__(registry, dialer.name)
        self._dialer = dialer
        self._deferred: list[bytes] = []
        self.remote: tuple[str, int] | None = None  # the numeric address of the other end
        self.bulk_bytes = 0  # sent since the last keepalive, append or response to one

    def write(self, frame: bytes) -> None:
        """Send `frame`, after what was deferred."""
        if self._deferred:
            frame = b"".join((*self._deferred, frame))
            self._deferred = []
        self.transport.write(frame)

    def defer(self, frame: bytes) -> None:
        """Send `frame` in one write with the next frame, or in the next turn of the event loop."""
        if not self._deferred:
            asyncio.get_running_loop().call_soon(self.flush)
        self._deferred.append(frame)

    def flush(self) -> None:
        """Send what was deferred."""
        if self._deferred and not self.transport.is_closing():
            self.write(b"")

    def opened(self) -> None:
        if self._dialer.stopped:
            self.abort()
        elif reason := self.registry.certificate_mismatch(self, self.name, dialed=True):
            self.registry.stats.handshakes_refused += 1
            self.registry.refusals.record(self.name, reason)
            self.registry.log.warn("peer_handshake_refused", self.name, reason=reason)
            self.abort()
        else:
            dialed = str(Address(*self._dialer.address))[: limits.HANDSHAKE_TEXT_CHARS_MAX]
            self.send_greeting(msgspec.structs.replace(self.registry.greeting(), dialed=dialed))

    def on_greeting(self, greeting: framing.Greeting) -> None:
        if isinstance(greeting, framing.ReporterHello):
            self.on_bad_frame("received a busy reporter's handshake instead of a hello")
            return
        if isinstance(greeting, framing.Refusal):
            self._on_refusal(greeting)
        else:
            self._on_hello(greeting)

        # This comes last: an empty node that the greeting has made wait for this peer must not consider itself removed.
        if greeting.unlisted_at:
            self.registry.events.peer_reports_unlisted(greeting.unlisted_at, greeting.lineage)

    def _on_refusal(self, refusal: framing.Refusal) -> None:
        self.registry.refusals.record(self.name, refusal.reason)
        self.registry.log.warn("peer_refuses_us", self.name, reason=refusal.reason)
        self.abort()
        if refusal.outdated:
            self.registry.events.peer_refuses_start(self.name, refusal.reason)
        elif refusal.reason == ANOTHER_CLUSTER:
            self.registry.report_other_cluster(self.name, refusal)

    def _on_hello(self, greeting: framing.Hello) -> None:
        peer = peer_of(greeting)
        reason = self.registry.objection(greeting, expected=self.name) or self.registry.outdated(peer)
        if reason is not None:
            self.registry.refuse(greeting, reason)
            self.abort()
            return

        if peer.address == str(Address(*self._dialer.address)):
            peer = peer._replace(found=True)  # it was reached at the address that it advertises
        self.complete_handshake(peer)
        if remote := self.transport.get_extra_info("peername"):
            self.remote = remote[:2]  # host and port; IPv6 has two more fields
        self.registry.ready[self.name] = self
        self._dialer.connected(peer)

    def read_messages(self, peer: Peer) -> None:
        if not self.ended and self.bytes_pending:
            self.on_bad_frame("received unexpected data after the handshake")

    def abort(self) -> None:
        self._remove_from_ready()
        super().abort()

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        self._remove_from_ready()
        if self.peer is not None:
            self.registry.refusals.clear(self.name)
            self.registry.log.change("peer_disconnected", self.name, problem=str(exc) if exc else None)
            self.registry.events.peer_disconnected(self.name)
        elif self.registry.tls is not None:
            # The connection has ended before the handshake, perhaps because the peer rejects this node's certificate.
            reason = self.registry.tls.rejected(exc, self.name)
            if reason:
                self.registry.refusals.record(self.name, reason)
                self.registry.log.warn("peer_refuses_us", self.name, reason=reason)

    def _remove_from_ready(self) -> None:
        if self.registry.ready.get(self.name) is self:
            del self.registry.ready[self.name]


class Probe(Link):
    """A connection that only exchanges lineages. Its Hello has no cluster id, so that every node refuses it."""

    def opened(self) -> None:
        if self.registry.certificate_mismatch(self, self.name, dialed=True):
            self.abort()
        else:
            self.send_greeting(msgspec.structs.replace(self.registry.greeting(), cluster_id=""))

    def on_greeting(self, greeting: framing.Greeting) -> None:
        self.abort()
        if isinstance(greeting, framing.Refusal) and greeting.reason == ANOTHER_CLUSTER:
            self.registry.report_other_cluster(self.name, greeting)

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        pass


def peer_of(hello: framing.Hello) -> Peer:
    """The sender of `hello`."""
    # Only a node with a `feature_level_max` sends `features_known`. Its `features` is then the level it holds.
    return Peer(
        hello.name,
        hello.identity,
        hello.incarnation,
        hello.http,
        hello.address,
        hello.has_log,
        hello.features_known or hello.features,
        hello.calls,
        hello.start,
        etcd=hello.etcd,
        redis=hello.redis,
        sentinel=hello.sentinel,
        priority=hello.priority,
        identity_position=hello.identity_position or (0, 0),
        feature_level_max=hello.features if hello.features_known else None,
        began_ms=None if hello.lineage is None else hello.lineage.began_ms,
    )
