"""What the simulator's checks expect of a repeated request when an old copy of a data directory loses entries."""

import asyncio
import re

from kvjepsen.mutants.rules import MUTANTS
from kvjepsen.simulator.planning.plan import PUT, Operation, PlannedFault, Schedule
from kvjepsen.simulator.running.run import Run
from kvstore.testing.cluster import silence_logs

# n1 and n3 commit without n2. Then n1 dies and n3 forgets, so n2 and n3 elect a leader that has none of those entries.
# The margins make this independent of the timing of messages.
LOSING_ENTRIES = (
    PlannedFault(at_s=2.0, until_s=6.1, kind="kill", nodes=("n2",)),
    PlannedFault(at_s=2.0, until_s=6.0, kind="old-copy", nodes=("n3",)),
    PlannedFault(at_s=5.9, until_s=12.0, kind="kill", nodes=("n1",)),
)
REPETITION_DELAY_S = 4.0


def repeated_write(faults: tuple[PlannedFault, ...]) -> Run:
    """n1 acknowledges three writes. The last is repeated at n2, where it arrives after a new election."""
    silence_logs()
    write = Operation(
        pause_s=1.0, kind=PUT, key="k0", node="n1", level="quorum", condition=None, size=20, timeout_s=8.0
    )
    writes = (write, write._replace(pause_s=4.0), write._replace(pause_s=0.1, repeat_at="n2"))
    schedule = Schedule(seed=1, tight=False, nodes=("n1", "n2", "n3"), spares=(), faults=faults, clients=(writes,))
    simulation = Run(schedule)
    request = simulation.cluster.request

    async def delayed_request(name, call):
        if name == "n2" and simulation.cluster.time.now < 6.0:
            await asyncio.sleep(REPETITION_DELAY_S)
        return await request(name, call)

    simulation.cluster.request = delayed_request
    return simulation


def test_repetition_may_be_applied_anew_if_the_first_attempt_was_lost():
    simulation = repeated_write(LOSING_ENTRIES)
    assert simulation.execute().problem is None

    (lost,) = simulation.cluster.invariants.lost
    # The value of the repeated write occurs once in the lost entries, and once in the new log.
    for entries in (lost.entries, simulation.cluster.invariants.committed):
        assert sum(b"0.2.xxxx" in command for command, _, _ in entries) == 1


def test_repetition_with_another_result_is_a_violation_if_nothing_was_lost():
    with MUTANTS["keys-without-answers"]():
        assert "for a repetition of" in str(repeated_write(LOSING_ENTRIES[:1]).execute().problem)


def test_events_go_on_in_a_new_stream_after_the_loss():
    schedule = Schedule(
        1, tight=False, nodes=("n1", "n2", "n3"), spares=(), faults=LOSING_ENTRIES, clients=(), events=True
    )
    simulation = Run(schedule)
    assert simulation.execute().problem is None

    (lost,) = simulation.cluster.invariants.lost
    assert any(b"events/0.0/" in command for command, _, _ in lost.entries)
    assert any(re.search(rb"events/[1-9]", command) for command, _, _ in simulation.cluster.invariants.committed)
