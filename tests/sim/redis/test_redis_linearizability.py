"""The simulator's check of Redis replies finds a server that is wrong, and never passes without a verdict."""

import pytest

from kvjepsen import limits
from kvstore.redis.transactions.executor import Executor
from kvstore.redis.transactions.view import View
from tests.support.harness.plans import fault, first_problem, plan, problem_of

PLAN = plan(fault(1.0, 5.0, "isolate", "n1"), redis=("linearizable",))


async def without_waiting(*_):
    pass


@pytest.mark.long
@pytest.mark.parametrize(
    "bug",
    [(View, "guards", lambda _: ()), (Executor, "wait_until_fresh", without_waiting)],
    ids=["writes without guards", "reads from a stale state"],
)
def test_a_wrong_server_is_found(monkeypatch, bug):
    monkeypatch.setattr(*bug)
    assert first_problem(PLAN).startswith("Violation: no order of the Redis commands")


def test_a_search_that_gives_up_fails_the_run(monkeypatch):
    assert problem_of(PLAN) == ""
    monkeypatch.setattr(limits, "CHECK_REDIS_STATES_MAX", 1)
    assert "gave up" in problem_of(PLAN)
