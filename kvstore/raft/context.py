"""The settings and state shared by the components of a Raft node."""

from typing import NamedTuple

from kvstore import limits
from kvstore.raft.core import Core
from kvstore.raft.staleness import TokenClock
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotStore
from kvstore.storage.sync_latency import SyncLatency
from kvstore.telemetry.protocol_trace import Trace, untraced
from kvstore.transport.interfaces import Transport
from kvstore.transport.messages import AppendReply, Message, SnapshotReply


class RaftSettings(NamedTuple):
    """The Raft settings of one node. They never affect the result of applying an entry.

    Times are in seconds, sizes in bytes. `bootstrap_incomplete` lets a new cluster hold its first election while some
    initial members are missing. `lean_steps` enables the fast path of `kvstore.raft.node`; it is turned off only to
    compare the two paths. With `snapshot_log_grows`, `snapshot_log_bytes` is only the minimum for a small state.
    """

    heartbeat_s: float = 0.05
    election_s_min: float = 0.3
    election_s_max: float = 0.5
    snapshot_log_bytes: int = 32 << 20
    log_keep_bytes: int = 8 << 20
    bootstrap_incomplete: bool = False
    lean_steps: bool = True
    priority: int = limits.LEADER_PRIORITY_DEFAULT
    snapshot_log_grows: bool = False


class Context:
    """The settings and mutable state that the components of one Raft node share.

    `now_s` is the monotonic time, read at the start of each Raft step.
    """

    def __init__(self, name: str, settings: RaftSettings, journal: Journal, snapshots: SnapshotStore) -> None:
        self.name = name
        self.settings = settings
        self.journal = journal
        self.snapshots = snapshots
        self.transport: Transport  # set when the member starts
        self.core: Core
        self.tokens: TokenClock
        self.now_s = 0.0
        self.dropped_total = 0
        self.trace: Trace = untraced
        self.engine_accepted = False
        self.full = False
        self.reserve_used = False
        # A burst is the size of the largest entry, but at most a quarter of a segment.
        self.burst_bytes = min(limits.ENTRY_BYTES_MAX, journal.segment_bytes // 4)
        self.held: list[tuple[str, int, Message]] = []  # to be sent once what they depend on is durable
        self.syncs = SyncLatency()
        self._partial_reply: tuple[str, int, Message] | None = (
            None  # the last reply that acknowledged less than it received
        )

    @property
    def voters(self) -> tuple[str, ...]:
        """Names of the voters of the configuration in effect."""
        return self.journal.configuration.voters

    @property
    def others(self) -> list[str]:
        """Names of all other members, including learners."""
        return [name for name in self.journal.configuration.names if name != self.name]

    def priority_of(self, name: str) -> int:
        """The `leader_priority` of the member `name`, or -1 (lower than any priority) if it is not connected."""
        peer = self.transport.peer(name)
        return -1 if peer is None else peer.priority

    def send(self, peer: str, message: Message) -> None:
        """Send `message` immediately. Use this only if the message does not depend on state that is not yet on disk."""
        self.transport.send(peer, message)

    def send_after_sync(self, peer: str, message: Message) -> None:
        """Queue `message` until the journal is synced. It is dropped if the term changes first."""
        self.held.append((peer, self.core.term, message))

    def send_held_messages(self) -> None:
        """Send the messages that `send_after_sync` has queued.

        None is sent before the term and the vote are durable. While a sync is running, append replies acknowledge only
        the entries that are already durable.
        """
        if not self.held:
            return
        if not self.journal.is_term_durable:
            del self.held[limits.HELD_MESSAGES_MAX :]  # on a hung disk, every heartbeat adds a reply
            return
        held, self.held = self.held, []
        core, commit_durable = self.core, self.journal.durable_commit
        clock = self.tokens.token(self.now_s)
        for peer, term, message in held:
            if term != core.term:
                continue
            if type(message) is AppendReply:
                index = message.index
                if message.success and index > self.journal.durable_index:
                    index, self._partial_reply = self.journal.durable_index, (peer, term, message)
                message = AppendReply(
                    message.term,
                    message.seq,
                    message.success,
                    index,
                    message.hint_term,
                    core.applied_index,
                    commit_durable,
                    not self.full,
                    not self.reserve_used,
                    clock,
                )
            elif type(message) is SnapshotReply and message.done and message.index > self.journal.durable_index:
                self.held.append((peer, term, message))  # it acknowledges the log up to that index
                continue
            self.transport.send(peer, message)

    def acknowledge_synced_entries(self) -> None:
        """Queue the last append reply again if it left out entries that a background sync has now made durable."""
        if self._partial_reply is not None:
            self.held.append(self._partial_reply)
            self._partial_reply = None

    def discard_held_messages(self) -> None:
        """Discard the messages that `send_after_sync` has queued, because the journal could not be synced."""
        self.held.clear()

    def update_free_space_flags(self) -> None:
        """Recompute whether the journal has space for another `burst_bytes` of entries.

        `full` is set if they do not fit without the journal's disk reserve, and `reserve_used` if they do not fit even
        with the reserve.
        """
        if self.journal.fits_current_segment(self.burst_bytes):
            self.full = self.reserve_used = False
        else:
            self.full = not self.journal.has_room(self.burst_bytes)
            self.reserve_used = not self.journal.fits_with_reserve(self.burst_bytes)

    def count_dropped_message(self) -> None:
        """Count a peer message that was dropped as stale or malformed."""
        self.dropped_total += 1
