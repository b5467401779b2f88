"""Applying committed entries in slices, so that a long backlog never keeps a node from answering its peers."""

from typing import Final

from kvstore import limits
from kvstore.raft.context import Context
from kvstore.raft.interfaces import Host
from kvstore.raft.proposals import PendingProposals
from kvstore.storage.entry import REGULAR_ENTRY
from kvstore.util.clock import Clock

# A request takes several turns of the event loop from its socket to the leader. If a long entry ran in each of them,
# the renewal of a lease would come too late. So a pause follows a long slice, until the first of two bounds.
_LONG_SLICE_S_MIN: Final = 0.1
_PAUSE_STEPS_MAX: Final = 16
_PAUSE_S_MAX: Final = 0.05


class Applier:
    """Applies committed entries to the state machine (`Host`). An exception from it stops the node."""

    def __init__(self, context: Context, clock: Clock, host: Host, pending: PendingProposals) -> None:
        self._context = context
        self._clock = clock
        self._host = host
        self._pending = pending
        self._pause_steps = 0
        self._pause_until_s = 0.0

    def apply_slice(self) -> None:
        """Apply the next committed entries, up to a limit on their number and on the time spent; none in a pause."""
        core = self._context.core
        host = self._host
        first = core.applied_index + 1
        last = min(core.commit_index, core.applied_index + limits.APPLY_SLICE_ENTRIES_MAX)
        if last < first:
            return

        began_s = self._clock.monotonic()
        now_s = began_s
        if self._pause_steps and began_s < self._pause_until_s:
            self._pause_steps -= 1
            return

        for command, index, term in self._context.journal.log.read(first, last + 1 - first):
            result = None
            if command[:1] == REGULAR_ENTRY:
                result = host.apply(index, term, command[1:])
            else:
                host.skip(index, term)
                self._pending.on_term_applied(term)  # each term begins with a no-op
            core.applied_index = index
            self._pending.on_applied(index, term, result)
            now_s = self._clock.monotonic()
            if now_s > began_s + limits.APPLY_SLICE_S_MAX:
                break

        if now_s - began_s >= _LONG_SLICE_S_MIN:
            self._pause_steps = _PAUSE_STEPS_MAX
            self._pause_until_s = now_s + _PAUSE_S_MAX
        host.on_applied(core.applied_index)
