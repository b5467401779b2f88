"""The locks of client libraries, over a real socket with a store in memory."""

import asyncio
from functools import partial
from itertools import product
from typing import Any

import pytest
import redis.asyncio
from redis.lock import Lock

from kvstore.model import commands
from kvstore.redis import lua
from kvstore.util.install_hints import install_command
from tests.support.servers.redis_server import RedisFixture, error_text


async def test_async_redis_py_lock_works_without_lua(node: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lua, "is_installed", lambda: False)
    host, port = node.server.address
    async with redis.asyncio.Redis(host=host, port=port) as client, redis.asyncio.Redis(host=host, port=port) as other:
        async with client.lock("l", timeout=30) as lock:
            assert await client.ttl("l") == 30
            assert not await other.lock("l", timeout=30).acquire(blocking=False)
            assert await lock.extend(30)
            assert await client.ttl("l") == 60
            assert await lock.extend(20, replace_ttl=True)
            assert await client.ttl("l") == 20
            assert await lock.reacquire()
            assert await client.ttl("l") == 30
        assert node.value(b"l") is None

        lost = client.lock("l", timeout=30)
        assert await lost.acquire()
        await other.set("l", lost.local.token)
        with pytest.raises(redis.exceptions.LockNotOwnedError):  # it has no time to live that could be extended
            await lost.extend(30)

        await other.set("l", "theirs")
        for call in (partial(lost.extend, 30), lost.reacquire, lost.release):
            with pytest.raises(redis.exceptions.LockNotOwnedError):
                await call()
        assert node.value(b"l") == b"theirs"


@pytest.mark.parametrize("script", [Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT], ids=["extend", "reacquire"])
async def test_redis_py_renewals_do_what_their_lua_does(node: RedisFixture, script: str) -> None:
    conn = await node.connect()
    for case in product(("mine", "theirs"), (-60_000, -10_000, 0, 10_000), ("0", "1")):
        results = []
        for text in (script, f"{script} "):  # the second has another SHA1, so it is interpreted
            await conn.call("SET", "l", "mine", "EX", 30)
            results.append((await conn.call("EVAL", text, 1, "l", *case), await conn.call("TTL", "l")))
        assert results[0] == results[1], case


async def test_lock_scripts_of_redis_py_up_to_8_1_work(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "l", "mine", "EX", 30)

    assert await conn.call("EVALSHA", "a4e8783852e6b949f9ef3a97212805108459a890", 1, "l", "mine", 30_000, 0) == 1
    assert await conn.call("TTL", "l") == 60
    assert await conn.call("EVALSHA", "1cac51482acf5858da00f6d685d68f886cd6b6b2", 1, "l", "mine", 20_000) == 1
    assert await conn.call("TTL", "l") == 20


def use_blocking_lock(node: RedisFixture) -> None:
    host, port = node.server.address
    with redis.Redis(host=host, port=port) as client, client.lock("l", timeout=30) as lock:
        assert lock.owned()
        assert lock.extend(30)


async def test_blocking_redis_py_lock_works(node: RedisFixture) -> None:
    await asyncio.to_thread(use_blocking_lock, node)
    assert node.value(b"l") is None


async def test_lock_lost_during_release_is_left_alone(node: RedisFixture) -> None:
    conn = await node.connect()
    await conn.call("SET", "l", "mine")
    store = node.store
    apply = node.store.apply_submitted

    def interfere(op: commands.Op) -> Any:
        store.apply_submitted = apply  # type: ignore[method-assign]
        apply(commands.put(b"l", b"theirs"))
        return apply(op)

    store.apply_submitted = interfere  # type: ignore[method-assign]
    assert await conn.call("EVAL", Lock.LUA_RELEASE_SCRIPT, 1, "l", "mine") == 0
    assert node.value(b"l") == b"theirs"


