"""Admission of proposals to the leader's log when disks are nearly full.

Each journal keeps some disk space in reserve. A put is accepted while a majority has room outside that reserve, and a
delete while a majority has room inside it. Two bounds keep accepted entries from filling the disks:

- The uncommitted entries never exceed what a follower that reported room can still store, including part of its
  reserve. Otherwise a burst of entries could get stuck at a follower and block all later deletes.
- While a majority has no room, only one burst of deletes is in flight, no larger than the reserves that were reported
  free. So the log never ends in entries that cannot be committed, which would block a new leader's no-op and with it
  every read.
"""

from kvstore import limits, write_failures
from kvstore.raft.context import Context
from kvstore.raft.interfaces import Host
from kvstore.raft.leader import Leadership
from kvstore.raft.proposals import PendingProposals
from kvstore.storage.entry import REGULAR_ENTRY


class ProposalAppender:
    """Appends the host's proposals to the leader's log, as long as a majority has disk space for them.

    `requested` is true while the host has proposals that are not appended yet.
    """

    def __init__(self, context: Context, host: Host, pending: PendingProposals) -> None:
        self._context = context
        self._host = host
        self._pending = pending
        self.requested = False

    def append_waiting(self, lead: Leadership) -> None:
        """Append the waiting proposals to the log."""
        context = self._context
        if context.full or context.reserve_used or not context.journal.fits_current_segment(context.burst_bytes):
            context.update_free_space_flags()
        is_majority_full = lead.disks.storage_full
        if context.full and not is_majority_full:
            return  # they wait for the next leader (R16)

        uncommitted_bytes = context.journal.bytes_since(context.core.commit_index)
        if not is_majority_full:
            if uncommitted_bytes < context.burst_bytes and not lead.is_own_disk_behind():
                self._append(full=False, bytes_max=limits.STEP_BYTES_MAX)
        elif lead.disks.reserve_used or context.reserve_used:
            self._append(full=True, bytes_max=0)  # refuses every proposal
        elif not uncommitted_bytes:
            self._append(full=True, bytes_max=context.burst_bytes)

    def _append(self, *, full: bool, bytes_max: int) -> None:
        core = self._context.core
        journal = self._context.journal
        index = journal.last_index
        size = 0
        self.requested = False

        for command, done in self._host.proposals(full=full):
            size += len(command)
            if full and not self._fits_reserve(command, size, bytes_max):
                refusal = write_failures.error(
                    write_failures.STORAGE_FULL,
                    "the disks of a majority are full, and their reserve for deletes is used up",
                )
                self._pending.refuse(done, refusal)
                continue
            index += 1
            journal.append(REGULAR_ENTRY + command, index, core.term)
            self._pending.add(index, core.term, done)

    def _fits_reserve(self, command: bytes, burst_bytes: int, burst_bytes_max: int) -> bool:
        if burst_bytes > burst_bytes_max:
            return False  # the followers have reported no more room, and entries that they refuse would block the log
        return self._context.journal.fits_with_reserve(len(REGULAR_ENTRY) + len(command))
