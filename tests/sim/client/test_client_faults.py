"""While a majority works, the application works: every activity of the Python client, under every single fault.

A slice of the combinations runs in every change, and all of them with `./tests/run.sh combinations-client`.
"""

import inspect
import sys

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, AsyncElection, AsyncLease, AsyncLock
from kvstore.testing import sockets
from tests.support.client import activities, fronts
from tests.support.client.simulation import COMBINATIONS, Combination, quarter, simulate


@pytest.fixture(autouse=True)
def _as_in_production(monkeypatch):
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 2.0)  # other tests turn discovery off
    monkeypatch.setattr(sockets, "KERNEL_BUFFER_BYTES", 64 << 10)


def problems(trials):
    return {name: trial.problem for name, trial in trials.items() if trial.problem}


@pytest.mark.long
@pytest.mark.parametrize("combination", COMBINATIONS, ids=lambda each: " ".join((*each, f"quarter{quarter(each)}")))
def test_every_activity_works(combination):
    assert problems(simulate(combination)) == {}


@pytest.mark.parametrize(
    ("combination", "names"),
    [
        ("password frozen own-follower before-first-call", "many-gets many-puts"),
        ("anonymous frozen other-leader mid-call", "first-put first-put-one-endpoint"),
        ("anonymous powered-off own-follower after-idleness", "put backup"),
        ("password frozen own-follower before-first-call name", "put watch"),
        ("anonymous cut-off own-follower mid-call name", "watch mirror"),
        ("anonymous frozen own-follower mid-call service", "put lock-held"),
    ],
)
def test_failover_takes_about_a_second(combination, names):
    trials = simulate(Combination(*combination.split()), names.split())
    assert problems(trials) == {}
    assert max(trial.slowest_call_s for trial in trials.values()) < 1.5


@pytest.mark.parametrize(("in_a_row", "fails"), [(fronts.SAME_NODE_MAX, False), (100, True)])
def test_call_fails_only_if_a_load_balancer_keeps_choosing_the_failed_node(in_a_row, fails, monkeypatch):
    def prefer_the_failed_node(service, nodes):
        return next(node for node in nodes if not service.dropped(node))

    monkeypatch.setattr(fronts, "SAME_NODE_MAX", in_a_row)
    monkeypatch.setattr(fronts.Service, "draw", prefer_the_failed_node)
    combination = Combination("anonymous", "full-disk", "own-leader", "mid-call", "slow-service")

    problem = simulate(combination, ["consume"])["consume"].problem

    if fails:
        assert "no leader was elected in time" in problem
    else:
        assert problem is None


def test_every_public_method_has_an_activity_that_works_with_a_frozen_node(monkeypatch):
    unused = {name for name in dir(AsyncClient) if callable(getattr(AsyncClient, name)) and not name.startswith("_")}
    kinds = (AsyncLease, AsyncLock, AsyncElection)
    unused |= {f"{kind.__name__}.{name}" for kind in kinds for name in waiting_methods(kind)}

    def record_use(instance, name):
        """Count a method as used if an activity takes it from any client but `trial.other`."""
        caller = sys._getframe(1)
        trial = caller.f_locals.get("trial") if caller.f_globals is vars(activities) else None
        if trial is not None and instance is not trial.other:
            unused.discard(name if isinstance(instance, AsyncClient) else f"{type(instance).__name__}.{name}")
        return object.__getattribute__(instance, name)

    for kind in (AsyncClient, *kinds):
        monkeypatch.setattr(kind, "__getattribute__", record_use)

    assert problems(simulate(Combination("password", "frozen", "own-follower", "token-renewal"))) == {}
    assert unused == set(" ".join(activities.WITHOUT_ACTIVITY.values()).split()), "add an activity, or a reason"


def waiting_methods(kind):
    public = {name: method for name, method in vars(kind).items() if not name.startswith("_")}
    return [
        name for name, each in public.items() if inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
    ]
