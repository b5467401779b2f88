"""Random scripts of several users, sent at once, get the replies and leave the keys of some serial order.

The reference is the same server, given one script at a time. `test_redis_oracle.py` compares that with Redis.
"""

import asyncio
from collections.abc import Sequence
from itertools import permutations
from typing import Any, NamedTuple

import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore import limits
from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from tests.support.examples import examples
from tests.support.servers.accounts import Accounts
from tests.support.servers.redis_server import TextRedisConnection, send_as_group

pytest.importorskip("lupa")

# A script returns all that it has seen. `call` stops it at an error, and `try` does not.
PROLOGUE = """
local seen = {}
local function large() return string.rep(string.rep('x', 9000), 100) end
local function short(reply)
    if type(reply) == 'string' and #reply > 200 then return #reply .. ' bytes' end
    if type(reply) ~= 'table' then return reply end
    for index, element in ipairs(reply) do reply[index] = short(element) end
    return reply.err or reply
end
local function call(...) seen[#seen + 1] = short(redis.call(...)) end
local function try(...) seen[#seen + 1] = short(redis.pcall(...)) end
"""
SMALL_STATEMENTS = [
    "call('INCR', 'a/count')",
    "call('GET', 'a/count')",
    "call('SET', 'a/count', me, 'PX', 5000)",
    "call('PTTL', 'a/count')",
    "call('DEL', 'a/count')",
    "call('LPUSH', 'a/list', me)",
    "call('LLEN', 'a/list')",
    "call('ZINCRBY', 'a/scores', 1, me)",
    "call('ZUNIONSTORE', 'a/scores', 2, 'a/scores', 'a/scores')",
    "call('INCR', 'b/count')",  # only root may
    "try('GET', 'b/count')",
    "call('INCR', 'a/list')",  # the wrong type, unless the list is empty
    "try('RENAME', 'a/count', 'a/text')",
    "error('gives up')",
]
# A few of these together exceed a limit on what a script writes, pops or reads. The last exceeds one by itself.
LARGE_STATEMENTS = [
    "call('RPUSH', 'a/list', large())",
    "call('SET', 'a/text', large())",
    "call('LPOP', 'a/list')",
    "try('RPOP', 'a/list', 2)",
    "for _ = 1, 10 do try('GET', 'a/text') end",
    "for _ = 1, 5 do call('RPUSH', 'a/list', large()) end",
]
FILL = "call('RPUSH', 'a/list', large(), large(), large()) call('SET', 'a/text', large())"
READ_ALL = """for _, key in ipairs(redis.call('KEYS', '*')) do
    seen[#seen + 1] = key
    try('GET', key) try('LRANGE', key, 0, -1) try('ZRANGE', key, 0, -1, 'WITHSCORES') try('PTTL', key)
end"""


class Script(NamedTuple):
    user: str
    statements: list[str]
    is_grouped: bool
    """Whether it declares the common key. Otherwise it declares none, and races with the group."""


SCRIPTS = st.builds(
    Script,
    user=st.sampled_from(["root", "app", "root", "r-read", "r-write"]),
    statements=st.lists(st.sampled_from(SMALL_STATEMENTS) | st.sampled_from(LARGE_STATEMENTS), min_size=1, max_size=4),
    is_grouped=st.sampled_from([True, True, True, False]),
)


def source(*statements: str, client: int = 0) -> str:
    return "\n".join([PROLOGUE, f"local me = {client}", *statements, "return seen"])


class Trial:
    """A server with auth, and one connection for each script. An outcome is the replies, and then the final keys."""

    def __init__(self, scripts: Sequence[Script]) -> None:
        self._scripts = scripts
        self._sources = [source(*script.statements, client=number) for number, script in enumerate(scripts)]
        self._accounts = Accounts()
        self._accounts.add_user("app", "app", ["read", "write", "delete"], b"a/")
        self._server = RedisServer(
            self._accounts.store,
            Metrics(),
            listen=("127.0.0.1", 0),
            drain_s=0.0,
            gate=self._accounts.gate,
            flush_all=True,
        )

    async def __aenter__(self) -> Trial:
        await self._server.start()
        self._root = await self._connect("root")
        self._clients = [await self._connect(script.user) for script in self._scripts]
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in (self._root, *self._clients):
            client.close()
        await self._server.close()
        self._accounts.gate.close()

    async def _connect(self, user: str) -> TextRedisConnection:
        client = TextRedisConnection(*await asyncio.open_connection(*self._server.address))
        assert await client("AUTH", self._accounts.token(user, ttl_s=3_600)) == "OK"
        return client

    async def _reset(self) -> None:
        await self._root("FLUSHALL")
        assert await self._root("EVAL", source(FILL), 0) == [3, "OK"]

    async def _outcome(self, replies: list[Any]) -> list[Any]:
        keys = await self._root("EVAL", source(READ_ALL), 0)
        assert isinstance(keys, list)
        return [*replies, keys]

    async def run_at_once(self) -> list[Any]:
        await self._reset()
        grouped = []
        racing = []
        for script, client, text in zip(self._scripts, self._clients, self._sources, strict=True):
            (grouped if script.is_grouped else racing).append((client, text))

        await send_as_group(self._server, "a/list", grouped)
        for client, text in racing:
            client.write("EVAL", text, 0)
        return await self._outcome([await client.read() for client in self._clients])

    async def run_in_order(self, order: Sequence[int]) -> list[Any]:
        await self._reset()
        replies = {number: await self._clients[number]("EVAL", self._sources[number], 0) for number in order}
        return await self._outcome([replies[number] for number in sorted(replies)])


@pytest.fixture(scope="module", autouse=True)
def _long_timeouts():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LUA_SCRIPT_S_MAX", 120.0)
        patch.setattr(limits, "REDIS_COMMAND_S_MAX", 120.0)
        yield


@settings(max_examples=examples(60))
@given(st.lists(SCRIPTS, min_size=3, max_size=4))
def test_concurrent_scripts_have_the_outcome_of_a_serial_order(scripts: list[Script]) -> None:
    async def check() -> None:
        async with Trial(scripts) as trial:
            outcome = await trial.run_at_once()

            for order in permutations(range(len(scripts))):
                if await trial.run_in_order(order) == outcome:
                    return
            pytest.fail(f"no serial order gives {outcome}")

    uvloop.run(check())
