"""The interface between a node and its transport, which real sockets and the simulator both implement."""

from typing import NamedTuple, Protocol

from kvstore import limits
from kvstore.model.features import LEVEL
from kvstore.transport.framing import Lineage
from kvstore.transport.messages import CALLS, Message


class Peer(NamedTuple):
    """The other end of a connection, according to its handshake."""

    name: str
    identity: str
    incarnation: int
    """Counts the starts of its data directory."""
    http: str
    """Its URL for HTTP clients."""
    address: str = ""
    """Where it can be dialed."""
    has_log: bool = True
    """Whether it knew of a log at the time of the handshake."""
    features: int = LEVEL
    """The highest feature level that its version knows (`kvstore.model.features`)."""
    calls: int = CALLS
    """The version of its calls."""
    start: int = 0
    """A random number of this start."""
    found: bool = False
    """Whether it was reached at the address that it advertises."""
    etcd: str = ""
    """Its URL for etcd clients."""
    redis: str = ""
    """HOST:PORT for Redis clients; empty without that port."""
    priority: int = limits.LEADER_PRIORITY_DEFAULT
    """Its setting `leader_priority`."""
    identity_position: tuple[int, int] = (0, 0)
    """(term, index) of a committed entry as of which it is a member with `identity`, or (0, 0)."""
    feature_level_max: int | None = None
    """Its hold on the feature level, if it has one."""
    sentinel: str = ""
    """Like `redis`, for its Sentinel port."""
    began_ms: int | None = None
    """See `Lineage`."""

    @property
    def announced_level(self) -> int:
        """The highest feature level that this member lets the cluster have."""
        return min(self.features, self.feature_level_max or self.features)

    def outdates(self, other: Peer) -> bool:
        """Whether this is a later start of the same data directory than `other`.

        If two copies were started equally often, the random `start` breaks the tie, the same way on every node.
        """
        return self.identity == other.identity and (self.incarnation, self.start) > (other.incarnation, other.start)


class Transport(Protocol):
    """Sends to peers. One connection for each direction; FIFO within a connection; nothing survives a reconnect."""

    def send(self, peer: str, message: Message) -> bool:
        """Queue `message`. Returns False if there is no connection, or if its buffer is full, which aborts it."""

    def flush(self, peer: str) -> None:
        """Write the messages for `peer` that would otherwise wait for the next turn of the event loop."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of the present outgoing connection to `name`, or None while there is none."""

    def refusal(self, name: str) -> str | None:
        """Why the handshake with `name` was rejected by either side, or None."""


class OtherClusters(Protocol):
    """A node's part in handshakes with members of other clusters, which are always refused."""

    def lineage(self) -> Lineage:
        """What to send them now."""

    def on_contact(self, name: str, theirs: Lineage, *, authenticated: bool) -> None:
        """`name` has sent `theirs`. `authenticated`: it has shown a certificate for that name."""


class TransportEvents(Protocol):
    """Notifications of the transport to its owner, always from the event loop, never from inside `send`."""

    def peer_connected(self, peer: Peer) -> None:
        """Messages to `peer` can be sent from now on."""

    def peer_disconnected(self, name: str) -> None:
        """The outgoing connection has ended; messages in flight are lost."""

    def peer_dial_failed(self, name: str) -> None:
        """An attempt to connect to `name` has failed, before or during the handshake."""

    def peer_lost(self, name: str) -> None:
        """The incoming connection was closed by the other side, or reset: its process may have ended."""

    def peer_refuses_start(self, name: str, reason: str) -> None:
        """`name` is connected to a later start of this node's directory, and refuses this one."""

    def peer_reports_unlisted(self, index: int, lineage: Lineage | None) -> None:
        """A peer with this `lineage` reports that this node's directory is not a member as of its entry `index`."""

    def peer_runs_twice(self, name: str, detail: str) -> None:
        """This node has refused an earlier start of the directory of `name`, while a later one is connected."""

    def peer_message(self, name: str, message: Message, more: bool = False) -> None:
        """A validated message, in the order in which it was sent on its connection. `more`: other messages arrived with
        it, so the work that it triggers may wait for the end of the loop iteration.
        """
