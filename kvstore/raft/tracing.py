"""Changes of role, as events of the protocol trace."""

from kvstore.raft.core import FOLLOWER, LEADER, ROLE_NAMES
from kvstore.telemetry.protocol_trace import Trace

RoleState = tuple[int, int, str | None]
"""Role, term, leader."""


def trace_change(trace: Trace, before: RoleState, now: RoleState) -> None:
    """Record a change of role in the protocol trace.

    A single voter becomes leader without being seen as a candidate.
    """
    role, term, leader = now
    began = role != FOLLOWER and (term != before[1] or before[0] == FOLLOWER)
    if began:
        trace("election", term=term)
    if role == LEADER and (began or before[0] != LEADER):
        trace("leads", term=term)
    trace("role", role=ROLE_NAMES[role], term=term, leader=leader)


def end_of_leadership_reason(*, stopped: bool, handed_over: bool, outdated: bool, no_room: bool) -> str:
    """Why a leadership ended, for the trace: by the first flag that is set, or else "no_majority"."""
    if stopped:
        return "stopped"
    if handed_over:
        return "handed_over"
    if outdated:
        return "higher_term"
    return "no_room" if no_room else "no_majority"
