"""The simulator's job queue checks detect a faulty store."""

from unittest import mock

import pytest

from kvjepsen.simulator.run import simulate
from kvstore.model.steps import PUSH
from kvstore.node.datatypes.queues import Waiters
from kvstore.state import steps

SEEDS_WITH_QUEUES = (1, 3, 5, 9, 12, 13, 18, 21)
APPLY_BATCH = steps.apply_batch


def apply_twice(contents, stamp, guards, to_apply):
    APPLY_BATCH(contents, stamp, guards, [step for step in to_apply if step[0] == PUSH])
    return APPLY_BATCH(contents, stamp, guards, to_apply)


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        (mock.patch.object(steps._BatchExecutor, "_put_back", return_value=None), "a job was lost"),
        (mock.patch.object(steps, "apply_batch", apply_twice), "a job is in two places"),
        (mock.patch.object(Waiters, "_wake", return_value=None), "was not woken"),
    ],
)
def test_queue_mutant_is_detected(fault, problem):
    with fault:
        assert any(problem in (simulate(seed).problem or "") for seed in SEEDS_WITH_QUEUES)
