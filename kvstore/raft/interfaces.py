"""The seams of consensus, as narrow protocols: what the engine needs from the loop, the network and the service layer,
and the methods that the service layer may call. The engine itself (`RaftNode`) has no socket, no clock and no thread.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from kvstore.errors import KvError
from kvstore.model.membership import Configuration, Member
from kvstore.transport.messages import Call, Peer, Return

# What applying returned, the log index, and an error instead if it was not (known to be) applied. Called exactly once.
ProposalDone = Callable[[Any, int, KvError | None], None]
# The read index, or 0 and an error. Called exactly once.
ReadDone = Callable[[int, KvError | None], None]
# None once every voter has what level ALL promises, or an error. Called exactly once.
AllDone = Callable[[KvError | None], None]


class Loop(Protocol):
    """What a member needs of an event loop; asyncio's has it, a simulator's too."""

    def call_soon(self, callback: Callable[[], None]) -> Any:
        """Run after the present callback."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> Any:
        """Run after `delay` seconds; the answer can be cancelled."""


class Host(Protocol):
    """The service layer above a member. All calls on the event loop, from inside a step: none may enter the member
    again.
    """

    def apply(self, index: int, term: int, command: bytes) -> Any:
        """Apply a regular entry; the return value goes to its local proposer. An exception stops the node."""

    def skip(self, index: int, term: int) -> None:
        """An entry that changes nothing in the state."""

    def applied(self, index: int) -> None:
        """Everything up to `index` has been applied."""

    def proposals(self, *, full: bool) -> list[tuple[bytes, ProposalDone]]:
        """Commands to append now; called only while this node leads. `full`: only such as free room on disk."""

    def restore(self, frames: Iterator[bytes]) -> None:
        """Replace the state by a snapshot's."""

    def configuration_changed(self) -> None:
        """Another configuration is in effect."""

    def leadership_changed(self) -> None:
        """Role, term or known leader changed."""

    def call(self, peer: str, message: Call | Return) -> None:
        """A message of a peer's service layer."""

    def peer_gone(self, peer: str) -> None:
        """A connection from or to `peer` ended: answers that were under way may never come."""

    def failed(self, error: Exception) -> None:
        """This member has stopped for good."""


class Objection(NamedTuple):
    """Why a change of members cannot begin; `passes` if it only cannot begin yet."""

    text: str
    passes: bool


class Status(NamedTuple):
    """A moment's view of the engine. `match` and `applied` are empty unless this node leads."""

    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    match: dict[str, int]
    applied: dict[str, int]


class Backlog(NamedTuple):
    """What a follower that catches up still needs: the rest of a snapshot (0 of 0 bytes without one), then `log_bytes`.
    `snapshots_installed`: since it was last up to date. If it gets another, it does not keep up with the writes.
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
        """Whether this node believes to lead; only a ReadIndex round proves it."""

    @property
    def leader(self) -> str | None:
        """The leader of the present term, as far as known."""

    @property
    def applied_index(self) -> int:
        """Highest index applied."""

    @property
    def founds(self) -> bool:
        """Whether this node began, in this life, with an empty directory like all other first members."""

    @property
    def waits_for(self) -> tuple[str, ...]:
        """Whom this node has to hear from before it takes part in the first election of a new cluster."""

    def status(self) -> Status:
        """Role, indices and progress, for people and for decisions that may be stale."""

    def kick(self) -> None:
        """There are proposals to take in."""

    def holders(self, index: int) -> int:
        """How many voters are known to hold `index` durably."""

    def read_index(self, done: ReadDone) -> None:
        """Confirm this leadership after now."""

    def send_commit(self, peer: str | None = None) -> None:
        """If this node leads, send the commit index to `peer`, or to every follower, before the next entries."""

    def staleness_s(self) -> float:
        """How old the applied state may be at most; infinity if that is not known."""

    def when_fresher(self, than_s: float, done: Callable[[], None]) -> None:
        """Call `done` when the applied state is at most `than_s` old."""

    def forget_fresher(self, done: Callable[[], None]) -> None:
        """Cancel a call of `when_fresher`."""

    def when_all_have(self, index: int, done: AllDone) -> None:
        """Call `done` when every voter has applied `index` and made a commit index that covers it durable."""

    def change(self, members: tuple[Member, ...], done: ProposalDone) -> Objection | None:
        """Append a configuration with these members, effective at once; why not, if it cannot begin."""

    def storage_full(self) -> bool:
        """Whether, as far as this leader knows, a majority has no room for more entries."""

    def transfer(self, target: str | None, done: AllDone) -> None:
        """Hand leadership to `target`, or to the most current voter; `done(None)` once this node leads no more."""

    def behind(self, index: int) -> list[str]:
        """Voters that are not known to have that."""

    def unreachable(self) -> list[str]:
        """Voters without a connection, or (on the leader) silent for an election timeout."""

    def answers(self, name: str, since_s: float = float("-inf")) -> bool:
        """Whether this leader is connected to `name` and has received, within an election timeout, its response to
        something that it sent after `since_s`, and since it leads and `name` is a member.
        """

    def probe(self) -> float:
        """Send every follower a heartbeat now. Returns the `since_s` for `answers` that excludes earlier ones."""

    def heard_within(self, name: str, seconds: float) -> bool:
        """Whether this node leads, and has received at least a keepalive of its follower `name` within `seconds`."""

    def backlogs(self) -> dict[str, Backlog]:
        """The followers that are catching up, by name; empty unless this node leads."""

    def peer(self, name: str) -> Peer | None:
        """The handshake of the present outgoing connection to `name`, or None while there is none."""

    def refusal(self, name: str) -> str | None:
        """Why there is no connection to `name` although its process runs: one of both refuses the other."""

    def send(self, peer: str, message: Call | Return) -> bool:
        """A message to another service layer; False if there is no connection."""
