"""Thrifty replication: the leader sends small entries at once only to as many followers as a majority needs.

Each append costs a follower a wake-up and a sync. So while small entries follow each other closely, they go at once
only to the followers that formed the last majority. The others get them in batches, at least once in
`THRIFTY_DELAY_S_MAX`. The commit index travels only with these batches, because applying many entries together costs
less.

The last entry of a batch goes to all followers, and those that reply first form the next majority. So a stalled
follower delays writes only once, by at most `THRIFTY_DELAY_S_MAX`. Only the timing of appends changes: the commit rule
is the same.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.raft.context import Context
from kvstore.raft.progress import Progress

# The largest entry that is deferred for a follower, and for how long.
THRIFTY_ENTRY_BYTES_MAX: Final = 32 << 10
THRIFTY_DELAY_S_MAX: Final = 0.025

_NEVER: Final = float("inf")


class ThriftyReplication:
    """Decides which followers get new entries and the commit index later, in batches."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.batch_at = _NEVER
        """When the deferred entries must be sent; infinity if there are none."""
        self._majority: list[Progress] = []
        self._batch_index = 0  # the last entry that was not deferred
        self._batch_s = -_NEVER

    def on_commit(self, index: int, voters: Iterable[Progress]) -> None:
        """Record which followers formed the majority that committed the entry `index`."""
        self._majority = [progress for progress in voters if progress.match >= index]

    def on_append(self, gap_s: float) -> None:
        """Add the log's new last entry to the batch, or end the batch. `gap_s` is the time since the previous entry."""
        context = self._context
        self.batch_at = self._batch_s + THRIFTY_DELAY_S_MAX
        is_large = len(context.journal.entries[-1].command) > THRIFTY_ENTRY_BYTES_MAX
        is_last_before_deadline = context.now_s + gap_s >= self.batch_at
        if is_large or is_last_before_deadline:
            self.end_batch()

    def end_batch(self) -> None:
        """Defer nothing in this step."""
        self.batch_at = _NEVER
        self._batch_index = self._context.journal.last_index
        self._batch_s = self._context.now_s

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
