"""Guards: asks for what the manual says is refused, and demands the refusal.

Amid faults, hardly any request is sure to be refused: the node that was unreachable may just have returned. So the
guards are tried last, on the healed cluster with all that it has been through, and each arranges its own failure.
"""

from collections import Counter
from contextlib import suppress
from typing import Final

from kvjepsen.simulator.faults.copies import DISK_COPIES
from kvjepsen.simulator.faults.processes import LongTurn
from kvjepsen.simulator.guards import joins, levels, members, writes
from kvjepsen.simulator.guards.scene import Guard, NotArranged, Scene
from kvjepsen.simulator.planning.plan import FAULT_PHASE_S, Schedule
from kvstore.testing import SimCluster

_WITHOUT_FAILURES: Final = (*writes.GUARDS, members.senseless_changes)
_WITH_FAILURES: Final = (*levels.GUARDS, members.removal_of_a_needed_voter, members.transfer_to_a_failed_voter)
# These leave the members changed, or about to change.
_LAST: Final = (
    members.removal_of_an_unreachable_voter,
    members.removal_with_pending_writes,
    members.removed_voter,
    members.two_changes_at_once,
    *joins.GUARDS,
)
GUARDS: Final[dict[str, Guard]] = {guard.__name__: guard for guard in (*_WITHOUT_FAILURES, *_WITH_FAILURES, *_LAST)}

_CALM_FROM_S: Final = FAULT_PHASE_S + 0.2  # until then, a run may move the bound on data


def draw_guards(plan: Schedule) -> tuple[str, ...]:
    """The names of the guards that `plan` tries, in their order."""
    if plan.has_fault(*DISK_COPIES):
        return ()

    rng = plan.random("guards")
    guards: list[Guard] = []
    if not plan.has_random_requests:  # those may have changed any setting
        guards += rng.sample(_WITHOUT_FAILURES, 2)
    if not plan.has_fault(LongTurn.name):  # the check of long turns follows, and needs an undisturbed cluster
        guards += [rng.choice(_WITH_FAILURES), rng.choice(_LAST)]
    return tuple(guard.__name__ for guard in guards)


def try_guards(cluster: SimCluster, plan: Schedule, counts: Counter[str]) -> None:
    """Try the guards of `plan` on the healed cluster, and count the refusals. Raises Violation."""
    for name in plan.guards:
        cluster.run_for(max(_CALM_FROM_S - cluster.time.now, 0.0))
        cluster.note(f"-- guard {name}")
        with suppress(NotArranged):
            GUARDS[name](Scene(cluster, plan.random(f"guard {name}"), counts))
