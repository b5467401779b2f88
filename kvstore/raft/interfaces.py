"""The interfaces between Raft and the rest of a node.

The *engine* is one member's Raft, and its *host* is the rest of that member, `kvstore.node`. `Engine` is what the host
may call. `Host` and `Loop` are what Raft needs from the host and the event loop. The implementation of `Engine`,
`RaftNode`, has no socket, clock or thread of its own.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from kvstore.errors import KvError
from kvstore.model.membership import Configuration, Member
from kvstore.storage.snapshots import IncomingSnapshot, SnapshotInfo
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
    """The event loop methods that Raft uses. Both asyncio and the simulator provide them."""

    def call_soon(self, callback: Callable[[], None]) -> Any:
        """Schedule `callback` to run as soon as possible after the current callback returns."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> Any:
        """Schedule `callback` to run after `delay` seconds. Returns a handle that can cancel it."""


class SnapshotReceiver(Protocol):
    """Writes a snapshot from the leader to disk and loads it, both in the background."""

    received_bytes: int

    def offer(self, offset: int, data: bytes) -> None:
        """Accept a chunk if it is the next one and the disk keeps up.

        Raises any error of the background work so far, such as StorageFull or CorruptData.
        """

    @property
    def is_loaded(self) -> bool:
        """Whether the whole snapshot has been synced, verified and loaded."""

    def commit(self) -> tuple[SnapshotInfo, Callable[[], None]]:
        """Put the loaded snapshot into the store. Raises StorageFull and CorruptData.

        Returns the store's newest snapshot, and a function that replaces the node's state with it.
        """

    def cancel(self) -> None:
        """Stop, and remove the file."""


class Host(Protocol):
    """The callbacks through which Raft drives the host and its state machine.

    They are called during a Raft step (one pass of `RaftNode` over its pending events), and must not start a nested
    step.
    """

    def apply(self, index: int, term: int, command: bytes) -> Any:
        """Apply a committed command to the state machine, and return its result. An exception stops the node.

        If this node proposed the command, the result is passed to the proposal's callback.
        """

    def skip(self, index: int, term: int) -> None:
        """Advance the applied index past a no-op or configuration entry, which does not change the state machine."""

    def on_applied(self, index: int) -> None:
        """Called when all entries up to `index` have been applied."""

    def proposals(self, *, full: bool) -> list[tuple[bytes, ProposalCallback]]:
        """Hand over the commands that wait to be appended, each with its callback. Called only on the leader.

        `full` means that the disks of a majority are full: return only commands that free disk space.
        """

    def receive_snapshot(self, incoming: IncomingSnapshot) -> SnapshotReceiver:
        """Begin to receive a snapshot into the empty file `incoming`. The present state is not affected."""

    def configuration_changed(self) -> None:
        """Called when a new membership configuration has taken effect."""

    def leadership_changed(self) -> None:
        """Called when this node's role, its term or the known leader has changed."""

    def call(self, peer: str, message: Call | Return) -> None:
        """Handle an RPC request or response from the member `peer`."""

    def peer_gone(self, peer: str) -> None:
        """Called when a connection from or to `peer` has closed. Outstanding responses may never arrive."""

    def failed(self, error: Exception) -> None:
        """Called when Raft has stopped permanently on this node because of `error`."""


class Objection(NamedTuple):
    """Why a membership change cannot begin, and whether the obstacle is `temporary`."""

    text: str
    temporary: bool


class Status(NamedTuple):
    """A Raft node's role, term and log indices at one moment.

    `match` and `applied` map each follower to its replicated and its applied index. They are empty unless this node is
    the leader.
    """

    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    match: dict[str, int]
    applied: dict[str, int]


class Backlog(NamedTuple):
    """What a lagging follower still has to receive: the rest of a snapshot, if any, and then `log_bytes` of log.

    `snapshots_installed` counts the snapshots that the follower has installed since it was last up to date. More than
    one means that it cannot keep up with the writes.
    """

    snapshot_bytes: int
    snapshot_received_bytes: int
    log_bytes: int
    snapshots_installed: int


