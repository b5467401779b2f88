"""Applying committed entries in slices, so that a long backlog never keeps a node from answering its peers."""

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.core import REGULAR_ENTRY
from kvstore.raft.interfaces import Host
from kvstore.raft.proposals import PendingProposals
from kvstore.util.clock import Clock


class Applier:
    """Applies committed entries to the state machine (`Host`). An exception from it stops the node."""

    def __init__(self, context: Context, clock: Clock, host: Host, pending: PendingProposals) -> None:
        self._context = context
        self._clock = clock
        self._host = host
        self._pending = pending

    def apply_slice(self) -> None:
        """Apply the next committed entries, up to a limit on their number and on the time spent."""
        core, host = self._context.core, self._host
        first, last = (
            core.applied_index + 1,
            min(core.commit_index, core.applied_index + limits.APPLY_SLICE_ENTRIES_MAX),
        )
        if last < first:
            return
        until = self._clock.monotonic() + limits.APPLY_SLICE_S_MAX if last > first else 0.0
        for command, index, term in self._context.journal.log.read(first, last + 1 - first):
            result = None
            if command[:1] == REGULAR_ENTRY:
                result = host.apply(index, term, command[1:])
            else:
                host.skip(index, term)
            core.applied_index = index
            self._pending.on_applied(index, term, result)
            if index < last and self._clock.monotonic() > until:
                break
        host.on_applied(core.applied_index)
