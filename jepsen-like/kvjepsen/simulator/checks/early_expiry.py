"""The one case in which the manual lets keys expire early: a downtime, with wrong wall clocks on a majority."""

from collections.abc import Sequence

from kvjepsen.simulator.environment.clocks import JUMP_ACCEPTED_S
from kvjepsen.simulator.faults.wall_clocks import WRONG_CLOCKS
from kvjepsen.simulator.planning.plan import Schedule
from kvstore.model import commands
from kvstore.raft.membership import decode_configuration
from kvstore.storage.entry import CONFIGURATION, REGULAR_ENTRY, LogEntry


def early_expiry_from_s(plan: Schedule, committed: Sequence[LogEntry]) -> float | None:
    """From which virtual time on the faults of `plan` and the log so far let keys expire early; None if never."""
    faults = sorted(fault for fault in plan.faults if fault.kind in WRONG_CLOCKS)
    if not faults or not _has_downtime(committed):
        return None

    voter_sets = [set(plan.founders)]
    for data, _, _ in committed:
        if data[:1] == CONFIGURATION:
            voter_sets.append(set(decode_configuration(data).voters))

    for fault in faults:
        # A node keeps a wrong time for a while after its system time is corrected.
        overlapping = (other for other in faults if other.at_s <= fault.at_s <= other.until_s + 2 * JUMP_ACCEPTED_S)
        wrong = {name for other in overlapping for name in other.nodes}
        if any(2 * len(wrong & voters) > len(voters) for voters in voter_sets):
            return fault.at_s
    return None


def _has_downtime(committed: Sequence[LogEntry]) -> bool:
    """Whether a leader other than the first has reported that no node knew the time."""
    resumed_terms = set()
    for data, _, term in committed:
        if data[:1] == REGULAR_ENTRY and (clock := commands.decode_envelope(data[1:]).clock) and clock.resumed:
            resumed_terms.add(term)
    return len(resumed_terms) > 1
