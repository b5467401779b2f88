"""Decides whether the journal is synced on the event loop or in a background thread.

A leader syncs entries in the thread, so that a sync that hangs cannot stop its heartbeats. So does a follower whose
disk is slow, or busy with a large snapshot.

Any other follower waits for its sync, because one reply after it costs less than one before and one after. It waits for
the thread, and only for a heartbeat interval, so that it can still tell its clients if the disk hangs. That costs about
a tenth more CPU time for each append. So while syncs follow each other closely and no client waits for changes, it
syncs on the event loop. If that hangs, the node is frozen, and requests and probes notice by their own timeouts.
"""

from collections.abc import Callable
from functools import partial

from kvstore.raft.context import Context
from kvstore.raft.leader import Leadership
from kvstore.storage.disk import DiskExecutor
from kvstore.transport.messages import AppendReply
from kvstore.util.clock import Clock


class JournalSync:
    """Syncs the journal, either on the event loop or in a background thread.

    `on_duration` receives the duration of each sync in seconds. `synced` is called after each background sync. On the
    only voter of a cluster it is also called after an inline sync, because that sync allows entries to commit.
    """

    def __init__(
        self,
        context: Context,
        clock: Clock,
        executor: DiskExecutor,
        on_duration: Callable[[float], None],
        synced: Callable[[], None],
        has_waiting_clients: Callable[[], bool],
    ) -> None:
        self._context = context
        self._clock = clock
        self._executor = executor
        self._on_duration = on_duration
        self._synced = synced
        self._has_waiting_clients = has_waiting_clients
        self._ended_s = float("-inf")  # the latest sync
        self._in_step = False  # whether the caller of `sync` is still waiting

    def sync(self, lead: Leadership | None, *, commit_too: bool, blocking: bool) -> None:
        """Sync the buffered records, or start a background sync.

        With `commit_too`, sync even if only the commit index has changed. With `blocking`, the records are durable on
        return. Raises StorageFull and JournalFailed; the failure may be that of an earlier background sync.
        """
        journal = self._context.journal
        if journal.failed:
            journal.check()
        if journal.background_sync:
            self._context.disk.observe_running(self._context.now_s)
        force = commit_too and journal.commit_index > journal.durable_commit
        if not blocking and self._may_sync_in_background(lead, force):
            if (journal.dirty or force) and not journal.background_sync:
                self._start_background_sync(waits=lead is None and not self._context.disk.may_be_slow)
        elif journal.dirty or force or journal.background_sync:
            began = self._clock.monotonic()
            # The reserve is for records accepted on a full disk: votes, terms, and entries that free space.
            journal.sync(force_commit=force, reserve=True)
            self._record_duration(began)
            if lead is not None and not lead.peers:
                self._synced()  # the only voter commits by its own fsync, at the next step

    def _may_sync_in_background(self, lead: Leadership | None, force: bool) -> bool:
        """Whether the next sync may run in a background thread.

        That requires that only log entries are buffered, and that no queued message has to wait for the sync.
        """
        context = self._context
        if not context.journal.only_entries:
            return False
        if lead is not None:
            return bool(lead.peers) and not context.held and (not force or context.disk.may_be_slow)
        is_busy = context.now_s - self._ended_s < context.settings.heartbeat_s
        if is_busy and not context.disk.may_be_slow and not self._has_waiting_clients():
            return False
        return all(type(message) is AppendReply for _, _, message in context.held)

    def _start_background_sync(self, *, waits: bool) -> None:
        context, began = self._context, self._clock.monotonic()
        done = partial(self._on_background_sync_done, began)
        self._in_step = True
        try:
            context.journal.sync_in_background(self._executor, done, context.settings.heartbeat_s if waits else 0.0)
        finally:
            self._in_step = False
        if context.journal.background_sync:
            context.disk.syncing_since_s = began
        elif context.journal.failed:
            context.journal.check()

    def _on_background_sync_done(self, began: float) -> None:
        self._context.disk.syncing_since_s = None
        self._record_duration(began)
        self._context.acknowledge_synced_entries()
        if not self._in_step:
            self._synced()

    def _record_duration(self, began: float) -> None:
        ended = self._ended_s = self._clock.monotonic()
        self._context.disk.observe(began, ended)
        self._on_duration(ended - began)
