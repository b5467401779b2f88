"""One connection between two peers: its certificate, its handshake, its frames, its end."""

import asyncio
import math
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, cast

import structlog

from kvstore import limits
from kvstore.config import Address
from kvstore.tls.certificates import names_of
from kvstore.tls.listener import CertificateReloader, Dialing, HandshakeFailed, ListenerName, TlsListener
from kvstore.tls.reasons import REASONS, REJECTED, WRONG_NAME, is_rejection
from kvstore.transport import messages
from kvstore.transport.messages import BadMessage, Peer, TransportEvents
from kvstore.transport.resolver import Connector

# A peer's identity by its certificate: both sides present one, and both compare it with the name in the handshake.
#
# the dialer     the dialed name must be in the certificate, before anything is sent
# the acceptor   the name in the Hello must be in the certificate of the connection

_NAMES_SHOWN_MAX: Final = 4


class PeerTls:
    """Mutual TLS between peers, by the certificates of a keeper."""

    def __init__(self, keeper: CertificateReloader) -> None:
        self._keeper = keeper
        self._counts = keeper.counts

    def gate(self, accept: Callable[[], asyncio.BaseProtocol]) -> TlsListener:
        """For the peer port."""
        return TlsListener("peer", self._keeper.peers, accept, self._counts)

    async def dial(
        self,
        connector: Connector,
        address: Address,
        accept: Callable[[], asyncio.BaseProtocol],
        connected: Callable[[], None],
        peer: str,
    ) -> None:
        """A connection on which `accept`'s protocol goes on. `connected`: the host has answered, TLS has not.

        Raises OSError, HandshakeFailed.
        """
        dialing = Dialing(self._keeper.dialing, accept)
        await connector.connect(lambda: dialing.stream)
        connected()
        try:
            await dialing.shaken()
        except HandshakeFailed as error:
            assert dialing.reason is not None
            self._counts.refuse("peer_dial", dialing.reason, str(error), peer=peer, address=str(address))
            raise
        self._counts.handshakes["peer_dial"] += 1

    def objection(self, transport: asyncio.BaseTransport, name: str, *, dialed: bool) -> str | None:
        """Why the other end is not `name`, or None. A mismatch is counted."""
        found = names_of(transport.get_extra_info("peercert"))
        if name in found:
            return None
        shown = ", ".join(each[:64] for each in found[:_NAMES_SHOWN_MAX]) or "no name"
        listener: ListenerName = "peer_dial" if dialed else "peer"
        why = f"its certificate is for {shown}, not for {name}"
        self._counts.refuse(listener, WRONG_NAME, why, claimed=name)
        return why

    def rejected(self, error: Exception | None, peer: str) -> str | None:
        """The reason, if `error` means that `peer` rejected our certificate before it sent anything; counted."""
        if not isinstance(error, ssl.SSLError) or not is_rejection(error):
            return None
        why = f"{REASONS[REJECTED]} ({(error.reason or '').lower().replace('_', ' ')})"
        self._counts.refuse("peer_dial", REJECTED, why, peer=peer)
        return why


# One TCP connection between two peers, in either role: handshake, frames, end.
#
#     dialer                         acceptor
#       | -- Hello ------------------> |   refused unless cluster, version, name and identity are right
#       | <------ Hello or Refusal --- |   the dialer judges the acceptor's Hello in the same way
#       | -- message, message, ... --> |   nothing else ever goes the other way
#
# With TLS, both sides have presented a certificate before the first frame, and it must contain the name that was
# dialed, or the name in the Hello. Without TLS peers are not authenticated: then a peer port is only for this machine,
# or for a trusted network.
#
# A link reports to the Registry, which holds what the links of a node share and decides which peers are admitted.
# Malformed input ends only the link on which it arrived.

_LOG_EVERY: Final = 100
ANOTHER_CLUSTER: Final = (
    "another cluster id: one of the two was restored or recovered, which makes a new cluster, or was first started "
    "with other --peer addresses or another --cluster-token"
)


class Timer(Protocol):
    """A call that can still be called off."""

    def cancel(self) -> None: ...


