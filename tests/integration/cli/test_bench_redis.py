"""`kv bench --protocol redis` against scripted servers: the commands that it sends, and what counts as an error."""

from dataclasses import replace

import pytest

from kvcli.bench.plan import Plan
from kvcli.bench.protocols import Caller, open_callers
from kvcli.bench.tally import Tally
from kvcli.connection.credentials import Credentials
from kvstore.errors import CannotConnect, NoQuorum
from tests.support.fakes.scripted_redis import ScriptedRedisServer

OK = b"+OK\r\n"
VALUE = b"$1\r\nv\r\n"


def plan(*addresses: str, level: str = "quorum", clients: int = 1) -> Plan:
    return Plan("put", (), protocol="redis", redis_endpoints=addresses, level=level, clients=clients, timeout_s=0.5)


async def send_batch(caller: Caller) -> None:
    await caller.put(b"k", b"v")
    await caller.get(b"k")
    await caller.batch([("put", b"a"), ("get", b"b")], b"v")


@pytest.mark.parametrize("level", ["one", "quorum", "all"])
async def test_every_connection_chooses_its_level_and_keeps_it(level: str) -> None:
    server = ScriptedRedisServer(OK, OK, VALUE, OK, VALUE)
    async with server.listening() as address, open_callers(plan(address, level=level)) as (caller,):
        await send_batch(caller)
    assert server.commands == [f"KV.LEVEL {level}".encode(), b"SET k v", b"GET k", b"SET a v", b"GET b"]


async def test_every_connection_logs_in_when_credentials_are_given() -> None:
    server = ScriptedRedisServer(OK, OK, OK)
    with_credentials = replace(plan("127.0.0.1:1"), credentials=Credentials("a-token"))
    async with (
        server.listening() as address,
        open_callers(replace(with_credentials, redis_endpoints=(address,))) as (caller,),
    ):
        await caller.put(b"k", b"v")
    assert server.commands == [b"AUTH a-token", b"KV.LEVEL quorum", b"SET k v"]


async def test_clients_are_spread_over_endpoints_with_one_connection_each() -> None:
    servers = [ScriptedRedisServer(*[OK] * 6), ScriptedRedisServer(*[OK] * 6)]
    async with (
        servers[0].listening() as one,
        servers[1].listening() as other,
        open_callers(plan(one, other, clients=5)) as callers,
    ):
        for caller in callers:
            await caller.put(b"k", b"v")
    assert [server.connections for server in servers] == [3, 2]


async def test_failed_pipeline_commands_are_reported_by_outcome() -> None:
    server = ScriptedRedisServer(OK, OK, b"-NOQUORUM x\r\n", b"-UNKNOWNOUTCOME x\r\n", b"-NOQUORUM x\r\n", None)
    tally = Tally(["batch"])
    async with server.listening() as address, open_callers(plan(address)) as (caller,):
        operations = [("put", b"a"), ("put", b"b"), ("put", b"c"), ("get", b"d"), ("put", b"e")]
        for error in await caller.batch(operations, b"v"):  # type: ignore[arg-type]
            tally.failed(error)

    assert tally.errors == {
        ("no_quorum", "not_applied"): 1,
        ("timeout", "unknown"): 1,
        ("no_quorum", None): 1,
        ("connection_lost", "unknown"): 1,
    }


async def test_refusal_raises_the_same_error_as_over_http() -> None:
    async with (
        ScriptedRedisServer(OK, b"-NOQUORUM x\r\n").listening() as address,
        open_callers(plan(address)) as (caller,),
    ):
        with pytest.raises(NoQuorum):
            await caller.put(b"k", b"v")


async def test_foreign_server_is_not_measured_by_mistake() -> None:
    server = ScriptedRedisServer(b"-ERR unknown command 'KV.LEVEL'\r\n")
    async with server.listening() as address, open_callers(plan(address)) as (caller,):
        with pytest.raises(CannotConnect, match="KV.LEVEL"):
            await caller.put(b"k", b"v")
    assert server.commands == [b"KV.LEVEL quorum"]
