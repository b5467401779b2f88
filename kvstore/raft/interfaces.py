"""The interfaces of consensus: what the engine needs from the loop, the network and the service layer, and the methods
that the service layer may call. The engine itself (`RaftNode`) has no socket, no clock and no thread.
"""

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, Protocol

from kvstore.errors import KvError
from kvstore.model.membership import Configuration, Member
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import Call, Return

# Called exactly once with (result of applying, log index, error). The error is set if the proposal was not applied, or
# is not known to be.
ProposalCallback = Callable[[Any, int, KvError | None], None]
# The read index, or 0 and an error. Called exactly once.
ReadCallback = Callable[[int, KvError | None], None]
# Called exactly once, when a wait for level ALL or a leadership transfer ends: with None, or with an error.
DoneCallback = Callable[[KvError | None], None]


class Loop(Protocol):
    """The part of an event loop that a member uses; asyncio and the simulator both provide it."""

    def call_soon(self, callback: Callable[[], None]) -> Any:
        """Run after the present callback."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> Any:
        """Run after `delay` seconds; returns a cancellable handle."""


class SnapshotLoad(Protocol):
    """A snapshot that is being loaded in the background."""

    @property
    def done(self) -> bool:
        """Whether all frames were read, or one has failed."""

    def finish(self) -> Callable[[], None]:
        """Load the rest. Returns the function that replaces the host's state. Raises CorruptData for a damaged file."""

    def cancel(self) -> None:
        """Abandon the load."""


class Host(Protocol):
    """The service layer on top of a Raft node.

    Its methods are called during a Raft step, and must not start another.
    """

    def apply(self, index: int, term: int, command: bytes) -> Any:
        """Apply a regular entry; the return value goes to its local proposer. An exception stops the node."""

    def skip(self, index: int, term: int) -> None:
        """Advance past an entry that does not change the state."""

    def on_applied(self, index: int) -> None:
        """Everything up to `index` has been applied."""

    def proposals(self, *, full: bool) -> list[tuple[bytes, ProposalCallback]]:
        """The commands to append now; called only on the leader.

        With `full`, return only commands that free disk space.
        """

    def load_snapshot(self, frames: Generator[bytes, None, None]) -> SnapshotLoad:
        """Begin to load a snapshot in the background. The present state is not affected."""

    def configuration_changed(self) -> None:
        """Another configuration is in effect."""

    def leadership_changed(self) -> None:
        """Role, term or known leader changed."""

    def call(self, peer: str, message: Call | Return) -> None:
        """Handle a call or response from a peer's service layer."""

    def peer_gone(self, peer: str) -> None:
        """A connection from or to `peer` ended: responses in flight may never arrive."""

    def failed(self, error: Exception) -> None:
        """This member has stopped permanently."""


class Objection(NamedTuple):
    """Why a membership change cannot begin, and whether the obstacle is `temporary`."""

    text: str
    temporary: bool


class Status(NamedTuple):
    """A snapshot of the engine's role and indices. `match` and `applied` are empty unless this node leads."""

    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    match: dict[str, int]
    applied: dict[str, int]


class Backlog(NamedTuple):
    """The data that a lagging follower still needs: the rest of a snapshot (0 bytes if none), then `log_bytes` of log.

    `snapshots_installed` counts the snapshots that it has installed since it was last up to date. More than one means
    that it cannot keep up with the writes.
    """

    snapshot_bytes: int
    snapshot_received_bytes: int
    log_bytes: int
    snapshots_installed: int


class Engine(Protocol):
    """Consensus, as the service layer uses it."""

    name: str

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect."""

    @property
    def leads(self) -> bool:
        """Whether this node considers itself the leader; only a ReadIndex round proves it."""

    @property
    def leader(self) -> str | None:
        """The leader of the present term, as far as known."""

    @property
    def applied_index(self) -> int:
        """Highest index applied."""

    @property
    def is_founder(self) -> bool:
        """Whether this process started with an empty directory, like all other initial members."""

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The members whose handshake this node needs before it takes part in a new cluster's first election."""

    def status(self) -> Status:
        """Role, indices and progress, for display and for decisions that tolerate stale data."""

    def notify_proposals(self) -> None:
        """Signal that the host has new proposals."""

    def count_voters_holding(self, index: int) -> int:
        """How many voters are known to hold `index` durably."""

    def read_index(self, done: ReadCallback, count: int = 1) -> None:
        """Confirm leadership in a round that starts after this call, then call `done` with the read index."""

    def send_commit(self, peer: str | None = None) -> None:
        """If this node leads, send the commit index to `peer` (None: all followers) without waiting for new entries."""

    def staleness_s(self) -> float:
        """An upper bound on the staleness of the applied state, in seconds; infinity if unknown."""

    def when_fresh(self, staleness_s_max: float, done: Callable[[], None]) -> None:
        """Call `done` when the applied state is at most `staleness_s_max` old."""

    def cancel_when_fresh(self, done: Callable[[], None]) -> None:
        """Cancel a call of `when_fresh`."""

    def when_all_have(self, index: int, done: DoneCallback) -> None:
        """Call `done` once every voter has applied `index` and synced a commit index that covers it."""

    def change(self, members: tuple[Member, ...], done: ProposalCallback) -> Objection | None:
        """Append a configuration with these members, effective at once.

        If that is not allowed now, return the reason.
        """

    def storage_full(self) -> bool:
        """Whether, as far as this leader knows, a majority has no room for more entries."""

    def transfer(self, target: str | None, done: DoneCallback) -> None:
        """Hand leadership to `target`, or to the most current voter; `done(None)` once this node has stepped down."""

    def behind(self, index: int) -> list[str]:
        """The voters that are not known to have applied `index` and synced a commit index that covers it."""

    def unreachable(self) -> list[str]:
        """Voters without a connection, or (on the leader) silent for an election timeout."""

    def is_responsive(self, name: str, since_s: float = float("-inf")) -> bool:
        """Whether this leader is connected to `name` and has had a response from it within an election timeout.

        The request must have been sent after `since_s`, during this leadership, and while `name` was a member.
        """

    def probe(self) -> float:
        """Send every follower a heartbeat now, and return the time.

        Pass that time to `is_responsive` as `since_s` to count only replies to this heartbeat or later messages.
        """

    def has_contact_within(self, name: str, seconds: float) -> bool:
        """Whether this node leads, and has received at least a keepalive of its follower `name` within `seconds`."""

    def backlogs(self) -> dict[str, Backlog]:
        """The followers that are catching up, by name; empty unless this node leads."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of the present outgoing connection to `name`, or None while there is none."""

    def refusal(self, name: str) -> str | None:
        """Why the handshake with `name` was rejected by either side, or None."""

    def send(self, peer: str, message: Call | Return) -> bool:
        """Send a call or response to a peer's service layer. False if there is no connection."""
