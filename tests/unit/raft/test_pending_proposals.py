"""Each pending proposal is resolved exactly once."""

from typing import Any

from kvstore.errors import DeadlineExceeded, KvError
from kvstore.raft.proposals import PendingProposals


def test_replaced_proposal_gets_unknown_outcome() -> None:
    """The node led, lost its entry at this index, and leads again."""
    pending = PendingProposals()
    outcomes: list[tuple[str, Any, KvError | None]] = []
    pending.add(5, 1, lambda result, _index, error: outcomes.append(("first", result, error)))
    pending.add(5, 3, lambda result, _index, error: outcomes.append(("second", result, error)))
    pending.on_applied(5, 3, "done")
    pending.resolve()
    assert [name for name, _, _ in outcomes] == ["first", "second"]
    assert isinstance(outcomes[0][2], DeadlineExceeded)
    assert outcomes[0][2].outcome == "unknown"
    assert outcomes[1][1:] == ("done", None)
