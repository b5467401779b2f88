"""By default, no flush deletes the keys of other protocols."""

import re

import pytest
from redis import Redis, ResponseError

from kvcli.commands.serve import serve
from kvstore.model.commands import Put
from tests.support.servers.redis_server import TextRedisFixture


@pytest.fixture
async def server():
    async with TextRedisFixture(flush_all=False) as server:
        yield server


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHDB ASYNC", "FLUSHALL", "SELECT 1; FLUSHALL SYNC"])
async def test_flush_of_database_0_is_refused_even_if_it_is_empty(server, redis, flush):
    assert "use database 1" in (await redis.pipeline(flush))[-1]

    server.store.apply(Put(b"config", b"kept", None))
    assert (await redis.pipeline(flush))[-1].startswith("-ERR FLUSH")
    assert server.value(b"config") == b"kept"


@pytest.mark.parametrize(
    "start", ["MULTI; FLUSHDB", "SELECT 1; MULTI; FLUSHALL", "SELECT 1; MULTI; SELECT 0; FLUSHDB"], ids=str
)
async def test_refused_flush_discards_its_transaction(server, redis, start):
    server.store.apply(Put(b"config", b"kept", None))

    *_, refusal, _, outcome = await redis.pipeline(f"{start}; SET new 1; EXEC")

    assert "use database 1" in refusal
    assert outcome.startswith("-EXECABORT")
    assert list(server.store.records) == [b"config"]


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
async def test_script_cannot_flush(server, redis, flush):
    pytest.importorskip("lupa")
    server.store.apply(Put(b"config", b"kept", None))
    assert "not allowed from script" in await redis("EVAL", f"return redis.call('{flush}')", 0)
    assert server.value(b"config") == b"kept"


@pytest.mark.parametrize("flush", ["SELECT 1; FLUSHDB", "MULTI; SELECT 1; FLUSHDB; EXEC"])
async def test_other_database_can_be_flushed(server, redis, flush):
    await redis.pipeline("SET config kept; SELECT 1; SET page cached; SELECT 0")
    await redis.pipeline(flush)
    assert list(server.store.records) == [b"config"]


def test_store_for_the_tests_of_applications_can_be_flushed(kv_store):
    with Redis.from_url(kv_store.redis_url) as cache:
        assert [cache.set("k", 1), cache.flushall(), cache.dbsize()] == [True, True, 0]


async def test_kv_serve_accepts_the_arguments_that_the_refusal_names(redis):
    arguments = re.search(r"start the nodes with (.+) if ", await redis("FLUSHALL"))[1].split()
    parsed = serve.make_context("serve", arguments)
    assert (parsed.params["redis_flush_all"], parsed.args) == (True, [])


@pytest.mark.long
def test_node_allows_the_flush_with_the_setting_that_its_refusal_names(kv_cluster):
    def flush(cluster):
        with Redis.from_url(f"redis://{cluster.topology.node('n1').redis}") as cache:
            return cache.flushdb()

    # An empty variable counts as unset, which leaves the node with its default.
    with pytest.raises(ResponseError) as refused:
        flush(kv_cluster(1, redis=True, env={"KV_REDIS_FLUSH_ALL": ""}))

    flag = re.search(r"--([a-z-]+)", str(refused.value))[1]
    assert flush(kv_cluster(1, redis=True, env={f"KV_{flag.replace('-', '_').upper()}": "true"}))
    assert flush(kv_cluster(1, redis=True))
