"""The life of a proposal: appended, synced, applied."""

from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore import limits, write_failures
from kvstore.errors import KvError
from kvstore.raft.context import Context
from kvstore.raft.core import REGULAR
from kvstore.raft.interfaces import Host, ProposalDone
from kvstore.raft.leader import Leadership
from kvstore.storage.disk import DiskExecutor
from kvstore.transport.messages import AppendReply
from kvstore.util.clock import Clock
from kvstore.write_failures import WriteFailure

# Proposals that this node has appended and whose outcome is not known yet, by log index.
#
# A proposal is committed if an entry of its term is applied at its index, and can never be if one of another term is.
# If neither happens for a while after leadership was lost, its outcome is unknown.


class PendingProposals:
    """Each proposal is completed once. `answers` are gathered while a step runs and given at its end (`resolve`)."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[int, ProposalDone]] = {}
        self.answers: list[tuple[ProposalDone, Any, int, KvError | None]] = []

    def add(self, index: int, term: int, done: ProposalDone) -> None:
        """A proposal was appended at `index` in `term`."""
        if index in self._open:  # an earlier leadership's entry at this index was overwritten
            self.unknown(write_failures.OVERWRITTEN, but_term=term, up_to=index)
        self._open[index] = (term, done)

    def applied(self, index: int, term: int, result: Any) -> None:
        """The entry of `term` at `index` was applied."""
        waiting = self._open.pop(index, None)
        if waiting is None:
            return
        proposed_in, done = waiting
        if proposed_in == term:
            self.answers.append((done, result, index, None))
        else:
            self.answers.append((done, None, index, write_failures.error(write_failures.REPLACED)))

    def unknown(self, fate: WriteFailure, *, but_term: int | None = None, up_to: int | None = None) -> None:
        """Fail open proposals with `fate`, except those of `but_term` and those above index `up_to`."""
        for index, (proposed_in, _) in list(self._open.items()):
            if proposed_in != but_term and (up_to is None or index <= up_to):
                _, done = self._open.pop(index)
                self.refuse(done, write_failures.error(fate))

    def refuse(self, done: ProposalDone, error: KvError) -> None:
        """Call `done` with `error` at the end of the step."""
        self.answers.append((done, None, 0, error))

    def later(self, answer: Callable[[], None]) -> None:
        """Another callback for the end of the step."""
        self.answers.append((lambda *_: answer(), None, 0, None))

    def resolve(self) -> None:
        """Complete the proposals whose outcome is known by now."""
        answers, self.answers = self.answers, []
        for done, result, index, error in answers:
            done(result, index, error)


# Admission of proposals to the leader's log when disks are nearly full.
#
# A put is accepted while a majority has room without its reserve; a delete while a majority has room in the reserve.
# Two bounds keep accepted entries from filling the disks:
#
# - The uncommitted entries never exceed what a follower that reported room can still store, including part of its
#   reserve. So a burst never gets stuck at a follower and blocks all later deletes.
# - While a majority has no room, only one burst of deletes is in flight, no larger than the reserves that were reported
#   free. So the log never ends in entries that cannot be committed, which would block a new leader's no-op and with it
#   every read.


class Appender:
    """Takes proposals from the host and appends them, as many as the disks of a majority can take. `requested`: the
    host has proposals that were not taken yet.
    """

    def __init__(self, context: Context, host: Host, pending: PendingProposals) -> None:
        self._context = context
        self._host = host
        self._pending = pending
        self.requested = False

    def take(self, lead: Leadership) -> bool:
        """Append the waiting proposals. False if this node is full but a majority is not, so another should lead."""
        context = self._context
        if context.full or context.reserve_used or not context.journal.ample(context.burst_bytes):
            context.check_room()
        full = lead.storage_full
        if context.full and not full:
            return False
        uncommitted = context.journal.bytes_since(context.core.commit_index)
        if not full:
            if uncommitted < context.burst_bytes:
                self._append(full=False, bytes_max=limits.STEP_BYTES_MAX)
        elif lead.reserve_used or context.reserve_used:
            self._append(full=True, bytes_max=0)
        elif not uncommitted:
            self._append(full=True, bytes_max=context.burst_bytes)
        return True

    def _append(self, *, full: bool, bytes_max: int) -> None:
        core, journal = self._context.core, self._context.journal
        index, size = journal.entries[-1][1], 0
        self.requested = False
        for command, done in self._host.proposals(full=full):
            size += len(command)
            if full and (size > bytes_max or not journal.fits(len(REGULAR) + len(command))):
                refusal = write_failures.error(
                    write_failures.STORAGE_FULL,
                    "the disks of a majority are full, and what is kept for deletes is used up",
                )
                self._pending.refuse(done, refusal)
                continue
            index += 1
            journal.append(REGULAR + command, index, core.term)
            self._pending.add(index, core.term, done)


# The journal is synced either inline in the step or in the background. A leader syncs entries in the background because
# its followers write at the same time. On a slow disk a follower does too, so that it keeps responding to heartbeats
# and reads; on a fast one, handing the sync to a thread would cost more than it saves.


class JournalSync:
    """`took` receives the duration of each sync in seconds; `synced` is called when one that may let this member commit
    or acknowledge entries has ended, or has failed.
    """

    def __init__(
        self,
        context: Context,
        clock: Clock,
        executor: DiskExecutor,
        took: Callable[[float], None],
        synced: Callable[[], None],
    ) -> None:
        self._context = context
        self._clock = clock
        self._executor = executor
        self._took = took
        self._synced = synced

    def sync(self, lead: Leadership | None, *, commit_too: bool, waited_for: bool) -> None:
        """Sync the buffered records, or start a background sync.

        `commit_too`: sync even if only the commit index has changed. `waited_for`: be durable on return. Raises
        StorageFull, and JournalFailed, also for an earlier background sync.
        """
        journal = self._context.journal
        if journal.failed:
            journal.check()
        force = commit_too and journal.commit_index > journal.durable_commit
        if not waited_for and self._may_sync_in_background(lead, force):
            if (journal.dirty or force) and not journal.background_sync:
                began = self._clock.monotonic()
                journal.sync_in_background(self._executor, partial(self._ended, began))
                self._context.disk.syncing_since_s = began
        elif journal.dirty or force or journal.background_sync:
            began = self._clock.monotonic()
            # The reserve is for records accepted on a full disk: votes, terms, and entries that free space.
            journal.sync(force_commit=force, reserve=True)
            self._measure(began)
            if lead is not None and not lead.peers:
                self._synced()  # the only voter commits by its own fsync, at the next step

    def _may_sync_in_background(self, lead: Leadership | None, force: bool) -> bool:
        """Whether the sync may run in the background: only entries are buffered, and no held message needs it."""
        context = self._context
        if not context.journal.only_entries:
            return False
        if lead is not None:
            return bool(lead.peers) and not context.held and (context.disk.slow or not force)
        return context.disk.slow and all(type(message) is AppendReply for _, _, message in context.held)

    def _ended(self, began: float) -> None:
        self._context.disk.syncing_since_s = None
        self._measure(began)
        self._context.acknowledge_rest()
        self._synced()

    def _measure(self, began: float) -> None:
        ended = self._clock.monotonic()
        self._context.disk.observe(began, ended)
        self._took(ended - began)


# Applying committed entries in slices, so that a long backlog never keeps a node from answering its peers.


class Applier:
    """Applies committed entries to the host. An exception from the host propagates and stops the node."""

    def __init__(self, context: Context, clock: Clock, host: Host, pending: PendingProposals) -> None:
        self._context = context
        self._clock = clock
        self._host = host
        self._pending = pending

    def slice(self) -> None:
        """Apply a slice of the committed entries, bounded in count and time."""
        core, host, entries = self._context.core, self._host, self._context.journal.entries
        first, last = (
            core.applied_index + 1,
            min(core.commit_index, core.applied_index + limits.APPLY_SLICE_ENTRIES_MAX),
        )
        if last < first:
            return
        until = self._clock.monotonic() + limits.APPLY_SLICE_S_MAX if last > first else 0.0
        base = entries[0][1]
        for command, index, term in entries[first - base : last + 1 - base]:
            result = None
            if command[:1] == REGULAR:
                result = host.apply(index, term, command[1:])
            else:
                host.skip(index, term)
            core.applied_index = index
            self._pending.applied(index, term, result)
            if index < last and self._clock.monotonic() > until:
                break
        host.applied(core.applied_index)
