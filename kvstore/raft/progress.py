"""A leader's record of one follower: its log, the messages in flight, and its last contact (etcd: tracker.Progress)."""

from collections import deque
from typing import Final

import msgspec

from kvstore import limits
from kvstore.errors import CorruptData
from kvstore.storage.disk import File
from kvstore.storage.journal_format import CORRUPTION_ADVICE
from kvstore.storage.snapshots import SnapshotInfo
from kvstore.transport.messages import NO_MESSAGE, AppendReply

# A sync is slow if it lasts this much longer than those of the majority.
_SLOW_SYNC_S: Final = 0.3
# The first chunk for a full follower, which may refuse the same snapshot every second for days.
_OFFER_BYTES: Final = 1 << 10


class SnapshotTransfer:
    """A snapshot transfer to one follower, pipelined a few chunks ahead of the acknowledgements."""

    def __init__(self, info: SnapshotInfo, file: File, *, may_not_fit: bool = False) -> None:
        self.info = info
        self.file = file
        self.sent = 0
        """The offset of the next chunk to send; never below `acknowledged`."""
        self.acknowledged = 0
        """The number of bytes that the follower has reported."""
        self.last_seq = 0
        """The sequence number of the last chunk that was sent."""
        self._is_probing = False
        """Whether chunks were lost or refused. Only one is then sent at a time, until the follower accepts it."""
        self._may_not_fit = may_not_fit
        """Whether the follower's disk is full. The first chunk is then only a small offer."""

    def next_chunk(self) -> tuple[int, bytes] | None:
        """The (offset, bytes) to send next; None if all is sent or the window is full. Raises CorruptData, OSError."""
        unacknowledged_bytes = self.sent - self.acknowledged
        is_offer = self._may_not_fit and not self.acknowledged  # see _OFFER_BYTES
        chunk_bytes = _OFFER_BYTES if is_offer else limits.SNAPSHOT_CHUNK_BYTES
        chunks_max = 1 if is_offer or self._is_probing else limits.SNAPSHOT_CHUNKS_AHEAD_MAX
        if self.sent >= self.info.size or unacknowledged_bytes >= chunks_max * chunk_bytes:
            return None

        offset = self.sent
        data = self.file.pread(chunk_bytes, offset)
        if not data:
            raise CorruptData(self.info.path, offset, "the file is truncated", CORRUPTION_ADVICE)
        if offset + len(data) > self.info.size:
            # The follower would drop this chunk without a reply. An encrypted file whose first bytes are damaged also
            # ends up here, because it is read as a plain one.
            raise CorruptData(self.info.path, self.info.size, "the file is longer than it was", CORRUPTION_ADVICE)
        self.sent += len(data)
        return offset, data

    def on_reply(self, offset: int) -> None:
        """Record that the follower has received `offset` bytes of the snapshot.

        If that is less than it acknowledged before, or more than was sent, sending resumes at `offset`.
        """
        if offset < self.acknowledged or offset > self.sent:
            self.sent = offset
        if offset > self.acknowledged:
            self._is_probing = False
        self.acknowledged = offset

    def resend_if_lost(self, seq: int) -> None:
        """Resend the unacknowledged chunks if the follower has answered a message (`seq`) that was sent after them.

        Replies arrive in order, so those chunks or their replies were lost, or the follower's disk was behind.
        """
        if seq > self.last_seq:
            self.sent = self.acknowledged
            self._is_probing = True


class _SentAppend(msgspec.Struct, frozen=True, gc=False):
    """An append that is not answered yet, with the size of its entries in bytes."""

    seq: int
    sent_s: float
    size: int


