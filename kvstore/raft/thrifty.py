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

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.progress import Progress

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

    def on_step(self, gap_s: float | None, *, urgent: bool) -> None:
        """Update the batching state; call it in each Raft step before messages are sent.

        `gap_s` is the time since the previous entry, or None if this step has appended nothing. `urgent` says that
        every follower needs a message now.
        """
        context = self._context
        command, last, _ = context.journal.entries[-1]
        if urgent:
            self._end_batch(last)
        elif gap_s is not None:
            self.batch_at = self._batch_s + limits.THRIFTY_DELAY_S_MAX
            # The batch leaves with the last entry that is expected before its deadline.
            if len(command) > limits.THRIFTY_ENTRY_BYTES_MAX or context.now_s + gap_s >= self.batch_at:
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
