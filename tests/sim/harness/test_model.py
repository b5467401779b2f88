"""The model's workload notices wrong logic that all replicas share, and the same run passes without the bug."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvjepsen.mutants.servers import pages_at_different_revisions, short_leases, watch_events_dropped
from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import PlannedFault, Schedule
from kvjepsen.simulator.running.run import run
from kvstore.model.commands import MUST_BE_ABSENT
from kvstore.model.transactions import TARGET_VALUE
from kvstore.state.effects import operations, other_types, pins, transactions, unchanged
from kvstore.state.lifetimes.leases import Leases
from kvstore.state.retries.idempotency_keys import IdempotencyKeys

PLAN = Schedule(seed=0, tight=False, nodes=("n1",), spares=(), faults=(), clients=(), model=True)


def absence_not_required():
    holds = operations._condition_holds
    return patch.object(operations, "_condition_holds", lambda want, old: want == MUST_BE_ABSENT or holds(want, old))


def deletes_dropped():
    return patch.object(transactions._Plan, "_delete", lambda _plan, keys, **_: len(keys))


def absent_value_compares():
    holds = transactions._holds

    def wrongly(contents, comparison):
        is_absent_value = comparison.target == TARGET_VALUE and contents.records.get(comparison.key) is None
        return is_absent_value or holds(contents, comparison)

    return patch.object(transactions, "_holds", wrongly)


def own_lease_outlives_its_key():
    grant = Leases.grant
    return patch.object(Leases, "grant", lambda leases, ttl_ms, **_: grant(leases, ttl_ms))


def names_forgotten():
    return patch.object(IdempotencyKeys, "store_result", return_value=None)


def deadlines_scaled(factor):
    set_deadline = pins.set_unpinned_deadline
    return patch.object(
        pins, "set_unpinned_deadline", lambda contents, key, ms: set_deadline(contents, key, int(ms * factor))
    )


def early_deadlines():
    return deadlines_scaled(0.5)


def late_deadlines():
    return deadlines_scaled(10_000_000)


def prefix_not_compared():
    return patch.object(unchanged, "_prefix_holds", return_value=True)


def patterns_ignored():
    holds = unchanged.holds
    return patch.object(unchanged, "holds", lambda contents, operand: holds(contents, replace(operand, patterns=())))


def locks_fail_the_comparison():
    return patch.object(unchanged, "_counts", return_value=True)


def exceptions_ignored():
    holds = unchanged.holds
    return patch.object(unchanged, "holds", lambda contents, operand: holds(contents, replace(operand, except_keys=())))


def range_delete_leaves_streams():
    return patch.object(other_types, "refusal_of_range", return_value=None)


def delete_leaves_a_stream():
    return patch.object(other_types, "refusal_of_key", return_value=None)


@pytest.mark.parametrize(
    "bug",
    [
        absence_not_required,
        deletes_dropped,
        absent_value_compares,
        own_lease_outlives_its_key,
        names_forgotten,
        pages_at_different_revisions,
        short_leases,
        watch_events_dropped,
        early_deadlines,
        late_deadlines,
        prefix_not_compared,
        patterns_ignored,
        locks_fail_the_comparison,
        exceptions_ignored,
        range_delete_leaves_streams,
        delete_leaves_a_stream,
    ],
)
def test_bug_is_noticed(bug):
    for seed in range(20):  # most seeds find it, so the range outlasts changes of the store
        with bug():
            found = run(PLAN._replace(seed=seed)).problem
        if found is not None:
            break

    assert str(found).startswith("Violation: the model objects")
    assert run(PLAN._replace(seed=seed)).problem is None


def test_judging_resumes_after_every_watch_has_missed_compacted_revisions():
    nodes = ("n1", "n2", "n3")
    faults = (PlannedFault(1.0, 1.5, "kill", nodes), PlannedFault(3.0, 3.5, "isolate", ("n1",)))
    result = run(PLAN._replace(nodes=nodes, faults=faults, knobs={"history_revisions_max": 1}))

    assert result.problem is None
    assert result.counts["model_responses"] > result.counts["model_unjudged"]


def test_a_good_share_of_seeds_has_the_model():
    assert sum(make_schedule(seed, operations=1).model for seed in range(200)) > 50