CallLater = Callable[[float, Callable[[], Any]], Timer]
"""Calls back after so many seconds, as `loop.call_later` does."""


@dataclass(slots=True)
class TransportStats:
    """Counters since the start, of both directions."""

    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    bad_frames: int = 0
    truncated_frames: int = 0
    handshakes_refused: int = 0
    handshakes_late: int = 0
    buffers_overrun: int = 0
    reconnects: int = 0


class RepeatLog:
    """Logs an event that may repeat forever: the first time, and then every hundredth time."""

    def __init__(self, node: str) -> None:
        self._log = structlog.get_logger().bind(node=node)
        self._counts: Counter[tuple[str, str]] = Counter()
        self._refusals: dict[str, tuple[float, str]] = {}  # by peer: when, and why, one of both refused the other last

    def change(self, event: str, peer: str, **details: Any) -> None:
        """A change of state is always logged."""
        self._refusals.pop(peer, None)
        self._log.info(event, peer=peer, **details)

    def trouble(self, event: str, peer: str, **details: Any) -> None:
        """`peer` is the name of a known peer, or '' for any other, which bounds the number of counters."""
        if peer and "reason" in details:
            self._refusals[peer] = asyncio.get_running_loop().time(), str(details["reason"])
        self._counts[event, peer] += 1
        times = self._counts[event, peer]
        if times % _LOG_EVERY == 1:
            self._log.warning(event, peer=peer, times=times, **details)

    def refusal(self, peer: str) -> str | None:
        """Why either side currently refuses the other. A refused peer redials soon, unless its process has ended."""
        at, reason = self._refusals.get(peer, (-math.inf, ""))
        return reason if asyncio.get_running_loop().time() - at < 3 * limits.PEER_REDIAL_S_MAX else None

    def well(self, event: str, peer: str) -> None:
        """The trouble is over; its next occurrence is a first one."""
        self._counts.pop((event, peer), None)


class Dialer(Protocol):
    """The dialer of an outgoing link, which is notified of its state."""

    name: str
    stopped: bool

    @property
    def address(self) -> tuple[str, int]: ...
    def opened(self, link: "Outgoing") -> None: ...
    def connected(self, link: "Outgoing", peer: Peer) -> None: ...
    def lost(self, link: "Outgoing") -> None: ...


