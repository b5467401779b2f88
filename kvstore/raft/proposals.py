"""Proposals that this node has appended and whose outcome is not known yet, by log index.

A proposal is committed if the entry applied at its index has its term. If that entry has another term, it is lost.
If neither happens for a while after leadership was lost, its outcome is unknown.
"""

from collections.abc import Callable
from typing import Any

from kvstore import write_failures
from kvstore.errors import KvError
from kvstore.raft.interfaces import ProposalCallback
from kvstore.write_failures import WriteFailure


class PendingProposals:
    """Completes each proposal exactly once. A step collects `completions`, and `resolve` calls them at its end."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[int, ProposalCallback]] = {}
        self.completions: list[tuple[ProposalCallback, Any, int, KvError | None]] = []

    def add(self, index: int, term: int, done: ProposalCallback) -> None:
        """A proposal was appended at `index` in `term`."""
        if index in self._open:  # an earlier leadership's entry at this index was overwritten
            self.fail_unknown(write_failures.OVERWRITTEN, but_term=term, up_to=index)
        self._open[index] = (term, done)

    def on_applied(self, index: int, term: int, result: Any) -> None:
        """The entry of `term` at `index` was applied."""
        waiting = self._open.pop(index, None)
        if waiting is None:
            return
        proposed_in, done = waiting
        if proposed_in == term:
            self.completions.append((done, result, index, None))
        else:
            self.completions.append((done, None, index, write_failures.error(write_failures.REPLACED)))

    def fail_unknown(self, failure: WriteFailure, *, but_term: int | None = None, up_to: int | None = None) -> None:
        """Fail the open proposals with `failure`. Those of the term `but_term` or above the index `up_to` stay open."""
        for index, (proposed_in, _) in list(self._open.items()):
            if proposed_in != but_term and (up_to is None or index <= up_to):
                _, done = self._open.pop(index)
                self.refuse(done, write_failures.error(failure))

    def refuse(self, done: ProposalCallback, error: KvError) -> None:
        """Call `done` with `error` at the end of the step."""
        self.completions.append((done, None, 0, error))

    def defer(self, callback: Callable[[], None]) -> None:
        """Run `callback` at the end of the step."""
        self.completions.append((lambda *_: callback(), None, 0, None))

    def resolve(self) -> None:
        """Complete the proposals whose outcome is known by now."""
        completions, self.completions = self.completions, []
        for done, result, index, error in completions:
            done(result, index, error)