class Engine(Protocol):
    """The Raft operations that the host may call. `RaftNode` implements them."""

    name: str

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect."""

    @property
    def identity(self) -> str:
        """The identity of this node's data directory."""

    @property
    def term(self) -> int:
        """The current term."""

    @property
    def leads(self) -> bool:
        """Whether this node believes that it is the leader. It may have been deposed without knowing it yet."""

    @property
    def leader(self) -> str | None:
        """The name of the current term's leader, or None if it is unknown."""

    @property
    def applied_index(self) -> int:
        """Highest index applied."""

    @property
    def applied_configuration(self) -> Configuration:
        """The configuration as of the last applied entry."""

    @property
    def is_listed(self) -> bool:
        """Whether the configuration in effect lists this data directory, and not merely its name."""

    @property
    def is_founder(self) -> bool:
        """Whether this node and all other founders started with empty data directories, as a new cluster."""

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The founders that must report an empty log before this node may vote in the first election."""

    @property
    def full(self) -> bool:
        """Whether this node's disk has no space for new entries, apart from the journal's reserve."""

    def configuration_at(self, index: int) -> Configuration:
        """The configuration that was in effect at log index `index`."""

    def status(self) -> Status:
        """The current role, log indices and follower progress. They may be stale, so do not rely on them for safety."""

    def notify_proposals(self) -> None:
        """Tell Raft that `Host.proposals` has new commands to append."""

    def count_voters_holding(self, index: int) -> int:
        """The number of voters that are known to have the log entry `index` on disk."""

    def read_index(self, done: ReadCallback, count: int = 1) -> None:
        """Confirm with a majority that this node still leads, then call `done` with the read index (ReadIndex).

        `count` is the number of client reads that this call stands for.
        """

    def read_index_confirmed_by(self, peer: str, identity: str, term: int) -> int | None:
        """The read index for a request of `peer`, if this node leads `term` and the two are a majority; else None."""

    def send_commit(self, peer: str | None = None) -> None:
        """If this node leads, send the commit index to `peer` (None: all followers) without waiting for new entries."""

    def staleness_s(self) -> float:
        """An upper bound on the staleness of the applied state, in seconds; infinity if unknown."""

    def when_all_have(self, index: int, done: DoneCallback) -> None:
        """Call `done` once every voter has applied the entry `index` and recorded on disk that it is committed."""

    def change(self, members: tuple[Member, ...], done: ProposalCallback) -> Objection | None:
        """Change the membership to `members` by appending a configuration entry, which takes effect at once.

        Returns None, or the reason why the change is not allowed now.
        """

    def storage_full(self) -> bool:
        """Whether this node leads and fewer than a majority of the voters have disk space for more entries."""

    def transfer(self, target: str | None, done: DoneCallback) -> None:
        """Transfer leadership to `target`, or to the best-suited voter if `target` is None.

        `done` is called with None once this node has stepped down, or with an error.
        """

    def behind(self, index: int) -> list[str]:
        """The voters that have not yet reported both applying the entry `index` and recording its commit on disk."""

    def busy_peers(self) -> dict[str, float]:
        """The seconds since the last message of each follower that is in a long turn; empty unless this node leads."""

    def unreachable(self) -> list[str]:
        """The voters to which this node has no connection. A leader adds those silent for an election timeout."""

    def is_responsive(self, name: str) -> bool:
        """Whether this leader is connected to `name` and has had a reply from it within an election timeout.

        `name` must also have answered an append that was sent in the current term, after it became a member.
        """

    def probe(self) -> int:
        """Append a no-op if this node leads and can, and return the last index of the log."""

    def has_stored(self, name: str, index: int) -> bool:
        """Whether the member `name` is known to have the log entry `index` on disk."""

    def has_contact_within(self, name: str, seconds: float) -> bool:
        """Whether this node leads and has received any message from its follower `name` in the last `seconds`."""

    def backlogs(self) -> dict[str, Backlog]:
        """The followers that are catching up, by name; empty unless this node leads."""

    def peer(self, name: str) -> Peer | None:
        """What `name` reported about itself in the connection handshake, or None if it is not connected."""

    def refusal(self, name: str) -> str | None:
        """Why the handshake with `name` was rejected by either side, or None."""

    def send(self, peer: str, message: Call | Return) -> bool:
        """Send an RPC request or response to the member `peer`. Returns False if it is not connected."""
