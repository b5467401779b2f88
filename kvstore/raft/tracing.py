"""Records a node's Raft role changes (follower, candidate, leader) in the protocol trace."""

from typing import NamedTuple

from kvstore.raft.core import FOLLOWER, LEADER, ROLE_NAMES
from kvstore.telemetry.protocol_trace import Trace


class RoleState(NamedTuple):
    """What a node knows about the leadership."""

    role: int
    term: int
    leader: str | None


def trace_role_change(trace: Trace, before: RoleState, now: RoleState) -> None:
    """Record a change of role, term or leader in the protocol trace.

    The only voter of a cluster goes straight from follower to leader; an election event is recorded for it as well.
    """
    is_new_election = now.term != before.term or before.role == FOLLOWER
    if now.role != FOLLOWER and is_new_election:
        trace("election", term=now.term)
    led_this_term = before.role == LEADER and before.term == now.term
    if now.role == LEADER and not led_this_term:
        trace("leads", term=now.term)
    trace("role", role=ROLE_NAMES[now.role], term=now.term, leader=now.leader)
