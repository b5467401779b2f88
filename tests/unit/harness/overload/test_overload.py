"""The table of heavy operations is complete.

The checker blames the load for instability only if no fault explains it.
"""

import asyncio
import inspect
import io
import re

import msgspec
import pytest

from kvjepsen.checking import stability
from kvjepsen.checking.verdict import Verdict
from kvjepsen.overload import OPERATIONS, Target, bystander
from kvjepsen.records import Line, Pairing, Recorder
from kvstore.errors import Overloaded
from kvstore.etcd.methods import METHODS
from kvstore.http.routes import ROUTES
from kvstore.redis.commands import COMMANDS

COVERED_CALLS = {name for operation in OPERATIONS.values() for name in operation.covers}

# Redis commands without a row. A new command belongs here only if it takes no count, range, pattern or list of
# elements, or if a covered command runs the same code on as much data.
LIGHT_COMMANDS = """
    GET SET SETNX SETEX PSETEX GETSET GETDEL GETEX STRLEN APPEND INCR INCRBY INCRBYFLOAT DECR DECRBY
    SETRANGE GETBIT
    TYPE EXPIRE PEXPIRE EXPIREAT PEXPIREAT TTL PTTL PERSIST
    LMOVE RPOPLPUSH BLMOVE BRPOPLPUSH LLEN HSETNX HINCRBY HINCRBYFLOAT HGET HLEN HEXISTS HSTRLEN
    SMOVE SCARD SISMEMBER ZINCRBY ZCARD ZSCORE ZRANK ZREVRANK XLEN DISCARD SCRIPT
    READONLY READWRITE KV.LEVEL KV.RECEIPT WAIT PING ECHO HELLO AUTH SELECT QUIT RESET CLIENT TIME COMMAND CONFIG INFO
    SENTINEL ROLE
"""
EQUIVALENT_COMMANDS = {"FLUSHALL": "FLUSHDB", "BRPOP": "BLPOP", "BZPOPMIN": "BZMPOP", "BZPOPMAX": "BZMPOP"}

# Their ranges and lists are stored, not read.
LIGHT_ROUTES = {"POST /v1/auth/roles/{name}/grant", "POST /v1/auth/roles/{name}/revoke"}
LIGHT_METHODS = {"RoleGrantPermission", "RoleRevokePermission"}


def takes_a_list(body):
    if not (isinstance(body, type) and issubclass(body, msgspec.Struct)):
        return False
    return any(isinstance(field.type, msgspec.inspect.ListType) for field in msgspec.inspect.type_info(body).fields)


def test_every_route_with_a_count_range_or_list_has_an_overload_operation():
    heavy = {
        f"{route.method} {route.path}"
        for route in ROUTES
        if {each.name for each in route.operation.query.parameters} & {"limit", "prefix", "start", "from", "nodes"}
        or any(map(takes_a_list, (route.operation.body or {}).values()))
    }
    assert {"GET /v1/kv", "POST /v1/batch"} <= heavy
    assert heavy - COVERED_CALLS - LIGHT_ROUTES == set()


def test_every_etcd_method_with_a_count_or_range_has_an_overload_operation():
    def fields(message, seen):
        for field in message.fields:
            yield field.name
            if field.message_type is not None and field.message_type not in seen:
                yield from fields(field.message_type, {*seen, field.message_type})

    heavy = {
        method.short
        for method in METHODS.values()
        if {"limit", "range_end"} & {*fields(method.request.DESCRIPTOR, set())}
    }
    assert {"Range", "Txn", "Watch"} <= heavy
    assert heavy - COVERED_CALLS - LIGHT_METHODS == set()


def test_every_redis_command_has_an_overload_operation_or_is_known_to_be_cheap():
    light = set(LIGHT_COMMANDS.split())
    names = {EQUIVALENT_COMMANDS.get(command.name, command.name) for command in COMMANDS}
    assert names - COVERED_CALLS - light == set()

    for command in COMMANDS:
        function = command.pure or command.served or command.local
        if command.name in light and command.keys[0] and inspect.isfunction(function):
            usage = (inspect.getdoc(function) or "").partition("\n")[0]
            assert not re.search(r"\b(count|pattern|start|min)\b|\.\.\.", usage), command.name


