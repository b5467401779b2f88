"""Checks rule R17 at the end of a run that had long turns, when no other fault can explain an election or its absence.

1. A long turn of any set of voters causes no election.
2. A leader in a long turn is replaced if it is frozen or killed, or loses its own connections or its reporter's.
"""

import random
from collections.abc import Callable
from typing import Final

from kvjepsen.simulator.checks.history import Violation
from kvstore.testing import SimCluster
from kvstore.testing.busy_reporter import LongTurn

_SETTLE_S: Final = 1.0
_REPLACED_S_MAX: Final = 15.0  # earlier slow syncs may still lengthen the election timeouts


def check_long_turns(cluster: SimCluster, voters: tuple[str, ...]) -> None:
    """Run both checks on a healed cluster. Raises Violation."""
    cluster.run_for(_SETTLE_S)
    leader = cluster.leader()
    if leader is None or len(voters) < 3 or not _is_fully_connected(cluster, voters):
        return

    rng = random.Random(f"{cluster.seed} long turns")
    elections = cluster.invariants.elections_total

    # Check 1: the leader stays.
    turns_s = {name: rng.uniform(0.6, 1.5) for name in rng.sample(voters, rng.randint(1, len(voters)))}
    for name, seconds in turns_s.items():
        LongTurn(cluster, name, seconds)
    cluster.run_for(max(turns_s.values()) + _SETTLE_S)
    if cluster.invariants.elections_total != elections or cluster.leader() != leader:
        raise Violation(f"a long turn has deposed the leader {leader}: that of {', '.join(turns_s)}")

    # Check 2: the leader fails in the middle of a long turn.
    turn = LongTurn(cluster, leader, _REPLACED_S_MAX + _SETTLE_S)
    failures: dict[str, Callable[[], None]] = {
        "is frozen": lambda: cluster.pause(leader),
        "is killed": lambda: cluster.kill(leader),
        "has lost its own connections": turn.disconnect_node,
        "has lost its reporter's connections": turn.disconnect_reporter,
    }
    failure = rng.choice(list(failures))
    until_s = cluster.time.now + _REPLACED_S_MAX

    cluster.run_for(rng.uniform(0.0, _SETTLE_S))
    failures[failure]()
    while cluster.invariants.elections_total == elections:
        if cluster.time.now > until_s:
            raise Violation(f"a failed leader is not replaced: {leader} {failure} during a long turn")
        cluster.run_for(0.1)


def _is_fully_connected(cluster: SimCluster, voters: tuple[str, ...]) -> bool:
    nodes = [cluster.node(name) for name in voters]
    return all(node is not None and not node.engine.unreachable() for node in nodes)
