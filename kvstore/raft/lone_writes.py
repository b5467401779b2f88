"""An optimization on the leader for a single client that sends one write after the other.

Such writes cannot be batched into one log entry, so each would cost every member a wake-up and a sync. An entry is
*lone* if it and its predecessor were small, and the leader had no other entry or read in progress.

While lone entries follow each other closely, they go at once only to the followers that formed the last majority (in
Paxos: thrifty replication). The others get them in batches, at least once in `LONE_ENTRY_DELAY_S_MAX`. The commit index
travels only with these batches, because applying many entries together costs less.

The last entry of a batch goes to all followers, and those that reply first form the next majority. So a stalled
follower delays only one write, by at most `LONE_ENTRY_DELAY_S_MAX`. Only the timing of appends changes: the commit rule
is the same.
"""

from collections.abc import Iterable
from typing import Final

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.progress import Progress

_NEVER: Final = float("inf")


class LoneWrites:
    """Detects a single sequential writer, and decides which followers get its entries later, in batches."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.batch_at = _NEVER
        """When the deferred entries must be sent; infinity if there are none."""
        self._was_alone = False  # the previous entry; with many clients, single ones are alone by chance
        self._majority: list[Progress] = []
        self._commit_index = 0  # at the end of the previous step
        self._batch_index = 0  # the last entry that was not deferred
        self._batch_s = -_NEVER

    def on_commit(self, index: int, voters: Iterable[Progress]) -> None:
        """Record which followers formed the majority that committed the entry `index`."""
        self._majority = [progress for progress in voters if progress.match >= index]

    def on_step(self, gap_s: float | None, *, reading: bool, urgent: bool) -> None:
        """Update the batching state; call it in each Raft step before messages are sent.

        `gap_s` is the time since the previous entry, or None if this step has appended nothing. `reading` says that
        reads are in progress, `urgent` that every follower needs a message now.
        """
        context = self._context
        command, last, _ = context.journal.entries[-1]
        is_lone = False
        if gap_s is not None:
            is_alone = last == self._commit_index + 1 and len(command) <= limits.LONE_ENTRY_BYTES_MAX and not reading
            is_lone, self._was_alone = is_alone and self._was_alone, is_alone
        self._commit_index = context.core.commit_index
        if urgent:
            self._end_batch(last)
        elif gap_s is not None:
            self.batch_at = self._batch_s + limits.LONE_ENTRY_DELAY_S_MAX
            # The batch leaves with the last entry that is expected before its deadline.
            if not is_lone or context.now_s + gap_s >= self.batch_at:
                self._end_batch(last)

    def _end_batch(self, last: int) -> None:
        self.batch_at, self._batch_index, self._batch_s = _NEVER, last, self._context.now_s

    def defers_commit(self, progress: Progress) -> bool:
        """Whether the leader should wait for the next batch before it sends this follower a new commit index.

        It never waits if the follower has clients of its own, because they may be waiting for the commit index.
        """
        return self.batch_at != _NEVER and progress.has_clients_until_s < self._context.now_s

    def defers_entries(self, progress: Progress) -> bool:
        """Whether the leader should wait for the next batch before it sends this follower new entries.

        It never waits if the follower is needed for a majority, or is catching up.
        """
        return (
            self.defers_commit(progress)
            and progress not in self._majority
            and progress.next > self._batch_index
            and progress.snapshot is None
        )
