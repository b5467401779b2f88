"""Syncs the journal in a background thread, so that a slow or hung disk never stops the event loop.

A leader goes on meanwhile, and syncs in parallel with its followers. On a very fast disk, a follower waits for the
thread, because that costs less CPU than another step. So does the only voter of a cluster. No request is served during
that wait, so both stop waiting as soon as a sync outlasts `SYNC_WAIT_S_MAX`.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.raft.context import Context
from kvstore.raft.leader import Leadership
from kvstore.storage.disk import DiskExecutor
from kvstore.util.clock import Clock

SYNC_WAIT_S_MAX: Final = 0.001


class JournalSync:
    """Runs one sync of the journal at a time.

    `synced` is called after a sync, if another Raft step may be needed to act on it.
    """

    def __init__(self, context: Context, clock: Clock, executor: DiskExecutor, synced: Callable[[], None]) -> None:
        self._context = context
        self._clock = clock
        self._executor = executor
        self._synced = synced
        self._in_step = False  # whether the caller of `sync` is still waiting

    def sync(self, lead: Leadership | None, *, commit_too: bool) -> None:
        """Start a sync of the buffered records, unless one is running.

        With `commit_too`, sync even if only the commit index has changed. Raises StorageFull and JournalFailed; the
        failure may be that of an earlier sync.
        """
        journal = self._context.journal
        if journal.failed:
            journal.check()
        if journal.background_sync:
            return
        is_commit_due = commit_too and journal.commit_index > journal.durable_commit
        if not (journal.dirty or is_commit_due):
            return

        is_disk_fast = self._context.syncs.last_s < SYNC_WAIT_S_MAX
        leads_other_voters = lead is not None and lead.peers
        self._start_background_sync(waits=is_disk_fast and not leads_other_voters)
        if lead is not None and not journal.background_sync:
            self._synced()  # the only voter commits by its own sync, at the next step

    def _start_background_sync(self, *, waits: bool) -> None:
        context = self._context
        began_s = self._clock.monotonic()
        done = partial(self._on_background_sync_done, began_s)
        wait_s = SYNC_WAIT_S_MAX if waits else 0.0

        self._in_step = True
        try:
            # The reserve is for records accepted on a full disk: votes, terms, and entries that free space.
            context.journal.sync_in_background(self._executor, done, wait_s, reserve=True)
        finally:
            self._in_step = False

        if context.journal.background_sync:
            context.syncs.begin(began_s)
        elif context.journal.failed:
            context.journal.check()

    def _on_background_sync_done(self, began: float) -> None:
        self._context.syncs.end(began, self._clock.monotonic())
        self._context.acknowledge_synced_entries()
        if not self._in_step:
            self._synced()
