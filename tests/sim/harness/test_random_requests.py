"""The simulator's random requests: a seed gives one trace, and each check detects a faulty server."""

import os
import subprocess
import sys
from contextlib import AbstractContextManager
from itertools import islice
from typing import NamedTuple
from unittest import mock

import pytest

from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.running.run import run
from kvstore.auth import Authenticator
from kvstore.errors import DeadlineExceeded, KvError
from kvstore.http import parse
from kvstore.node.local.watches import Watch
from kvstore.service.authorization import Authorizer
from kvstore.state.past import PastOverrides
from tests.support.commands import SOURCES
from tests.support.harness.plans import THREE, fault, plan, problem_of

pytestmark = pytest.mark.long


def test_a_seed_gives_one_trace_in_every_process():
    seeds = list(islice((seed for seed in range(500) if make_schedule(seed).has_random_requests), 6))
    code = "from kvjepsen.simulator.running.run import simulate\n"
    code += f"for seed in {seeds[::-1]}: print(simulate(seed).trace_hash)"
    environment = {**os.environ, "PYTHONPATH": SOURCES, "PYTHONHASHSEED": "7"}
    other = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    results = [run(make_schedule(seed)) for seed in seeds]

    assert other.stdout.split()[::-1] == [result.trace_hash for result in results]
    assert not other.stderr
    assert sum(result.counts["restricted_requests"] for result in results) > 50


# The faulty versions below call the methods that they replace.
REAL_TO_PROBLEM = KvError.to_problem
REAL_TAKE_QUEUE = Watch._take_queue
REAL_CHECK = Authorizer.check
REAL_RIGHTS = Authenticator.rights


def call_timeouts_refusals(error):
    return REAL_TO_PROBLEM(error) | ({"outcome": "not_applied"} if isinstance(error, DeadlineExceeded) else {})


def use_unknown_code(error):
    return REAL_TO_PROBLEM(error) | {"code": "surprise"}


def skip_every_other_event(watch):
    return REAL_TAKE_QUEUE(watch)[::2]


def allow_everything(authorizer, _need, count_refusal=True):
    return REAL_CHECK(authorizer, lambda _rights: None, count_refusal)


def keep_first_rights(authenticator, caller):
    current = REAL_RIGHTS(authenticator, caller)
    first_rights = vars(authenticator)  # each authenticator has its own, by user
    if authenticator.store.auth.users[caller.user].roles:
        first_rights.setdefault(caller.user, current)
    return first_rights.get(caller.user, current)


class FaultyServer(NamedTuple):
    bug: AbstractContextManager
    problem: str  # a part of the message with which a run must fail
    workload: str = "requests"


FAULTS = {
    "rights are cached forever": FaultyServer(
        mock.patch.object(Authenticator, "rights", keep_first_rights), problem="a revoked role", workload="auth"
    ),
    "unknown error code": FaultyServer(
        mock.patch.object(KvError, "to_problem", use_unknown_code), problem="undocumented error"
    ),
    "timeouts are called refusals": FaultyServer(
        mock.patch.object(KvError, "to_problem", call_timeouts_refusals), problem="refused took effect"
    ),
    "idempotency keys are ignored": FaultyServer(
        mock.patch.object(parse, "idempotency_token", return_value=None), problem="applied twice"
    ),
    "past reads show later values": FaultyServer(mock.patch.object(PastOverrides, "note"), problem="but the store had"),
    "watches skip events": FaultyServer(
        mock.patch.object(Watch, "_take_queue", skip_every_other_event), problem="a watch shows"
    ),
    "everything is allowed": FaultyServer(
        mock.patch.object(Authorizer, "check", allow_everything), problem="a permission was exceeded", workload="auth"
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_faulty_server_is_detected(name):
    bug, problem, workload = FAULTS[name]
    # Slow disks let short timeouts expire, and put several changes into one entry.
    requests = plan(fault(3.0, 5.0, "slow-sync", *THREE, amount=30), redis=(workload,))

    with bug:
        assert any(problem in problem_of(requests._replace(seed=seed)) for seed in range(60))
