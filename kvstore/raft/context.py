"""The settings and state shared by the components of a Raft node."""

from typing import Final, NamedTuple

import msgspec

from kvstore import limits
from kvstore.raft import rules
from kvstore.raft.core import Core
from kvstore.raft.staleness import TokenClock
from kvstore.storage.journal import Journal
from kvstore.storage.snapshots import SnapshotStore
from kvstore.storage.sync_latency import SyncLatency
from kvstore.telemetry.protocol_trace import Trace, untraced
from kvstore.transport.interfaces import Transport
from kvstore.transport.messages import AppendReply, Message, SnapshotReply

# The messages that a node keeps until its term is durable. Raft tolerates the loss of further ones.
HELD_MESSAGES_MAX: Final = 10_000


class RaftSettings(NamedTuple):
    """The Raft settings of one node. They never affect the result of applying an entry.

    Times are in seconds, sizes in bytes. `bootstrap_incomplete` lets a new cluster hold its first election while some
    founders are missing. `lean_steps` enables the fast path of `kvstore.raft.step`; it is turned off only to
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


class HeldMessage(msgspec.Struct, frozen=True):
    """A message for `peer` that waits until the state of `term` on which it depends is durable."""

    peer: str
    term: int
    message: Message


class Context:
    """The settings and mutable state that the components of one Raft node share.

    `now_s` is the monotonic time, read at the start of each Raft step. `identity` is that of the data directory.
    `has_joined` is true unless the directory is one of those with which the cluster was founded or restored.
    """

    def __init__(
        self,
        name: str,
        settings: RaftSettings,
        journal: Journal,
        snapshots: SnapshotStore,
        *,
        identity: str,
        has_joined: bool,
    ) -> None:
        self.name = name
        self.identity = identity
        self.has_joined = has_joined
        self.settings = settings
        self.journal = journal
        self.snapshots = snapshots

        self.transport: Transport  # set when the member starts
        self.core: Core
        self.tokens: TokenClock

        self.now_s = 0.0
        self.dropped_total = 0
        self.trace: Trace = untraced

        self.full = False  # for this and the next, see `update_free_space_flags`
        self.reserve_used = False
        self.stalled = False  # the journal cannot be synced for lack of space
        self.stopped = False
        # A burst is the size of the largest entry, but at most a quarter of a segment.
        self.burst_bytes = min(limits.ENTRY_BYTES_MAX, journal.segment_bytes // 4)

        self.syncs = SyncLatency()
        self.held: list[HeldMessage] = []  # see `send_after_sync`
        self._partial_reply: HeldMessage | None = None  # the last reply that acknowledged less than was received

    @property
    def voters(self) -> tuple[str, ...]:
        """Names of the voters of the configuration in effect."""
        return self.journal.configuration.voters

    @property
    def is_listed(self) -> bool:
        """Whether the configuration in effect lists this data directory, and not merely its name (M7)."""
        own = self.journal.configuration.member(self.name)
        if own is None:
            return False
        if own.is_unregistered_founder:
            return not self.has_joined
        return own.identity == self.identity

    @property
    def is_electable(self) -> bool:
        """Whether the configuration in effect lists this data directory as a voter (M4, M7)."""
        return self.name in self.voters and self.is_listed

    @property
    def others(self) -> list[str]:
        """Names of all other members, including learners."""
        return [name for name in self.journal.configuration.names if name != self.name]

    @property
    def sync_may_be_slow(self) -> bool:
        """Whether waiting for a sync could delay a heartbeat: the last one did, or a large snapshot is written."""
        return self.syncs.last_s > self.settings.heartbeat_s or self.snapshots.writes_large_snapshot

    def has_committed_in(self, term: int) -> bool:
        """Whether an entry of the present `term` is committed. Until then, the commit index may miss some writes."""
        return rules.has_committed_in_term(rules.term_at(self.journal.entries, self.core.commit_index), term)

    def is_sync_backlog(self, durable: int, last: int) -> bool:
        """Whether the entries after `durable`, up to `last`, are more than a member may hold unsynced."""
        if last <= durable:
            return False
        return self.journal.bytes_since(durable) - self.journal.bytes_since(last) > limits.LOG_UNSYNCED_BYTES_MAX

    def priority_of(self, name: str) -> int:
        """The `leader_priority` of the member `name`, or -1 (lower than any priority) if it is not connected."""
        peer = self.transport.peer(name)
        return -1 if peer is None else peer.priority

    def send(self, peer: str, message: Message) -> None:
        """Send `message` immediately. Use this only if the message does not depend on state that is not yet on disk."""
        self.transport.send(peer, message)

    def send_after_sync(self, peer: str, message: Message) -> None:
        """Queue `message` until the journal is synced. It is dropped if the term changes first."""
        self.held.append(HeldMessage(peer, self.core.term, message))

    def send_held_messages(self) -> None:
        """Send the messages that `send_after_sync` has queued, as far as what they promise is durable."""
        if not self.held:
            return
        journal = self.journal
        if not journal.is_term_durable:
            # After a crash this node could vote again in the same term, or follow a deposed leader.
            del self.held[HELD_MESSAGES_MAX:]  # on a hung disk, every heartbeat adds a reply
            return

        waiting = self.held
        self.held = []
        for position, held in enumerate(waiting):
            if held.term != self.core.term:
                continue  # a later leader may have replaced the entries that it acknowledges

            message = held.message
            if type(message) is AppendReply:
                is_synced = message.index <= journal.durable_index and message.commit_durable <= journal.durable_commit
                if message.success and not is_synced:
                    if self._sync_ends_soon():
                        self.held += waiting[position:]  # the leader relies on the order of replies
                        return
                    # The leader must not take a slow disk for a lost follower. It gets another reply after the sync.
                    self._partial_reply = held
                message = self._with_durable_state(message)
            elif type(message) is SnapshotReply and message.done and message.index > journal.durable_index:
                self.held.append(held)  # it acknowledges the log up to that index
                continue
            self.transport.send(held.peer, message)

    def _sync_ends_soon(self) -> bool:
        """Whether a sync is running, and is expected to take less than a heartbeat interval."""
        if not self.journal.background_sync or self.sync_may_be_slow:
            return False
        return self.syncs.running_s(self.now_s) < self.settings.heartbeat_s

    def _with_durable_state(self, reply: AppendReply) -> AppendReply:
        """The held `reply` as it can be sent now."""
        durable_index = self.journal.durable_index

        # The leader commits what a majority acknowledges. An entry that is only in memory must not count for that, or a
        # power loss could take a committed write with it.
        index = reply.index
        if reply.success and index > durable_index:
            index = durable_index

        # The leader takes entries that are applied but not synced for a slow disk (`Progress.syncs_promptly`). So they
        # are not reported while their sync is about to end.
        applied = self.core.applied_index
        if applied > durable_index and self._sync_ends_soon():
            applied = durable_index

        return AppendReply(
            term=reply.term,
            seq=reply.seq,
            success=reply.success,
            index=index,
            hint_term=reply.hint_term,
            applied=applied,
            commit_durable=self.journal.durable_commit,
            room=not self.full,
            reserve=not self.reserve_used,
            clock=self.tokens.token(self.now_s),
        )

    def acknowledge_synced_entries(self) -> None:
        """Queue the last append reply again if it was sent before the sync that has now ended."""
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
            self.full = False
            self.reserve_used = False
        else:
            self.full = not self.journal.has_room(self.burst_bytes)
            self.reserve_used = not self.journal.fits_with_reserve(self.burst_bytes)

    def count_dropped_message(self) -> None:
        """Count a peer message that was dropped as stale or malformed."""
        self.dropped_total += 1
