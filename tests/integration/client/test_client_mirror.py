"""Mirrors: a mapping that follows a prefix, one revision at a time, whatever happens to its watch."""

import asyncio
import json
import queue
import threading

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Client, Put, txn
from kvstore.client._http.pool import HttpTransport
from kvstore.model import commands
from kvstore.model.lineage import FOUNDED_MS
from kvstore.node.local.watches import Watches
from kvstore.state.machine import Machine
from tests.support.servers.http_server import HttpFixture, ThreadedHttpServer, connect
from tests.support.steady import eventually


async def test_mirror_has_all_keys_and_applies_revisions_atomically(kv: AsyncClient, monkeypatch) -> None:
    monkeypatch.setattr(limits, "RANGE_LIMIT_DEFAULT", 2)
    await kv.batch([Put(f"config/{name}", "old") for name in "abc"] + [Put("config", "outside")])
    async with kv.mirror("config/") as settings:
        assert settings == dict.fromkeys("abc", "old")

        seen = asyncio.Queue()
        settings.on_change(lambda names: seen.put_nowait((names, dict(settings))))
        done = await kv.txn(then=[txn.Put("config/a", "new"), txn.Delete("config/b"), txn.Put("config/d", "new")])
        assert await asyncio.wait_for(seen.get(), 60) == ({"a", "b", "d"}, {"a": "new", "c": "old", "d": "new"})
        assert settings.revision == done.revision

        assert (settings.get("b", "default"), "b" in settings, len(settings)) == ("default", False, 3)
        with pytest.raises(TypeError):
            settings["a"] = "written"

    await kv.put("config/a", "later")
    assert settings["a"] == "new"


async def test_mirror_that_was_not_awaited_gives_a_clear_error(kv: AsyncClient) -> None:
    with pytest.raises(RuntimeError, match="Use 'await' or 'async with'"):
        kv.mirror("config/").get("a")