@dataclass(slots=True, eq=False)
class Registry:
    """What the links of one node share. `ready` and `incoming` hold one link a peer, after its handshake."""

    hello: messages.Hello
    events: TransportEvents
    authorize: Callable[[Peer], str | None]
    stranger: Callable[[Peer], bool]
    has_log: Callable[[], bool]
    call_later: CallLater
    log: RepeatLog
    on_incoming: Callable[[Peer], None]
    tls: PeerTls | None = None
    stats: TransportStats = field(default_factory=TransportStats)
    known: set[str] = field(default_factory=set)
    ready: dict[str, "Outgoing"] = field(default_factory=dict)
    incoming: dict[str, "Incoming"] = field(default_factory=dict)
    links: dict["Link", None] = field(default_factory=dict)  # all that have a socket, oldest first
    closing: bool = False
    drained: asyncio.Event = field(default_factory=asyncio.Event)  # closing, and no link is left

    def greeting(self) -> messages.Hello:
        """This node's current Hello."""
        return messages.with_log_state(self.hello, has_log=self.has_log())

    def objection(self, hello: messages.Hello, expected: str | None = None) -> str | None:
        """Why the sender of `hello` is refused, or None. `expected` is the name that was dialed."""
        if hello.cluster_id != self.hello.cluster_id:
            return ANOTHER_CLUSTER
        if not messages.speaks(hello.protocol):
            return f"protocol version {hello.protocol} is not supported"
        if expected is not None and hello.name != expected:
            return f"{expected} was dialed, but {hello.name} answered"
        if hello.name not in self.known and not self.stranger(peer_of(hello)):
            return f"{hello.name} is not a peer of {self.hello.name}"
        return self.authorize(peer_of(hello))

    def misnamed(self, link: "Link", name: str, *, dialed: bool) -> str | None:
        """Why the certificate at the other end of `link` is not that of `name`, or None."""
        return None if self.tls is None else self.tls.objection(link.transport, name, dialed=dialed)

    def outdated(self, peer: Peer) -> str | None:
        """Why `peer` is no more the process that acts for its directory, or None: a later start is connected now.

        An earlier start than one seen before is admitted once the later one has disconnected: that is how a directory
        restored from a copy appears. Replayed handshakes are left to TLS.
        """
        for link in (self.incoming.get(peer.name), self.ready.get(peer.name)):
            other = None if link is None or link.over else link.peer
            if other is not None and other.outdates(peer):
                return (
                    f"{peer.name} runs twice, on a data directory and a copy of it: start {peer.incarnation} at "
                    f"{peer.address or 'an unknown address'} is refused, because start {other.incarnation} at "
                    f"{other.address or 'an unknown address'} is newer; stop one of them"
                )
        return None

    def take_over(self, link: "Incoming", peer: Peer) -> str | None:
        """Make `link` the incoming one of `peer`, ending a former one first. The reason if it may not be, or None."""
        former = self.incoming.get(peer.name)
        if former is not None and not former.over:
            if former.peer is not None and former.peer.identity != peer.identity:
                return f"{peer.name} is connected with another identity"
            former.cut()
        self.incoming[peer.name] = link
        dialed = self.ready.get(peer.name)
        if dialed is not None and dialed.peer is not None and peer.outdates(dialed.peer):
            dialed.cut()  # to the process before this one
        self.on_incoming(peer)
        return None

    def refuse(self, hello: messages.Hello, reason: str) -> None:
        """Count and log a handshake that this node does not want."""
        self.stats.handshakes_refused += 1
        name = hello.name if hello.name in self.known else ""
        self.log.trouble("peer_handshake_refused", name, said=hello.name, reason=reason)

    def make_room(self) -> None:
        """Drops the oldest pending handshake if there are too many."""
        strangers = [link for link in self.links if isinstance(link, Incoming) and link.peer is None and not link.over]
        if len(strangers) > limits.HANDSHAKES_PENDING_MAX:
            strangers[0].late()

    def closed(self, link: "Link") -> None:
        """The socket of `link` is closed."""
        self.links.pop(link, None)
        if self.closing and not self.links:
            self.drained.set()


