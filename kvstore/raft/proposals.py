"""Tracks the proposals that this node has appended to its log until their outcome is known.

A proposal has succeeded if the entry that is applied at its index has the term in which it was proposed. If that entry
has another term, or an earlier entry has a later one, another leader has replaced the proposal. If neither is known for
some time after this node lost its leadership, the outcome is reported as unknown.
"""

from collections.abc import Callable
from typing import Any

from kvstore import write_failures
from kvstore.errors import KvError
from kvstore.raft.interfaces import ProposalCallback
from kvstore.write_failures import WriteFailure


class PendingProposals:
    """Holds the callback of each appended proposal, and calls it exactly once with the outcome.

    Outcomes are collected in `completions` during a Raft step. `resolve` runs the callbacks at the end of the step.
    """

    def __init__(self) -> None:
        self._open: dict[int, tuple[int, ProposalCallback]] = {}  # by log index: the term and the callback
        self.completions: list[tuple[ProposalCallback, Any, int, KvError | None]] = []  # callbacks with their arguments

    def add(self, index: int, term: int, done: ProposalCallback) -> None:
        """Register the callback `done` of a proposal that was appended at `index` in `term`."""
        if index in self._open:  # an earlier leadership's entry at this index was overwritten
            self.fail_with_unknown_outcome(write_failures.OVERWRITTEN, but_term=term, up_to=index)
        self._open[index] = (term, done)

    def on_applied(self, index: int, term: int, result: Any) -> None:
        """Record the outcome of the proposal at `index`, if any, now that an entry of `term` was applied there."""
        waiting = self._open.pop(index, None)
        if waiting is None:
            return
        proposal_term, done = waiting
        if proposal_term == term:
            self.completions.append((done, result, index, None))
        else:
            # A later leader has put another entry at this index, and `result` belongs to that.
            self.completions.append((done, None, index, write_failures.error(write_failures.REPLACED)))

    def on_term_applied(self, term: int) -> None:
        """Fail the proposals of terms before `term`, whose first entry is applied: terms never fall along the log."""
        for index, (proposal_term, done) in list(self._open.items()):
            if proposal_term < term:
                del self._open[index]
                self.refuse(done, write_failures.error(write_failures.REPLACED))

    def fail_with_unknown_outcome(
        self, failure: WriteFailure, *, but_term: int | None = None, up_to: int | None = None
    ) -> None:
        """Fail the pending proposals with `failure`, because their outcome cannot be determined.

        Proposals made in the term `but_term`, or at an index above `up_to`, stay pending.
        """
        for index, (proposal_term, done) in list(self._open.items()):
            if proposal_term == but_term:
                continue
            if up_to is not None and index > up_to:
                continue
            del self._open[index]
            self.refuse(done, write_failures.error(failure))

    def refuse(self, done: ProposalCallback, error: KvError) -> None:
        """Call `done` with `error` at the end of the step."""
        self.completions.append((done, None, 0, error))

    def defer(self, callback: Callable[[], None]) -> None:
        """Run `callback` at the end of the step."""
        self.completions.append((lambda *_: callback(), None, 0, None))

    def resolve(self) -> None:
        """Complete the proposals whose outcome is known by now."""
        completions = self.completions
        self.completions = []
        for done, result, index, error in completions:
            done(result, index, error)