class DelayedWatchTransport(HttpTransport):
    """Connects a watch only once `released` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.released = asyncio.Event()

    async def open(self, endpoint, request, **bounds):
        await self.released.wait()
        return await super().open(endpoint, request, **bounds)


@pytest.mark.parametrize("compacted", [False, True])
async def test_late_watch_neither_misses_changes_nor_regresses(node: HttpFixture, compacted: bool) -> None:
    transport = DelayedWatchTransport()
    async with connect(node, transport=transport) as kv:
        await kv.put("c/gone", "0")
        mirror = await kv.mirror("c/")
        seen = asyncio.Queue()

        @mirror.on_change
        async def record(names: set[str]) -> None:
            seen.put_nowait(mirror.snapshot())

        await kv.put("c/a", "1")
        await kv.delete("c/gone")
        last = await kv.put("c/a", "2")
        if compacted:
            await kv.compact(last.revision)
        else:
            await mirror.wait_until_current()
            assert mirror == {"a": "2"}

        transport.released.set()
        assert await asyncio.wait_for(seen.get(), 60) == {"a": "2"}

        await kv.put("c/a", "3")
        assert await asyncio.wait_for(seen.get(), 60) == {"a": "3"}


async def test_typo_keeps_the_last_good_value_until_the_key_is_deleted(kv: AsyncClient) -> None:
    await kv.put("f/a", "1")
    flags = await kv.mirror("f/", decode=int)
    changes = asyncio.Queue()
    flags.on_change(changes.put_nowait)

    await kv.put("f/a", "l")
    await asyncio.wait_for(changes.get(), 60)
    assert (flags["a"], flags.unreadable) == (1, {"a"})

    await kv.put("other", "makes the mirror read its prefix again")
    await flags.wait_until_current()
    assert (flags.get("a", 0), flags.unreadable) == (1, {"a"})

    await kv.delete("f/a")
    await asyncio.wait_for(changes.get(), 60)
    assert (flags.get("a", 0), "a" in flags, flags.unreadable) == (0, False, set())


def test_typo_without_a_good_value_raises_instead_of_giving_the_default(kv_store) -> None:
    client = kv_store.client(timeout_s=60)
    client.put("f/a", "l")
    client.put("f/b", "2")

    flags = client.mirror("f/", decode=int)

    for read in (lambda: flags["a"], lambda: flags.get("a", 0)):
        with pytest.raises(ValueError, match="The value of 'f/a' cannot be decoded: invalid literal"):
            read()
    assert ("a" in flags, dict(flags), flags.unreadable) == (True, {"b": 2}, {"a"})
    with pytest.raises(KeyError):
        flags["c"]


async def test_broken_value_or_callback_is_logged_and_mirror_continues(kv: AsyncClient, caplog) -> None:
    await kv.put("f/a", "{broken")
    flags = await kv.mirror("f/", decode=json.loads)
    assert (dict(flags), flags.unreadable) == ({}, {"a"})
    assert "The value of 'f/a' cannot be decoded" in caplog.text

    changes = asyncio.Queue()
    flags.on_change(lambda names: 1 / 0)
    flags.on_change(changes.put_nowait)
    for value in ("[1]", "[2]"):
        await kv.put("f/a", value)
        await asyncio.wait_for(changes.get(), 60)

    assert (dict(flags), flags.unreadable) == ({"a": [2]}, set())
    assert "ZeroDivisionError" in caplog.text


def test_blocking_callbacks_may_use_the_client_without_stalling_the_mirror(http_server: ThreadedHttpServer) -> None:
    with Client(http_server.endpoint, timeout_s=60) as kv:
        settings = kv.mirror("config/")
        with pytest.raises(TypeError, match="For a coroutine function use AsyncClient"):
            settings.on_change(asyncio.sleep)
        calls = queue.SimpleQueue()
        proceed = threading.Event()

        @settings.on_change
        def reload(names: set[str]) -> None:
            calls.put((names, kv.get_text("config/a")))
            assert proceed.wait(60)
            settings.wait_until_current()

        kv.put("config/a", "1")
        assert calls.get(timeout=60) == ({"a"}, "1")

        kv.put("config/b", "2")
        kv.put("config/c", "3")
        kv._thread.run(settings._wrapped.wait_until_current())
        assert settings == {"a": "1", "b": "2", "c": "3"}

        proceed.set()
        settings.wait_until_current()
        assert calls.get_nowait() == ({"b", "c"}, "1")

    assert settings["c"] == "3"
    settings.close()


@pytest.fixture
def frequent_progress(monkeypatch):
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.02)


@pytest.mark.parametrize("writes", [1, 3, 6])
@pytest.mark.parametrize("founded_before_reconnection", [True, False])
@pytest.mark.usefixtures("frequent_progress")
async def test_mirror_reloads_a_rebuilt_store_at_any_revision(node, kv, writes, founded_before_reconnection):
    store = node.store
    store.machine.contents.settings[FOUNDED_MS] = 1
    mirror = await kv.mirror("c/")
    for number in range(3):
        store.apply(commands.put(b"c/old%d" % number, b"old"))
    await eventually(lambda: len(mirror) == 3)

    store.watches.close()
    store.install(Machine())
    store.watches = Watches(store.deadlines, store.budget, store)
    store.end_watches = store.watches.close
    if not founded_before_reconnection:
        await eventually(lambda: len(store.watches) == 1)
    store.machine.contents.settings[FOUNDED_MS] = 2

    for number in range(writes):
        store.apply(commands.put(b"c/new%d" % number, b"new"))
    await eventually(lambda: mirror == {f"new{number}": "new" for number in range(writes)})


@pytest.mark.usefixtures("frequent_progress")
async def test_progress_is_never_ahead_of_the_store(node, kv):
    revision = (await kv.put("a", "1")).revision
    connection = await node.connect()
    async with kv.watch("a", start=100) as watch:
        waiting = asyncio.ensure_future(anext(watch))
        await connection.send(b"GET /v1/watch?key=a&from=100 HTTP/1.1\r\nHost: x\r\n\r\n")

        for _ in range(3):
            event = await connection.reader.readuntil(b"}")
            assert event.endswith(b'id: 99\nevent: progress\ndata: {"revision":%d}' % revision)
        assert watch.silent_s() is None
        waiting.cancel()