class Link(asyncio.Protocol):
    """What both roles share: the handshake's deadline, decoding, the end."""

    transport: asyncio.Transport

    def __init__(self, hub: Registry, name: str) -> None:
        self.hub = hub
        self.name = name  # '' until the handshake has named it
        self.peer: Peer | None = None  # set once the handshake is done
        self.over = False  # nothing is sent or delivered any more
        self._decoder = messages.FrameDecoder(limits.HANDSHAKE_BYTES_MAX)
        self._deadline: Timer | None = None

    def opened(self) -> None:
        """The connection is established; nothing has been sent yet."""
        raise NotImplementedError

    def greeted(self, greeting: messages.Greeting) -> None:
        """The first frame is here. Calls `shaken`, or ends the connection."""
        raise NotImplementedError

    def listen(self, peer: Peer) -> None:
        """There may be more frames, after the handshake."""
        raise NotImplementedError

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        """The connection has ended; `unexpected` if this side did not end it."""
        raise NotImplementedError

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.hub.links[self] = None
        if self.hub.closing:
            self.cut()
            return
        tune(transport.get_extra_info("socket"))
        self._deadline = self.hub.call_later(limits.HANDSHAKE_S_MAX, self.late)
        self.opened()

    def data_received(self, data: bytes) -> None:
        if self.over:
            return
        self.hub.stats.bytes_in += len(data)
        self._decoder.feed(data)
        if self.peer is None and (greeting := self._first_frame()) is not None:
            self.greeted(greeting)
        if self.peer is not None:
            self.listen(self.peer)

    def connection_lost(self, exc: Exception | None) -> None:
        self._in_time()
        unexpected, self.over = not self.over, True
        if unexpected and self._decoder.pending:
            self.hub.stats.truncated_frames += 1
        try:
            if not self.hub.closing:
                self.lost(exc, unexpected)
        finally:
            self.hub.closed(self)

    def cut(self) -> None:
        """End the connection now, with everything that is on it. `lost` follows from the event loop."""
        self.over = True
        self.transport.abort()

    def bad(self, problem: str) -> None:
        """The other side sent what it must not send."""
        self.hub.stats.bad_frames += 1
        self.hub.log.trouble("peer_bad_frame", self.name, problem=problem)
        self.cut()

    def late(self) -> None:
        """The handshake took too long."""
        self._in_time()
        self.hub.stats.handshakes_late += 1
        self.hub.log.trouble("peer_handshake_late", self.name)
        self.cut()

    def shaken(self, peer: Peer) -> None:
        """The handshake is done."""
        self._in_time()
        self.name, self.peer = peer.name, peer
        self._decoder.frame_bytes_max = limits.FRAME_BYTES_MAX

    def send_greeting(self, greeting: messages.Greeting) -> None:
        """Send a handshake message."""
        frame = messages.encode_greeting(greeting)
        self.hub.stats.frames_out += 1
        self.hub.stats.bytes_out += len(frame)
        self.transport.write(frame)

    def _first_frame(self) -> messages.Greeting | None:
        """The first, decoded; None when it is not here as a whole, or was a bad one and has ended the connection."""
        try:
            payload = self._decoder.next_payload()
            if payload is None:
                return None
            decoded = messages.decode_greeting(payload)
        except BadMessage as error:
            self.bad(str(error))
            return None
        self.hub.stats.frames_in += 1
        return decoded

    @property
    def bytes_pending(self) -> int:
        """Bytes that have arrived and were not read."""
        return self._decoder.pending

    def _in_time(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class Incoming(Link):
    """An accepted connection: receives a Hello, responds to it, then delivers messages."""

    def __init__(self, hub: Registry, name: str) -> None:
        super().__init__(hub, name)
        self._keepalive: messages.Message | None = None  # the last message, if it was one
        self._repeated_at_bytes = 0  # of the frame that follows it

    def opened(self) -> None:
        self.hub.make_room()

    def greeted(self, greeting: messages.Greeting) -> None:
        if isinstance(greeting, messages.Refusal):
            self.bad("received a refusal instead of a hello")
            return
        peer = peer_of(greeting)
        reason = self.hub.misnamed(self, peer.name, dialed=False) or self.hub.objection(greeting)
        outdated = None if reason is not None else self.hub.outdated(peer)
        reason = reason or outdated or self.hub.take_over(self, peer)
        if reason is None:
            self.send_greeting(self.hub.greeting())
            self.shaken(peer)
            return
        self.hub.refuse(greeting, reason)
        self.over = True
        if outdated is not None:
            self.hub.events.peer_runs_twice(peer.name, outdated)
        self.send_greeting(messages.Refusal(reason[: limits.HANDSHAKE_TEXT_CHARS_MAX], outdated is not None))
        # Flushes the refusal and closes. The handshake's deadline still applies if the peer does not read.
        self.transport.close()

    def listen(self, peer: Peer) -> None:
        name, deliver, decoder = peer.name, self.hub.events.peer_message, self._decoder
        more = True
        while more and not self.over:
            try:
                payload = decoder.next_payload()
                if payload is None:
                    self._repeat_keepalive()
                    return
                message = messages.decode_message(payload)
            except BadMessage as error:
                self.bad(str(error))
                return
            self.hub.stats.frames_in += 1
            more = decoder.more
            self._keepalive = message if messages.is_keepalive(message) else None
            self._repeated_at_bytes = 0
            deliver(name, message, more)

    def _repeat_keepalive(self) -> None:
        """Deliver the keepalive again if enough of the incomplete frame behind it has arrived since the last time."""
        if self._keepalive is not None and self.bytes_pending - self._repeated_at_bytes >= limits.KEEPALIVE_EVERY_BYTES:
            self._repeated_at_bytes = self.bytes_pending
            self.hub.events.peer_message(self.name, self._keepalive)

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        if self.hub.incoming.get(self.name) is not self:
            return
        del self.hub.incoming[self.name]
        # A timeout is no evidence that the peer's process has ended.
        if unexpected and (exc is None or isinstance(exc, ConnectionError)):
            self.hub.events.peer_lost(self.name)


class Outgoing(Link):
    """A connection that this node dialed: sends a Hello, receives the response, then only sends."""

    def __init__(self, hub: Registry, dialer: Dialer) -> None:
        super().__init__(hub, dialer.name)
        self._dialer = dialer
        self._deferred: list[bytes] = []
        self.bulk_bytes = 0  # sent since the last keepalive, append or response to one

    def write(self, frame: bytes) -> None:
        """Send `frame`, after what was deferred."""
        if self._deferred:
            frame, self._deferred = b"".join((*self._deferred, frame)), []
        self.transport.write(frame)

    def defer(self, frame: bytes) -> None:
        """Send `frame` in one write with the next frame, or in the next turn of the event loop."""
        if not self._deferred:
            asyncio.get_running_loop().call_soon(self._flush)
        self._deferred.append(frame)

    def _flush(self) -> None:
        if self._deferred and not self.transport.is_closing():
            self.write(b"")

    def opened(self) -> None:
        self._dialer.opened(self)
        if self._dialer.stopped:
            self.cut()
        elif reason := self.hub.misnamed(self, self.name, dialed=True):
            self.hub.stats.handshakes_refused += 1
            self.hub.log.trouble("peer_handshake_refused", self.name, reason=reason)
            self.cut()
        else:
            self.send_greeting(self.hub.greeting())

    def greeted(self, greeting: messages.Greeting) -> None:
        if isinstance(greeting, messages.Refusal):
            self.hub.log.trouble("peer_refuses_us", self.name, reason=greeting.reason)
            self.cut()
            if greeting.outdated:
                self.hub.events.peer_refuses_start(self.name, greeting.reason)
            return
        peer = peer_of(greeting)
        reason = self.hub.objection(greeting, expected=self.name) or self.hub.outdated(peer)
        if reason is not None:
            self.hub.refuse(greeting, reason)
            self.cut()
            return
        if peer.address == str(Address(*self._dialer.address)):
            peer = peer._replace(found=True)
        self.shaken(peer)
        self.hub.ready[self.name] = self
        self._dialer.connected(self, peer)

    def listen(self, peer: Peer) -> None:
        if not self.over and self.bytes_pending:
            self.bad("received unexpected data after the handshake")

    def cut(self) -> None:
        self._not_ready()
        super().cut()

    def lost(self, exc: Exception | None, unexpected: bool) -> None:
        self._not_ready()
        if self.peer is None and self.hub.tls is not None and (reason := self.hub.tls.rejected(exc, self.name)):
            self.hub.log.trouble("peer_refuses_us", self.name, reason=reason)
        if self.peer is not None:
            self.hub.log.change("peer_disconnected", self.name, problem=str(exc) if exc else None)
            self.hub.events.peer_disconnected(self.name)
        self._dialer.lost(self)

    def _not_ready(self) -> None:
        if self.hub.ready.get(self.name) is self:
            del self.hub.ready[self.name]


def peer_of(hello: messages.Hello) -> Peer:
    """The sender of `hello`."""
    return Peer(
        hello.name,
        hello.identity,
        hello.incarnation,
        hello.http,
        hello.address,
        hello.has_log,
        hello.features,
        hello.calls,
        hello.start,
        etcd=hello.etcd,
        redis=hello.redis,
        priority=hello.priority,
    )


def tune(sock: socket.socket) -> None:
    """No delay; and an end to a connection whose other side has been silent for PEER_SILENCE_S_MAX.

    Without that end, a link through a partition would first wait for the kernel's retransmission timer, which doubles
    up to two minutes, long after the partition has healed.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_USER_TIMEOUT", limits.PEER_SILENCE_S_MAX * 1000),
        ("TCP_KEEPIDLE", limits.PEER_SILENCE_S_MAX),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", limits.PEER_SILENCE_S_MAX),
    ):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