# The scripts of node-redlock 5 and 4.2 that acquire, extend and release locks.
REDLOCK_SCRIPTS = [
    (
        "96da70f7716f27d278a5218544df37fd8b0a5e4c",
        "aed6f382e410db8ba7926d4e5e9aab410bf2a78a",
        "e4612211c9f8f51c257e26e056b0a654b3187242",
    ),
    (
        "e5a322e2634ef59a516e8ea150cb085afafee684",
        "ce46f80993d5dac20dd066eb301a4e37994bdbed",
        "0f0f23b9048b36752b5be114f357ba083449f908",
    ),
]


@pytest.mark.parametrize(("acquire", "extend", "release"), REDLOCK_SCRIPTS, ids=["version 5", "version 4.2"])
async def test_node_redlock_scripts_work(node: RedisFixture, acquire: str, extend: str, release: str) -> None:
    conn = await node.connect()
    before = node.store.revision
    assert await conn.call("EVALSHA", acquire, 2, "a", "b", "mine", 30_000) == 2
    assert node.store.revision == before + 1
    assert [await conn.call("TTL", "a"), await conn.call("TTL", "b")] == [30, 30]

    assert await conn.call("EVALSHA", acquire.upper(), 2, "b", "c", "theirs", 30_000) == 0
    assert await conn.call("EXISTS", "c") == 0

    assert await conn.call("EVALSHA", extend, 2, "a", "b", "mine", 60_000) == 2
    assert [await conn.call("TTL", "a"), await conn.call("TTL", "b")] == [60, 60]
    assert await conn.call("EVALSHA", extend, 2, "a", "b", "theirs", 90_000) == 0

    assert await conn.call("SET", "b", "theirs") == b"OK"
    assert await conn.call("EVALSHA", release, 2, "a", "b", "mine") == 1
    assert [node.value(b"a"), node.value(b"b")] == [None, b"theirs"]


async def test_older_node_redlock_scripts_work(node: RedisFixture) -> None:
    conn = await node.connect()
    acquire = "862f31bf38e9b63ce28d6e9e5143551bb34ef981"
    assert await conn.call("EVALSHA", acquire, 1, "a", "mine", 30_000) == b"OK"
    assert await conn.call("EVALSHA", acquire, 1, "a", "theirs", 30_000) is None

    assert await conn.call("EVALSHA", "a7aba3bc5d6e99b3003da8b9d80a63b9f4092ecf", 1, "a", "mine", 60_000) == 1
    assert await conn.call("TTL", "a") == 60

    release = "cf0e94b2e9ffc7e04395cf88f7583fc309985910"
    assert [await conn.call("EVALSHA", release, 1, "a", token) for token in ("theirs", "mine")] == [0, 1]


async def test_without_lua_other_scripts_are_refused(node: RedisFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lua, "is_installed", lambda: False)
    conn = await node.connect()
    script = "return redis.call('flushall')"
    assert install_command("lupa") in error_text(await conn.call("EVAL", script, 0))
    assert install_command("lupa") in error_text(await conn.call("SCRIPT", "LOAD", script))
    assert error_text(await conn.call("EVALSHA", "0" * 40, 0)).startswith("NOSCRIPT ")

    release = await conn.call("SCRIPT", "LOAD", Lock.LUA_RELEASE_SCRIPT)
    assert await conn.call("SCRIPT", "EXISTS", release, "0" * 40, release.upper()) == [1, 0, 1]
    assert await conn.call("SCRIPT", "FLUSH", "ASYNC") == b"OK"
    assert "SYNC|ASYNC" in error_text(await conn.call("SCRIPT", "FLUSH", "NOW"))

    for count, expected in (
        ("x", "not an integer"),
        (-1, "negative"),
        (3, "greater than"),
        (0, "keys"),
        (2, "followed by"),
    ):
        assert expected in error_text(await conn.call("EVALSHA", release, count, "k", "mine")), count

    await conn.call("MULTI")
    assert await conn.call("EVALSHA", release, 1, "k", "mine") == b"QUEUED"
    assert await conn.call("EVAL", script, 0) == b"QUEUED"
    assert install_command("lupa") in error_text((await conn.call("EXEC"))[1])

    await conn.call("KV.LEVEL", "one")
    assert error_text(await conn.call("EVALSHA", release, 1, "k", "mine")).startswith("LEVELONE ")
