"""Each pending proposal is resolved exactly once."""

from typing import Any

from kvstore.errors import DeadlineExceeded, KvError
from kvstore.raft.interfaces import ProposalCallback
from kvstore.raft.proposals import PendingProposals


def test_replaced_proposal_gets_unknown_outcome() -> None:
    """The node led, lost its entry at this index, and leads again."""
    pending = PendingProposals()
    outcomes: list[tuple[str, Any, KvError | None]] = []

    def record_as(name: str) -> ProposalCallback:
        return lambda result, _index, error: outcomes.append((name, result, error))

    pending.add(index=5, term=1, done=record_as("first"))
    pending.add(index=5, term=3, done=record_as("second"))
    pending.on_applied(index=5, term=3, result="done")
    pending.resolve()

    (name, _, error), second = outcomes
    assert name == "first"
    assert isinstance(error, DeadlineExceeded)
    assert error.outcome == "unknown"
    assert second == ("second", "done", None)
