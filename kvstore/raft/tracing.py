"""Records a node's Raft role changes (follower, candidate, leader) in the protocol trace."""

from kvstore.raft.core import FOLLOWER, LEADER, ROLE_NAMES
from kvstore.telemetry.protocol_trace import Trace

RoleState = tuple[int, int, str | None]
"""Role, term, leader."""


def trace_role_change(trace: Trace, before: RoleState, now: RoleState) -> None:
    """Record a change of role, term or leader in the protocol trace.

    The only voter of a cluster goes straight from follower to leader; an election event is recorded for it as well.
    """
    role, term, leader = now
    began = role != FOLLOWER and (term != before[1] or before[0] == FOLLOWER)
    if began:
        trace("election", term=term)
    if role == LEADER and (began or before[0] != LEADER):
        trace("leads", term=term)
    trace("role", role=ROLE_NAMES[role], term=term, leader=leader)


def end_of_leadership_reason(
    *, stopped: bool, cannot_commit: bool, handed_over: bool, outdated: bool, no_room: bool
) -> str:
    """The reason to record in the trace for the end of a leadership.

    The first true argument decides. If all are false, the reason is "no_majority".
    """
    if stopped:
        return "stopped"
    if cannot_commit:
        return "cannot_commit"
    if handed_over:
        return "handed_over"
    if outdated:
        return "higher_term"
    return "no_room" if no_room else "no_majority"
