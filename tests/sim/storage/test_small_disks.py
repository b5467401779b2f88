"""A cluster whose disks never grow can delete, whoever competes for their space."""

import pytest

from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import ENCRYPTION, SmallDisks
from kvjepsen.simulator.running.run import run
from kvstore.storage.journal import Journal
from tests.support.harness.plans import THREE, plan, problem_of


def plan_with(disks, **fields):
    return plan(nodes=THREE[: len(disks.sizes_mib)], faults=(), small_disks=disks, **fields)


@pytest.mark.parametrize("competitor", ["writers_at_one", "foreign_program"])
@pytest.mark.parametrize(
    ("sizes_mib", "restarts", "storage"),
    [
        pytest.param((86,), False, (), id="one node"),
        pytest.param((86, 86, 86), False, (), id="equal disks"),
        pytest.param((126, 88, 86), True, (ENCRYPTION,), id="unequal, restarted, encrypted", marks=pytest.mark.long),
    ],
)
def test_deletes_succeed_although_no_snapshot_fits(sizes_mib, restarts, storage, competitor):
    # About 14 MiB stay after the first delete: more than is free, but less than the reserve holds.
    disks = SmallDisks(sizes_mib, deleted_percents=(70, 80), restarts=restarts, **{competitor: True})

    result = run(plan_with(disks, storage=storage))

    assert result.problem is None
    assert result.counts["deletes_on_small_disks"] == 3


def test_refused_delete_fails_the_run(monkeypatch):
    monkeypatch.setattr(Journal, "fits_with_reserve", lambda journal, size, **_: journal.has_room(size))

    problem = problem_of(plan_with(SmallDisks(sizes_mib=(86,), deleted_percents=())))

    assert problem.startswith("Violation: a full cluster cannot delete")


def test_some_plans_have_small_disks_and_both_competitors():
    drawn = (make_schedule(seed, operations=1).small_disks for seed in range(1_000))
    assert any(disks and disks.writers_at_one and disks.foreign_program for disks in drawn)