def test_overload_operations_name_only_existing_routes_and_commands():
    routes = {f"{route.method} {route.path}" for route in ROUTES}
    commands = {command.name for command in COMMANDS}
    methods = {method.short for method in METHODS.values()}
    assert routes | commands | methods >= COVERED_CALLS


def check_events(*events):
    """Run the stability checker on `events`. Each is a pair: a time in seconds, and a fault's name or a node's view."""
    sink = io.BytesIO()
    pairing = Pairing()
    times = iter([0, *(round(second * 1e9) for second, _ in events)])
    recorder = Recorder(sink, lambda: next(times))

    recorder.observe("n1", {"term": 1, "role": "leader"})
    for _, event in events:
        if isinstance(event, str):
            recorder.fault(event, {"detail": "n1, redis-hash 200,000"})
        else:
            recorder.observe("n2", event)

    for line in sink.getvalue().splitlines():
        pairing.add(msgspec.json.decode(line, type=Line))
    return stability.check(pairing.history)


def test_load_that_causes_no_instability_is_valid():
    result = check_events((1, "overload"), (2, {"term": 1}), (3, {"role": None}), (4, "overload ends"))
    assert (result.verdict, result.operations) == (Verdict.VALID, 1)


@pytest.mark.parametrize(
    ("view", "kind"),
    [
        pytest.param({"term": 2}, "election", id="election"),
        pytest.param({"lost_lease": 7}, "lost lease", id="lost lease"),
        pytest.param({"role": None, "exited": True}, "exit", id="exit"),
        pytest.param({"failed_operation": "429"}, "failed operation", id="failed operation"),
        pytest.param({"starved": "the probe took 4.0 s"}, "bystander", id="starved"),
    ],
)
def test_instability_is_found_during_and_after_the_load(view, kind):
    for events in (((2, view), (3, "overload ends")), ((2, "overload ends"), (3, view))):
        (finding,) = check_events((1, "overload"), *events).findings
        assert finding.kind == kind
        assert "redis-hash" in finding.problem


def test_fault_explains_elections_only_until_the_cluster_has_settled():
    killed = (1, "overload"), (2, "overload ends"), (3, "kill"), (4, {"term": 2}), (5, "kill ends"), (6, {"term": 3})
    assert check_events(*killed, (20, {"term": 3})).verdict is Verdict.VALID
    assert check_events(*killed, (20, {"term": 4})).elections == 1


@pytest.mark.parametrize(
    ("wait_s_max", "during", "after", "buffered", "problem"),
    [
        pytest.param(60, None, None, 0, None, id="served"),
        pytest.param(60, Overloaded("busy"), None, 0, None, id="refused under load"),
        pytest.param(60, ConnectionResetError(), None, 0, "ConnectionResetError", id="reset"),
        pytest.param(-1, None, None, 0, "probe took", id="slow"),
        pytest.param(60, None, Overloaded("busy"), 0, "after the load", id="refused after the load"),
        pytest.param(60, None, None, 1 << 30, "buffers hold", id="buffers stay full"),
    ],
)
async def test_bystander_accepts_only_timely_answers_and_refusals(
    monkeypatch, wait_s_max, during, after, buffered, problem
):
    errors = [after, during, None]  # taken from the end
    sent_under_load = asyncio.Event()

    async def probe(_target):
        error = errors.pop()
        if len(errors) == 1:
            sent_under_load.set()
        if error is not None:
            raise error

    monkeypatch.setattr(bystander, "RECOVERY_S_MAX", 0)
    monkeypatch.setattr(bystander, "_PAUSE_S", 0)
    monkeypatch.setattr(bystander, "read_metric", lambda *_: asyncio.sleep(0, buffered))
    client = bystander.Bystander(Target(""), wait_s_max)
    client._requests = {"probe": probe}

    async with client.watching():
        await sent_under_load.wait()

    assert [problem in each for each in client.problems] == ([True] if problem else [])
