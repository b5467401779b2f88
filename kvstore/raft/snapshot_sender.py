"""Sends the leader's snapshot to a follower that the log cannot bring up to date (Raft 7, InstallSnapshot).

The snapshot travels in chunks. After a failure, the transfer starts again later, with the snapshot that is newest then.
"""

from kvstore import limits
from kvstore.errors import CorruptData
from kvstore.raft.context import Context
from kvstore.raft.progress import Progress, SnapshotTransfer
from kvstore.raft.tracker import ProgressTracker
from kvstore.transport.messages import SnapshotChunk, SnapshotReply


class SnapshotSender:
    """Begins, continues and ends the transfers of one term. The state of each is in `Progress.snapshot`."""

    def __init__(self, context: Context, tracker: ProgressTracker) -> None:
        self._context = context
        self._tracker = tracker
        self._term = context.core.term

    def send(self, peer: str, progress: Progress) -> None:
        """Send `peer` as many chunks as flow control allows. Begin a transfer if none is in progress."""
        try:
            if progress.snapshot is None:
                self._begin(peer, progress)
            if progress.snapshot is not None:
                self._send_chunks(peer, progress.snapshot)
        except CorruptData, OSError:
            # The snapshot's file may be damaged.
            self._context.snapshots.request_verification()
            self._retry_later(progress)

    def _begin(self, peer: str, progress: Progress) -> None:
        if self._context.now_s < progress.snapshot_retry_at_s:
            return
        opened = self._context.snapshots.open_latest()
        if opened is not None:
            info, file = opened
            progress.snapshot = SnapshotTransfer(info, file, may_not_fit=not progress.room)
            self._context.trace("snapshot_sending", to=peer, index=info.index, bytes=info.size)

    def _send_chunks(self, peer: str, sending: SnapshotTransfer) -> None:
        info = sending.info
        while (chunk := sending.next_chunk()) is not None:
            offset, data = chunk
            self._tracker.seq += 1
            sending.last_seq = self._tracker.seq
            self._context.send(
                peer, SnapshotChunk(self._term, self._tracker.seq, info.index, info.term, offset, info.size, data)
            )

    def on_reply(self, peer: str, message: SnapshotReply) -> None:
        """Handle a follower's reply to a snapshot chunk. Once it has installed the snapshot, resume sending entries."""
        progress = self._tracker.progress.get(peer)
        if progress is None or message.seq < progress.first_connection_seq:
            self._context.count_dropped_message()
            return
        if progress.snapshot is None or progress.snapshot.info.index != message.index:
            self._context.count_dropped_message()  # its offset refers to another file
            return

        progress.last_message_s = self._context.now_s
        progress.last_reply_s = self._context.now_s
        if not message.room:  # its disk is full, or its sync is overdue; the reply does not say which
            self._context.trace("snapshot_refused", to=peer, index=message.index, reason="no_room")
            self._retry_later(progress)
        elif not message.done and message.offset == 0:  # the follower has discarded what it received
            self._context.trace("snapshot_refused", to=peer, index=message.index, reason="discarded")
            self._context.snapshots.request_verification()
            self._retry_later(progress)
        elif not message.done:
            progress.snapshot.on_reply(message.offset)
        else:
            progress.drop_snapshot()
            self._context.trace("snapshot_sent", to=peer, index=message.index)
            progress.snapshots_installed += 1
            progress.advance_match(message.index)
            progress.restart(progress.match + 1, self._tracker.seq + 1)

    def _retry_later(self, progress: Progress) -> None:
        progress.drop_snapshot()
        progress.snapshot_retry_at_s = self._context.now_s + limits.SNAPSHOT_RETRY_S_MIN

    def may_make_room(self, progress: Progress) -> bool:
        """Whether to offer the snapshot to a follower whose disk is full.

        It has no room for the entries up to the deletes that would free its disk. A snapshot replaces its whole log.
        """
        if self._context.now_s < progress.snapshot_retry_at_s:
            return False  # the last offer failed; a full majority may still need it to store deletes in its reserve
        snapshots = self._context.snapshots
        newest = snapshots.latest()
        return newest is not None and newest.index >= progress.next and not snapshots.is_damaged
