"""When the leader sends the commit index to its followers, which apply an entry only once they know of its commit.

Every append carries the commit index. If no entry follows a commit, the leader sends a *commit notice*: an empty append
to which the follower does not reply. If a notice is lost or rejected, the next append makes up for it.

A notice after each commit would add a message to each write. So under load the commit index waits for the next entry,
and a notice is sent only if none comes in time. It does not wait if a client may be waiting for it: for a write at
level ALL, or for a read or a forwarded write at a follower.

The batches of `thrifty` depend on the same gaps between entries, so `plan` also extends and ends them.
"""

from typing import Final

from kvstore.raft.context import Context
from kvstore.raft.progress import Progress
from kvstore.raft.staleness import UNKNOWN_MAJORITY_AGE_US
from kvstore.raft.thrifty import ThriftyReplication
from kvstore.raft.tracker import ProgressTracker
from kvstore.transport.messages import NO_MESSAGE, Append

# While entries follow each other within this time, a new commit index waits that long to travel with the next one.
COMMIT_DELAY_S_MAX: Final = 0.01
# No entries are deferred for a follower for this time after a request from its clients.
FOLLOWER_HAS_CLIENTS_S: Final = 0.2

_NEVER: Final = float("inf")
_AT_ONCE: Final = 0.0  # a deadline that has always passed
_LONG_AGO: Final = float("-inf")


class CommitNotices:
    """Schedules and sends the commit notices of one term."""

    def __init__(self, context: Context, tracker: ProgressTracker, thrifty: ThriftyReplication) -> None:
        self._context = context
        self._tracker = tracker
        self._thrifty = thrifty
        self._term = context.core.term

        self.due_at = _NEVER
        """When the commit index must be sent, even without entries."""
        self._sent_commit = 0

        # How closely entries follow each other.
        self._last_index = context.journal.last_index
        self._appended_s = _LONG_AGO
        self._append_gap_s = _NEVER  # the time between the last two steps that appended entries

    # -- when

    def plan(self, is_heartbeat_due: bool, level_all_waits: bool) -> bool:
        """Whether this step must send the commit index, even without entries. If it can wait, set its deadline."""
        context = self._context
        now_s = context.now_s
        last_index = context.journal.log.last_index
        has_new_entries = last_index > self._last_index
        if has_new_entries:
            self._append_gap_s = now_s - self._appended_s
            self._appended_s = now_s
            self._last_index = last_index

        is_due = self.due_at < now_s or self._thrifty.batch_at < now_s
        if context.core.commit_index > self._sent_commit:
            if level_all_waits or self._append_gap_s >= COMMIT_DELAY_S_MAX:
                is_due = True
            elif self.due_at == _NEVER:
                self.due_at = now_s + COMMIT_DELAY_S_MAX

        if is_due or is_heartbeat_due:
            self.mark_sent()
            self._thrifty.end_batch()
        elif level_all_waits:
            self._thrifty.end_batch()  # deferring entries for any voter would delay these writes
        elif has_new_entries:
            self._thrifty.on_append(self._append_gap_s)
        return is_due

    def mark_sent(self) -> None:
        """Record that the current commit index leaves in this step, so that it needs no deadline."""
        self._sent_commit = self._context.core.commit_index
        self.due_at = _NEVER

    def make_due(self) -> None:
        """Have the next step send the commit index."""
        self.due_at = _AT_ONCE

    def on_waiting_clients(self, peer: str | None) -> bool:
        """Stop deferring anything for `peer` (None: for any follower), whose clients wait for the commit index.

        Returns True if that takes a Raft step: to end a batch, or to send a new commit index to all followers.
        """
        needs_step = peer is None and self._context.core.commit_index > self._sent_commit
        for name, progress in self._tracker.followers:
            if peer in (name, None):
                needs_step = needs_step or self._thrifty.defers_commit(progress)
                progress.has_clients_until_s = self._context.now_s + FOLLOWER_HAS_CLIENTS_S

        if needs_step:
            self.make_due()
        return needs_step

    # -- to whom, and how

    def is_owed(self, peer: str, progress: Progress) -> bool:
        """Whether `peer` has not been sent the current commit index, and could accept it now."""
        context = self._context
        if progress.commit_sent >= context.core.commit_index or context.transport.peer(peer) is None:
            return False

        needs_snapshot = progress.snapshot is not None or context.journal.log.term_at(progress.next - 1) is None
        return not needs_snapshot

    def send(self, peer: str, progress: Progress) -> None:
        """Send `peer` the commit notice that it is owed."""
        context = self._context
        prev_index = progress.next - 1
        prev_term = context.journal.log.term_at(prev_index)
        assert prev_term is not None

        progress.commit_sent = context.core.commit_index
        notice = Append(
            term=self._term,
            seq=NO_MESSAGE,
            prev_index=prev_index,
            prev_term=prev_term,
            commit_index=progress.commit_sent,
            sync_commit=False,
            reserve=False,
            entries=[],
            echo=0,
            majority_age_us=UNKNOWN_MAJORITY_AGE_US,
        )
        context.send(peer, notice)
