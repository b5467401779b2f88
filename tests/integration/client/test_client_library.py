"""Client helpers against a server with an in-memory store: text and JSON values, counters, run-once locks, messages,
and closing.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import date

import pytest

from kvstore.client import AlreadyDone, AsyncClient, Client, Delete, LockTimeout, Put, txn
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Broken
from kvstore.errors import (
    ConnectionLost,
    GroupExists,
    LeaseLost,
    NoQuorum,
    NotFound,
    PreconditionFailed,
    StreamNotFound,
)
from tests.support.servers.http_server import HttpFixture, ThreadedHttpServer, connect


async def test_text_and_json_round_trip_and_absent_key_gives_default(kv: AsyncClient) -> None:
    await kv.put_json("j", {"grüße": [1, None]})
    await kv.put("empty", "")
    await kv.put("binary", b"\xff")

    assert await kv.get_json("j") == {"grüße": [1, None]}
    assert await kv.get_text("j") == '{"grüße": [1, null]}'
    assert (await kv.get_text("empty", "default"), await kv.get_value("empty", b"default")) == ("", b"")
    for read in (kv.get_value, kv.get_text, kv.get_json):
        assert (await read("absent"), await read("absent", default=5)) == (None, 5)

    with pytest.raises(ValueError, match=r"'binary' is not UTF-8 text. Read it with get_value\(\)"):
        await kv.get_text("binary")
    with pytest.raises(ValueError, match="'empty' is not JSON"):
        await kv.get_json("empty")


@pytest.mark.parametrize("batching", [False, True])
async def test_a_failed_condition_names_the_key(node: HttpFixture, batching: bool) -> None:
    async with connect(node, batching=batching) as kv:
        revision = (await kv.put("greeting", "hello")).revision
        for call, kind, detail in (
            (kv.put("greeting", "x", if_absent=True), PreconditionFailed, f"already exists (revision {revision})"),
            (kv.put("greeting", "x", if_revision=99), PreconditionFailed, f"is at revision {revision}, not 99"),
            (kv.delete("greeting", if_revision=99), PreconditionFailed, f"is at revision {revision}, not 99"),
        ):
            with pytest.raises(kind) as raised:
                await call
            assert str(raised.value) == f"'greeting' {detail}. Nothing was changed."
            assert raised.value.detail == f"'greeting' {detail}"

        with pytest.raises(PreconditionFailed, match=r"^'other' does not exist"):
            await kv.put("other", "x", if_exists=True)

        exists, absent = await kv.batch([Put("greeting", "x", if_absent=True), Delete("a\nb")])
        assert "'greeting' already exists" in str(exists)
        assert isinstance(absent, NotFound)
        assert str(absent) == r"'a\nb' does not exist. Nothing was changed."


async def test_errors_of_streams_name_stream_and_group(kv: AsyncClient) -> None:
    await kv.publish("jobs", {"n": "1"})
    with pytest.raises(StreamNotFound) as raised:
        await kv.consume("jobs", "mailers", "me")
    assert str(raised.value) == "Stream 'jobs' has no group 'mailers'. Create it with add_group()."
    with pytest.raises(StreamNotFound, match="Stream 'other' does not exist"):
        await kv.stream("other")

    await kv.add_group("jobs", "mailers", start="0")
    (event,) = await kv.consume("jobs", "mailers", "me")
    assert await kv.acknowledge("jobs", "mailers", event) == 1

    with pytest.raises(GroupExists, match="Stream 'jobs' already has a group 'mailers'. Pass exist_ok=True"):
        await kv.add_group("jobs", "mailers")
    await kv.add_group("jobs", "mailers", start="0", exist_ok=True)
    assert await kv.consume("jobs", "mailers", "me") == []


async def test_the_steps_of_a_transaction_may_come_from_a_generator(kv: AsyncClient) -> None:
    done = await kv.txn((~txn.exists(key) for key in "ab"), (txn.Put(key, "1") for key in "ab"))
    assert (done.succeeded, [step.key for step in done.results]) == (True, [b"a", b"b"])


# -- counters


class LossyTransport(HttpTransport):
    """Loses every third response, after the request was executed."""

    count = 0

    async def send(self, endpoint, request, **limits):
        reply = await super().send(endpoint, request, **limits)
        self.count += 1
        if self.count % 3 == 0:
            raise Broken("lost")
        return reply


@pytest.mark.parametrize("ttl", [None, 60])
async def test_each_increment_counts_once_under_contention_and_lost_responses(
    node: HttpFixture, ttl: int | None
) -> None:
    async def count() -> list[int]:
        async with connect(node, transport=LossyTransport()) as kv:
            values = []
            for _ in range(2):
                values += await asyncio.gather(kv.increment("n", ttl=ttl), kv.increment("n", ttl=ttl))
            assert kv.retries
            return values

    counted = await asyncio.gather(*(count() for _ in range(3)))
    assert sorted(value for values in counted for value in values) == list(range(1, 13))
    assert node.store.records[b"n"].value == b"12"


async def test_concurrent_increments_of_one_client_are_one_write(kv: AsyncClient) -> None:
    assert await asyncio.gather(*(kv.increment("n", by=2) for _ in range(100))) == list(range(2, 201, 2))
    assert (await kv.get("n")).version == 1
    assert await kv.increment("n", -201) == -1


async def test_counter_keeps_the_ttl_of_its_first_increment(kv: AsyncClient) -> None:
    await kv.increment("n", ttl=60)
    lease = (await kv.get("n")).lease
    assert await kv.increment("n", ttl=90) == 2
    assert await kv.leases() == [lease]
    assert (await kv.lease_status(lease)).ttl == 60

    await kv.revoke(lease)
    assert await kv.increment("n", ttl=60) == 1


async def test_invalid_increment_changes_nothing(kv: AsyncClient, node: HttpFixture) -> None:
    await kv.put("text", "blue")
    with pytest.raises(ValueError, match="The value of 'text' is not an integer. Nothing was changed."):
        await kv.increment("text")

    await kv.put("big", str(2**63 - 2))
    results = await asyncio.gather(kv.increment("big", 2), kv.increment("big"), return_exceptions=True)
    assert (type(results[0]), results[1]) == (OverflowError, 2**63 - 1)

    node.store.fail = NoQuorum("no majority", read=True)
    with pytest.raises(NoQuorum) as raised:
        await kv.increment("n")
    assert raised.value.outcome == "not_applied"

    node.store.fail = None
    assert await kv.increment("n") == 1


# -- locks


async def test_failed_nonblocking_acquire_names_the_holder(kv: AsyncClient) -> None:
    async with kv.lock("nightly", value="host-1"):
        for contender in (kv.lock("nightly", wait_s=0), kv.elect("nightly", wait_s=0)):
            with pytest.raises(LockTimeout, match="is held by host-1"):
                await contender.__aenter__()
    async with kv.lock("nightly", wait_s=0):
        pass


async def test_run_once_lock_repeats_its_work_until_it_succeeds(kv: AsyncClient) -> None:
    runs = []

    async def run(label, *, fails=False) -> None:
        async with kv.lock("nightly", ttl=600, once=label):
            runs.append(label)
            if fails:
                raise OSError

    with pytest.raises(OSError, match=r"^$"):
        await run("2026-12-24", fails=True)

    results = await asyncio.gather(*(run("2026-12-24") for _ in range(3)), return_exceptions=True)
    assert sorted(type(result).__name__ for result in results) == ["AlreadyDone", "AlreadyDone", "NoneType"]

    await run("2026-12-25")
    with pytest.raises(AlreadyDone, match="To repeat it, delete 'nightly.done/2026-12-24'"):
        await run(date(2026, 12, 24))

    assert runs == ["2026-12-24", "2026-12-24", "2026-12-25"]
    assert await kv.leases() == []


async def test_a_run_that_lost_its_lock_is_not_recorded(kv: AsyncClient) -> None:
    with pytest.raises(LeaseLost, match="not recorded as done"):
        async with kv.lock("nightly", once="today") as lock:
            await kv.delete(lock.key)
    assert (await kv.range("nightly")).count == 0


# -- closing


async def test_closing_the_client_ends_iteration_in_other_tasks(node: HttpFixture) -> None:
    kv = connect(node)
    await kv.put("k", "v")
    await kv.publish("s", {"n": "1"})
    iterators = [kv.watch("k", start=1), kv.follow("s", after="0"), kv.elect("e").observe()]
    for iterator in iterators:
        await anext(iterator)
    waiting = asyncio.gather(*(anext(iterator, "ended") for iterator in iterators))
    await kv.get("k")

    await kv.close()
    assert await asyncio.wait_for(waiting, 60) == ["ended"] * 3


async def test_closing_fails_an_increment_in_progress(node: HttpFixture) -> None:
    kv = connect(node)
    node.store.gate = asyncio.Event()
    waiting = asyncio.ensure_future(kv.increment("n"))
    await node.store.entered.wait()

    await kv.close()
    with pytest.raises(ConnectionLost):
        await waiting
    node.store.gate.set()


def test_closing_the_client_ends_iteration_in_other_threads(http_server: ThreadedHttpServer) -> None:
    with ThreadPoolExecutor(3) as pool, Client(http_server.endpoint, timeout_s=60) as kv:
        kv.put("k", "v")
        kv.publish("s", {"n": "1"})
        iterators = [kv.watch("k", start=1), kv.follow("s", after="0"), kv.elect("e").observe()]
        for iterator in iterators:
            next(iterator)
        waiting = [pool.submit(list, iterator) for iterator in iterators]
        kv.get("k")

    assert [each.result(60) for each in waiting] == [[], [], []]
