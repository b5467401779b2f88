"""The simulator's Redis clients: a seed gives one trace, and each of their checks detects a faulty server."""

import os
import subprocess
import sys
from unittest import mock

import pytest

from kvjepsen.simulator.planning.generator import make_schedule
from kvjepsen.simulator.planning.plan import PlannedFault
from kvjepsen.simulator.redis.plan import CHANCES, RANDOM_REQUESTS
from kvjepsen.simulator.redis.run import WORKLOADS
from kvjepsen.simulator.running.run import run
from kvjepsen.simulator.running.shrink import shrink
from kvjepsen.simulator.running.workers import WorkersRun
from kvstore.model.steps import Push
from kvstore.node.datatypes.queues import Handouts, Waiters
from kvstore.node.health.health import UnavailableListeners
from kvstore.redis import server
from kvstore.redis.channels import Channels
from kvstore.redis.command import Session
from kvstore.redis.connections import execution
from kvstore.redis.connections.connection import Connection
from kvstore.redis.connections.input import Input
from kvstore.redis.sentinel import Sentinel
from kvstore.service import Login
from kvstore.state.effects import steps
from kvstore.testing.cluster import silence_logs
from tests.support.commands import SOURCES
from tests.support.harness.plans import plan

APPLY_BATCH = steps.apply_batch
PUT_BACK = steps._BatchExecutor._put_back
DELIVER = Connection.deliver
SETTLE = Handouts.settle
RESTARTS = (
    PlannedFault(2.0, 2.5, "stop", ("n1",)),
    PlannedFault(3.0, 3.5, "power", ("n2",)),
    PlannedFault(4.0, 4.5, "kill", ("n3",)),
)


def without_faults(seed, *workloads):
    """A plan that has nothing but these Redis clients."""
    return plan(seed=seed, redis=workloads)


def python(code, **variables):
    environment = {**os.environ, "PYTHONPATH": SOURCES, **variables}
    return subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)


def test_default_plans_have_every_workload():
    drawn = {name for seed in range(100) for name in make_schedule(seed).redis}
    assert drawn == {*CHANCES, *RANDOM_REQUESTS} == set(WORKLOADS)


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(1), range(1, 13)], ids=str)
def test_a_seed_gives_one_trace_in_every_process(seeds):
    """The other process has another hash seed, and runs the seeds in the opposite order."""
    plans = [plan(*RESTARTS, seed=seed, redis=tuple(CHANCES)) for seed in seeds]
    results = [run(each) for each in plans]
    code = (
        "from math import inf\n"
        "from kvjepsen.simulator.planning.plan import PlannedFault, Schedule, Shape\n"
        "from kvjepsen.simulator.running.run import run\n"
        f"for plan in reversed({plans}):\n"
        "    print(run(plan).trace_hash)"
    )

    assert python(code, PYTHONHASHSEED="7").stdout.split()[::-1] == [result.trace_hash for result in results]
    assert [result.problem for result in results] == [None] * len(seeds)
    for counted in ("jobs", "departures", "messages", "replies_at_limits", "sentinel_replies"):
        assert sum(result.counts[counted] for result in results) > 0, counted


@pytest.mark.long
def test_workers_serve_redis_clients_too():
    silence_logs()
    simulation = WorkersRun(without_faults(1, "jobs", "channels"))
    assert simulation.execute().problem is None
    assert any(host.sockets for loop, host in simulation.cluster.redis.running.items() if loop.name.endswith("worker"))


@pytest.mark.long
def test_without_lupa_the_simulator_runs_and_says_what_it_leaves_out():
    seed = next(seed for seed in range(100) if make_schedule(seed).redis)
    done = python(
        "import runpy, sys\n"
        "sys.modules['lupa'] = None\n"
        "from kvjepsen.simulator.redis.plan import CHANCES\n"
        "CHANCES.clear()\n"
        "CHANCES['linearizable'] = 1.0\n"  # the workload that has scripts
        f"sys.argv[1:] = ['chaos', 'simulate', '--seeds', '1', '--seed', '{seed}']\n"
        "runpy.run_module('kvcli', run_name='__main__')"
    )
    assert "Lua scripts are left out, because lupa is not installed" in done.stderr
    assert "replies to Redis clients" in done.stdout


def drop_job(executor, name, *handout):
    if name != b"b:jobs":
        PUT_BACK(executor, name, *handout)


def return_all(handouts, ids, *, received):
    SETTLE(handouts, ids, received=False)


def push_twice(contents, stamp, guards, to_apply):
    APPLY_BATCH(contents, stamp, guards, [step for step in to_apply if isinstance(step, Push)])
    return APPLY_BATCH(contents, stamp, guards, to_apply)


def drop_third_message(connection, message):
    connection.delivered = getattr(connection, "delivered", 0) + 1
    if connection.delivered != 3:
        DELIVER(connection, message)


def fail(*_arguments):
    raise KeyError("a bug")


FAULTY_SERVERS = {
    "returned job is dropped": (
        "jobs",
        mock.patch.object(steps._BatchExecutor, "_put_back", drop_job),
        "a job left that no worker received",
    ),
    "job is pushed twice": ("jobs", mock.patch.object(steps, "apply_batch", push_twice), "a job is in two places"),
    "received job returns": ("jobs", mock.patch.object(Handouts, "settle", return_all), "a job returned although"),
    "worker is not woken": ("jobs", mock.patch.object(Waiters, "_wake"), "was not woken"),
    "message is skipped": ("channels", mock.patch.object(Connection, "deliver", drop_third_message), "silently"),
    "messages stop": ("channels", mock.patch.object(Channels, "_on_applied"), "missed messages silently"),
    "subscription remains": ("channels", mock.patch.object(Session, "end_subscriptions"), "'subscriptions'"),
    "no keepalive": ("sentinel", mock.patch.object(server, "enable_keepalive"), "'connections'"),
    "wrong master": ("sentinel", mock.patch.object(Sentinel, "master", lambda self: self.myself), "a wrong master"),
    "pipeline stalls": ("limits", mock.patch.object(Input, "_schedule_parse"), "no reply"),
    "input is not resumed": ("limits", mock.patch.object(Input, "drained"), "'sockets'"),
    "no permission check": ("auth", mock.patch.object(Login, "check"), "a permission was exceeded"),
    "command raises": ("groups", mock.patch.object(execution, "_run", fail), "redis_command_failed"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", FAULTY_SERVERS)
def test_a_faulty_server_is_detected(name):
    workload, fault, problem = FAULTY_SERVERS[name]
    with fault:
        assert any(problem in str(run(without_faults(seed, workload)).problem) for seed in range(10))


@pytest.mark.long
def test_a_subscriber_that_stays_connected_to_an_isolated_node_is_detected():
    isolation = (PlannedFault(2.0, 14.0, "isolate", ("n2",)),)
    plans = (without_faults(seed, "channels")._replace(faults=isolation) for seed in range(10))
    with mock.patch.object(UnavailableListeners, "on_check"), mock.patch.object(server.RedisServer, "_on_cut_off"):
        assert any("is still connected" in str(run(each).problem) for each in plans)


def test_shrinking_drops_the_workloads_that_do_not_matter():
    whole = without_faults(0, "sentinel", "jobs", "channels")
    assert shrink(whole, lambda each: "Violation: a job" if "jobs" in each.redis else None).redis == ("jobs",)