class Progress:
    """The leader's replication and flow-control state for one follower, during one term.

    Times are monotonic seconds. In the descriptions of the attributes, "it" is the follower.
    """

    def __init__(self, next_index: int = 1, last_reply_s: float = float("-inf")) -> None:
        self.match = 0
        """The highest index known to be durable on the follower. It only rises, until a reconnect resets it to 0."""
        self.next = next_index
        """The next index to send; always above `match`. It advances on sending, and only `restart` lowers it."""
        self._initial_index = next_index - 1
        """The end of the leader's log when it began to track this follower."""

        self.last_message_s = last_reply_s
        """When any message, even a keepalive, last showed that it follows this leader. Used for liveness only."""
        self.last_reply_s = last_reply_s
        """When it last replied to an append or a snapshot chunk; never after `last_message_s`."""
        self.excused_until_s = last_reply_s
        """`last_message_s`, moved forward by the leader's stalls, busy reports and a reconnect; never in the future."""
        self.busy_s = float("-inf")
        """When its latest busy report arrived (R17)."""

        self._in_flight: deque[_SentAppend] = deque()
        """Each unanswered append with entries, oldest first."""
        self._in_flight_bytes = 0
        """The sum of the bytes in `_in_flight`."""
        self._first_valid_seq = 0
        """The first sequence number since the last `restart`; rejections of earlier messages are stale (R4)."""
        self.first_connection_seq = NO_MESSAGE + 1
        """The first sequence number on this connection. Replies to earlier messages may be from an earlier process."""
        self._unanswered: deque[_SentAppend] = deque(maxlen=limits.IN_FLIGHT_TIMES_MAX)
        """The latest unanswered appends, heartbeats included, oldest first."""

        self.clock = 0
        """The highest clock token that it has reported on this connection. Appends echo it (`kvstore.raft.staleness`).
        """
        self.confirmed_s = float("-inf")
        """The send time of the latest append that it answered; it knew no later term then. Never decreases."""

        self.previous_match = 0
        """The highest `match` of earlier connections. A rejection below it reveals lost data, and resets it to 0."""
        self.applied = 0
        """The highest applied index that it has reported on this connection."""
        self._lagging_match = -1
        """The last `match` that was behind `applied`. While `match` stays there, a sync is in progress."""
        self._lagging_since_s = 0.0
        """When a reply first showed `_lagging_match`."""
        self._slow_index = -1
        """The highest index that it had applied during a slow sync. A reconnect keeps it: the disk is the same."""

        self.commit_durable = 0
        """The highest durable commit index that it has reported on this connection; level ALL waits for it."""
        self.commit_sent = 0
        """The last commit index sent on this connection; it is not necessarily acknowledged."""
        self.has_clients_until_s = float("-inf")
        """Until then it counts as having clients of its own, so that no entries are deferred for it."""

        self.room = True
        """Whether, by its last append reply, its disk has room for entries without using the reserve."""
        self.reserve = True
        """Whether, by its last append reply, its disk reserve still has room for deletes."""

        self.snapshot: SnapshotTransfer | None = None
        """The snapshot transfer in progress, which owns an open file. No entries are sent while it is set."""
        self.snapshot_retry_at_s = 0.0
        """The earliest start of the next snapshot transfer, after one has failed."""
        self.snapshots_installed = 0
        """The number of snapshots that it has installed on this connection since it was last up to date."""

    @property
    def silent_since_s(self) -> float:
        """The time of the follower's last message, plus any later time in which either node was busy (R14, R17)."""
        return max(self.last_message_s, self.excused_until_s)

    @property
    def presumed_match(self) -> int:
        """`match`, or a guess until the follower has acknowledged something. It only decides how much log is kept."""
        # 0 means unknown. The guess is the match of earlier connections, or else the log's end when tracking began.
        return self.match or min(self.previous_match or self._initial_index, self.next - 1)

    @property
    def syncs_promptly(self) -> bool:
        """Whether the follower's disk keeps up with the majority. If not, it applies entries before it syncs them."""
        return self.match >= self.applied and not self.last_sync_was_slow

    @property
    def last_sync_was_slow(self) -> bool:
        """Whether the follower has just caught up after a slow sync. Only a further entry can show a recovery."""
        return self.match == self._slow_index

    def may_send(self) -> bool:
        """Whether the flow-control window has room for another append with entries."""
        return (
            self._in_flight_bytes < limits.IN_FLIGHT_BYTES_MAX and len(self._in_flight) < limits.IN_FLIGHT_MESSAGES_MAX
        )

    def on_sent(self, seq: int, now_s: float, entries: int, size: int) -> None:
        """Record that append `seq` is sent now, with `entries` entries of `size` bytes in total."""
        append = _SentAppend(seq, now_s, size)
        self._unanswered.append(append)
        if entries:
            self.next += entries
            self._in_flight.append(append)
            self._in_flight_bytes += size

    def on_reply(self, message: AppendReply, now_s: float) -> None:
        """Record a reply. The request that it answers and all earlier requests are no longer in flight.

        The reply also proves that the follower knew of no later term when the request was sent.
        """
        self.last_message_s = now_s
        self.last_reply_s = now_s

        seq = message.seq
        in_flight = self._in_flight
        unanswered = self._unanswered
        while in_flight and in_flight[0].seq <= seq:
            self._in_flight_bytes -= in_flight.popleft().size
        while unanswered and unanswered[0].seq <= seq:
            append = unanswered.popleft()
            # The time of sending counts. By the time the reply arrives, the follower may have voted in a later term.
            if append.seq == seq and append.sent_s > self.confirmed_s:
                self.confirmed_s = append.sent_s

        if message.clock > self.clock:
            self.clock = message.clock
        if message.applied > self.applied:
            self.applied = message.applied
        if message.commit_durable > self.commit_durable:
            self.commit_durable = message.commit_durable
        self.room = message.room
        self.reserve = message.reserve

        if message.success:
            self.advance_match(message.index)
            if self.match < self.applied:
                self._record_sync_lag(now_s)

    def _record_sync_lag(self, now_s: float) -> None:
        """Time how long `match` stays at one index behind `applied`: that is how long the follower's sync takes."""
        if self.match != self._lagging_match:
            self._lagging_match = self.match
            self._lagging_since_s = now_s
        elif now_s - self._lagging_since_s > _SLOW_SYNC_S:
            self._slow_index = self.applied

    def advance_match(self, index: int) -> None:
        """Record that the follower has the log up to `index`. This never lowers `match` or `next`."""
        if index > self.match:
            self.match = index
        if index >= self.next:
            self.next = index + 1

    def is_current_rejection(self, seq: int) -> bool:
        """Whether a rejection of message `seq` still matters: only if it was sent since the last `restart` (R4)."""
        return seq >= self._first_valid_seq

    def restart(self, next_index: int, next_seq: int) -> None:
        """Resume replication at log index `next_index`, after a rejection or a reconnect.

        `next_seq` is the sequence number of the next message. Earlier messages no longer count as in flight.
        """
        self.next = next_index
        self._in_flight.clear()
        self._in_flight_bytes = 0
        self._first_valid_seq = next_seq

    def reconnected(self, last: int, next_seq: int) -> None:
        """Reset what is known about the follower after a reconnect, because its process may have restarted.

        Sending resumes after the last entry that it acknowledged. If it acknowledged none, sending resumes after
        `last`, the leader's last log index.
        """
        self.restart((self.match or last) + 1, next_seq)
        self.first_connection_seq = next_seq
        self.previous_match = max(self.previous_match, self.match)
        self.match = 0
        self.clock = 0
        self.applied = 0
        self.commit_durable = 0
        self.commit_sent = 0
        self.snapshots_installed = 0
        self._unanswered.clear()

    def drop_snapshot(self) -> None:
        """Abort the snapshot transfer, if there is one, and close its file."""
        if self.snapshot is not None:
            self.snapshot.file.close()
            self.snapshot = None
