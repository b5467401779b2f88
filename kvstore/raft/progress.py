"""A leader's record of one follower: its log, the messages in flight, and its last contact (etcd: tracker.Progress)."""

from collections import deque

from kvstore import limits
from kvstore.storage.disk import File
from kvstore.storage.snapshots import SnapshotInfo
from kvstore.transport.messages import AppendReply


class SnapshotSending:
    """A snapshot on its way to one follower, chunk by chunk, a few ahead of its answers."""

    def __init__(self, info: SnapshotInfo, file: File) -> None:
        self.info = info
        self.file = file
        self.sent = 0
        self.acknowledged = 0
        self.last_seq = 0

    def next_chunk(self) -> tuple[int, bytes] | None:
        """(offset, bytes) to send now, or None while enough is under way."""
        ahead = self.sent - self.acknowledged
        if self.sent >= self.info.size or ahead >= limits.SNAPSHOT_CHUNKS_AHEAD_MAX * limits.SNAPSHOT_CHUNK_BYTES:
            return None
        offset = self.sent
        data = self.file.pread(limits.SNAPSHOT_CHUNK_BYTES, offset)
        self.sent += len(data)
        return offset, data

    def answered(self, offset: int) -> None:
        """The follower holds `offset` bytes; less or more than expected moves the sending there."""
        if offset < self.acknowledged or offset > self.sent:
            self.sent = offset
        self.acknowledged = offset

    def passed_over(self, seq: int) -> None:
        """Message `seq` was answered. Answers come in order: if it was sent after the last chunk, what is not yet
        acknowledged was lost, or its answer was, and is to be sent again.
        """
        if seq > self.last_seq:
            self.sent = self.acknowledged


class Progress:
    """Flow control of one follower (bounded bytes and messages in flight) and how far it has come.

    Three times, from the weakest evidence to the strongest. `heard_s`: when any message last showed that it follows
    this leader, a keepalive included; only for liveness (R10). `contact_s`: when it last responded to an append or a
    chunk. `confirmed_s`: when the last append that it responded to was sent.
    """

    def __init__(self, next_index: int = 1, contact_s: float = float("-inf")) -> None:
        self.match = 0  # the highest index known to be durable there
        self.next = next_index  # to be sent
        self.heard_s = self.contact_s = contact_s
        self.excused_s = contact_s  # `heard_s`, moved forward by the leader's own stalls since then
        self._under_way: deque[tuple[int, int]] = deque()
        self._bytes_under_way = 0
        self._rejects_from = 0
        self._sent_at: deque[tuple[int, float]] = deque(maxlen=limits.IN_FLIGHT_TIMES_MAX)
        self.clock = 0
        self.confirmed_s = float("-inf")
        self.held = 0
        self.applied = 0
        self.commit_durable = 0
        self.commit_sent = 0
        self.room = True
        self.reserve = True
        self.snapshot: SnapshotSending | None = None
        self.snapshot_from_s = 0.0  # when the next may begin
        self.snapshots_installed = 0  # on this connection, since it was last up to date

    @property
    def silent_since_s(self) -> float:
        """The start of its silence, not counting the leader's own stalls (R14)."""
        return max(self.heard_s, self.excused_s)

    def may_send(self) -> bool:
        """Whether another append with entries fits into the bounds."""
        return (
            self._bytes_under_way < limits.IN_FLIGHT_BYTES_MAX and len(self._under_way) < limits.IN_FLIGHT_MESSAGES_MAX
        )

    def sends(self, seq: int, now_s: float, entries: int, size: int) -> None:
        """An append goes out now as message `seq`, with so many `entries`, of `size` bytes."""
        self._sent_at.append((seq, now_s))
        if entries:
            self.next += entries
            self._under_way.append((seq, size))
            self._bytes_under_way += size

    def answered(self, message: AppendReply, now_s: float) -> None:
        """Record a response. Its request, and all before it, are no longer in flight; and when that
        was sent, the follower knew of no later term.
        """
        self.heard_s = self.contact_s = now_s
        seq, under_way, sent_at = message.seq, self._under_way, self._sent_at
        while under_way and under_way[0][0] <= seq:
            self._bytes_under_way -= under_way.popleft()[1]
        while sent_at and sent_at[0][0] <= seq:
            number, sent_s = sent_at.popleft()
            if number == seq and sent_s > self.confirmed_s:
                self.confirmed_s = sent_s
        if message.clock > self.clock:
            self.clock = message.clock
        if message.applied > self.applied:
            self.applied = message.applied
        if message.commit_durable > self.commit_durable:
            self.commit_durable = message.commit_durable
        self.room, self.reserve = message.room, message.reserve
        if message.success:
            self.holds(message.index)

    def holds(self, index: int) -> None:
        """It has the log up to `index`. Neither that nor what is sent next goes back while one process is there."""
        if index > self.match:
            self.match = index
        if index >= self.next:
            self.next = index + 1

    def counts(self, seq: int) -> bool:
        """Whether a rejection of message `seq` is new information: those sent before the last rejection do not
        (R4).
        """
        return seq >= self._rejects_from

    def restart(self, next_index: int, next_seq: int) -> None:
        """Sending starts afresh from `next_index`, with message `next_seq`, after a rejection or a new connection."""
        self.next = next_index
        self._under_way.clear()
        self._bytes_under_way = 0
        self._rejects_from = next_seq

    def reconnected(self, last: int, next_seq: int) -> None:
        """Another process may be at the other end now: its clock is another one, and it reports its progress anew.
        Until then it is sent what follows on what the one before had acknowledged, or on the log's `last` entry.
        """
        self.restart((self.match or last) + 1, next_seq)
        self.held = max(self.held, self.match)
        self.match = self.clock = self.applied = self.commit_durable = self.commit_sent = 0
        self.snapshots_installed = 0
        self._sent_at.clear()

    def drop_snapshot(self) -> None:
        """Give up sending a snapshot."""
        if self.snapshot is not None:
            self.snapshot.file.close()
            self.snapshot = None
