"""Batches: as raw HTTP requests, and from the client library."""

import asyncio
import contextlib
import json
import random
from typing import Any

import msgspec
import pytest

from kvstore import limits
from kvstore.client import AsyncClient, Delete, Get, Put
from kvstore.client.results import WriteResult
from kvstore.errors import (
    BadRequest,
    ConnectionLost,
    DeadlineExceeded,
    IdempotencyConflict,
    KeyTooLong,
    KvError,
    NoQuorum,
    NotFound,
    PreconditionFailed,
    TooLarge,
)
from kvstore.model.results import Record
from kvstore.service.batch import execute_batch
from tests.support.fakes.faulty_servers import flaky_proxy, never_respond, raw_server, read_request
from tests.support.servers.http_server import HttpFixture, check_golden
from tests.support.servers.memory_store import MemoryStore

JSON = "application/json"
MSGPACK = "application/msgpack"


async def post_batch(node: HttpFixture, ops: list[dict[str, Any]], target: str = "/v1/batch", **members: Any) -> Any:
    """The results of a batch in JSON."""
    reply = await node.request("POST", target, body=json.dumps({"ops": ops, **members}).encode())
    assert reply.status == 200, reply.json
    return reply.json["results"]


class TestRoute:
    async def test_batched_operation_gets_the_same_result_as_alone(self, node: HttpFixture) -> None:
        ops = [
            {"op": "put", "key": "a", "value": "1", "if_absent": True},
            {"op": "put", "key": "a", "value": "2", "if_absent": True},
            {"op": "put", "key": "b", "value_base64": "/w==", "if_exists": True},
            {"op": "put", "key_base64": "/w==", "value": "3", "level": "one"},
            {"op": "get", "key": "before"},
            {"op": "get", "key": "absent", "level": "one"},
            {"op": "delete", "key": "a", "if_revision": 2},
            {"op": "delete", "key": "absent"},
        ]
        body = json.dumps({"ops": ops}).encode()
        await node.request("PUT", "/v1/kv/before", body=b"0")

        reply = await node.request("POST", "/v1/batch", "X-Request-Id: r1", body=body)
        check_golden("batch", reply)

        # The same operations, one at a time, on a second server.
        other = HttpFixture()
        await other.server.start()
        await other.request("PUT", "/v1/kv/before", body=b"0")
        alone = [
            await other.request("PUT", "/v1/kv/a", "If-None-Match: *", body=b"1"),
            await other.request("PUT", "/v1/kv/a", "If-None-Match: *", body=b"2"),
            await other.request("PUT", "/v1/kv/b", "If-Match: *", body=b"\xff"),
            await other.request("PUT", "/v1/kv/%ff?level=one", body=b"3"),
            await other.request("GET", "/v1/kv/before", "Accept: application/json"),
            await other.request("GET", "/v1/kv/absent?level=one", "Accept: application/json"),
            await other.request("DELETE", "/v1/kv/a", 'If-Match: "2"'),
            await other.request("DELETE", "/v1/kv/absent"),
        ]

        expected = [each.json | ({"request_id": None} if "request_id" in each.json else {}) for each in alone]
        assert reply.json["results"] == expected

        for conn in other.connections:
            conn.writer.close()
        await other.server.close()

    async def test_batch_accepts_and_returns_msgpack(self, node: HttpFixture) -> None:
        body = msgspec.msgpack.encode(
            {"ops": [{"op": "put", "key": b"\xff", "value": b"\x00"}, {"op": "get", "key_base64": "/w=="}]}
        )

        reply = await node.request("POST", "/v1/batch", f"Content-Type: {MSGPACK}", f"Accept: {MSGPACK}", body=body)

        written, read = msgspec.msgpack.decode(reply.body)["results"]
        assert (reply.status, reply.headers["Content-Type"]) == (200, MSGPACK)
        assert (written["key_base64"], written["revision"]) == ("/w==", 1)
        assert (read["value_base64"], read["mod_revision"]) == ("AA==", 1)

    async def test_query_level_is_the_default_for_operations(self, node: HttpFixture) -> None:
        ops = [{"op": "put", "key": "a", "value": ""}, {"op": "put", "key": "b", "value": "", "level": "all"}]
        results = await post_batch(node, ops, "/v1/batch?level=one&timeout_ms=900")
        assert [(each["level"], each["outcome"]) for each in results] == [("one", "pending"), ("all", "committed")]
        assert [0 < timeout_s <= 0.9 for *_, timeout_s in node.store.calls] == [True, True]

    async def test_writes_with_a_session_or_idempotency_key_are_applied_once(self, node: HttpFixture) -> None:
        session = (await node.request("POST", "/v1/sessions")).json["session"]
        ops = [
            {"op": "put", "key": "s", "value": "1", "sequence": 1},
            {"op": "put", "key": "s", "value": "2", "sequence": 2},
            {"op": "put", "key": "k", "value": "1", "idempotency_key": "mine"},
        ]

        first = await post_batch(node, ops, session=session, floor=1)
        assert await post_batch(node, ops, session=session, floor=1) == first
        assert node.store.revision == 3

        ops[2]["value"] = "other"
        ops[1]["sequence"] = 3
        results = await post_batch(node, ops, session=session, floor=3)
        # The first sequence is below the floor, which is refused as a bad request.
        assert [each.get("code") for each in results] == ["bad_request", None, "idempotency_conflict"]

        late = await post_batch(
            node, [{"op": "put", "key": "s", "value": "2", "sequence": 2}], session=session, floor=2
        )
        assert (late[0]["code"], late[0]["outcome"]) == ("idempotency_expired", "unknown")

    async def test_invalid_operation_fails_alone(self, node: HttpFixture) -> None:
        ops = [
            {"op": "put", "key": "", "value": "x"},
            {"op": "get", "key": ""},
            {"op": "put", "key": "k" * 4_097, "value": "x"},
            {"op": "put", "key": "k", "value": "v" * (limits.VALUE_BYTES_MAX + 1)},
            {"op": "put", "key": "k"},
            {"op": "put", "key": "k", "value": "x", "value_base64": "eA=="},
            {"op": "put", "key": "k", "value": "x", "if_absent": True, "if_revision": 1},
            {"op": "put", "key": "k", "value": "x", "level": "one", "if_absent": True},
            {"op": "put", "key": "k", "value": "x", "sequence": 1},
            {"op": "put", "key": "k", "value": "x", "idempotency_key": ""},
            {"op": "put", "key": "good", "value": "x"},
        ]

        results = await post_batch(node, ops)

        assert [(each.get("status"), each.get("outcome")) for each in results] == [
            (400, "not_applied"),
            (400, None),
            (414, "not_applied"),
            (413, "not_applied"),
            *[(400, "not_applied")] * 6,
            (None, "committed"),
        ]
        assert set(node.store.records) == {b"good"}

    @pytest.mark.parametrize(
        ("body", "content_type"),
        [
            (b"", JSON),
            (b"[]", JSON),
            (b"{}", JSON),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x"}, {"op": "swap", "key": "k"}]}', JSON),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x", "levle": "all"}]}', JSON),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x", "level": "most"}]}', JSON),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x", "if_revision": 0}]}', JSON),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x", "if_revision": null}]}', JSON),
            (b'{"ops": [{"op": "delete", "key": "k", "if_revision": null}]}', JSON),
            (msgspec.msgpack.encode({"ops": [{"op": "delete", "key": "k", "if_revision": None}]}), MSGPACK),
            (b'{"ops": [{"op": "put", "key": "k", "value": "x", "if_revision": 9223372036854775808}]}', JSON),
            (b'{"ops": [{"op": "put", "key": 1, "value": "x"}]}', JSON),
            (b'{"ops": [{"op": "put", "key": "\\ud800", "value": "x"}]}', JSON),
            (b'{"ops": [{"op": "put", "key_base64": "?", "value": "x"}]}', JSON),
            (b'{"ops": [{"op": "get", "key": "k", "if_revision": 3}]}', JSON),
            (b'{"ops": [], "more": 1}', JSON),
            (b'{"ops": [', JSON),
            (b"[" * 100_000, JSON),
            (b"\xff", MSGPACK),
            (b"\x81\xa3ops\xdd\xff\xff\xff\xff", MSGPACK),
            (b"\x91" * 100_000, MSGPACK),
            (b'{"ops": []}', "text/plain"),
        ],
    )
    async def test_malformed_batch_is_refused_entirely(self, node: HttpFixture, body: bytes, content_type: str) -> None:
        reply = await node.request("POST", "/v1/batch", f"Content-Type: {content_type}", body=body)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (400, "bad_request", "not_applied")
        assert node.store.calls == []

    @pytest.mark.parametrize("header", ["Idempotency-Key: x", "KV-Session: 1/1/1"])
    async def test_idempotency_header_on_a_whole_batch_is_refused(self, node: HttpFixture, header: str) -> None:
        reply = await node.request("POST", "/v1/batch", header, body=b'{"ops":[]}')
        assert reply.status == 400

    async def test_invalid_text_in_msgpack_fails_only_its_operation(self, node: HttpFixture) -> None:
        ops = [{"op": "put", "key": 7, "value": b"x"}, {"op": "put", "key": b"k", "value": [1]}]
        ops.append({"op": "put", "key_base64": "?", "value": b"x"})
        body = msgspec.msgpack.encode({"ops": ops})

        reply = await node.request("POST", "/v1/batch", f"Content-Type: {MSGPACK}", body=body)
        assert [each["status"] for each in reply.json["results"]] == [400, 400, 400]

    async def test_batch_limits_are_enforced(self, node: HttpFixture) -> None:
        ops_max = limits.BATCH_OPS_MAX
        assert len(await post_batch(node, [{"op": "get", "key": "k"}] * ops_max)) == ops_max

        body = json.dumps({"ops": [{"op": "get", "key": "k"}] * (ops_max + 1)}).encode()
        assert (await node.request("POST", "/v1/batch", body=body)).status == 400

        reply = await node.request("POST", "/v1/batch", f"Content-Length: {limits.BATCH_BODY_BYTES_MAX + 1}")
        assert (reply.status, reply.json["outcome"]) == (413, "not_applied")
        assert await post_batch(node, []) == []


@pytest.fixture
def batch_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of operations in each batch that the server received."""
    seen: list[int] = []

    def counting_execute(store: Any, items: Any, **options: Any) -> Any:
        seen.append(len(items))
        return execute_batch(store, items, **options)

    monkeypatch.setattr("kvstore.http.batch.execute_batch", counting_execute)
    return seen


class TestClientBatch:
    async def test_results_match_single_calls_in_operation_order(self, endpoint: str) -> None:
        async with AsyncClient([endpoint]) as client:
            first = await client.put(b"a", b"1")

            results = await client.batch(
                [
                    Get(b"a"),
                    Put(b"a", b"2", if_revision=first.revision),
                    Put(b"a", b"3", if_absent=True),
                    Delete(b"absent"),
                    Get(b"absent"),
                    Put(b"one", b"v", level="one"),
                    Put(b"all", b"\xff", level="all"),
                    Put(b"", b"v"),
                    Put(b"k" * 4_097, b"v"),
                    Put(b"k", bytes(limits.VALUE_BYTES_MAX + 1)),
                    Get(b"k", level="most"),
                    Put(b"k", b"v", if_revision=-1),
                    Put(b"k", b"v", idempotency_key=" "),
                ]
            )

            assert [type(each) for each in results] == [
                Record,
                WriteResult,
                PreconditionFailed,
                NotFound,
                type(None),
                WriteResult,
                WriteResult,
                BadRequest,
                KeyTooLong,
                TooLarge,
                BadRequest,
                BadRequest,
                BadRequest,
            ]
            assert isinstance(results[0], Record)
            assert results[0].value == b"1"
            assert isinstance(results[5], WriteResult)
            receipt = await client.receipt(results[5].receipt or "")
            assert (results[5].outcome, receipt.state) == ("pending", "pending")

            assert await client.batch([]) == []

    async def test_batch_larger_than_one_request_is_split(
        self, endpoint: str, store: MemoryStore, batch_sizes: list[int]
    ) -> None:
        keys = [b"k%05d" % number for number in range(12_000)]
        async with AsyncClient([endpoint], timeout_s=60) as client:
            results = await client.batch([Put(key, key) for key in keys])
            assert all(isinstance(each, WriteResult) for each in results)

            found = await client.batch([Get(key) for key in keys])
            assert [each.value for each in found if isinstance(each, Record)] == keys

        assert store.revision == 12_000
        assert max(batch_sizes) <= limits.CLIENT_BATCH_OPS_MAX
        assert len(store.machine.sessions) == 0

    async def test_reads_that_overflow_the_batch_response_are_sent_individually(
        self, endpoint: str, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def refuse_as_too_large(_store: Any, ops: Any, *, timeout_s: float) -> list[Any]:
            return [TooLarge("no room", read=True) for _ in ops]

        async with AsyncClient([endpoint]) as client:
            await client.put(b"k", b"v")
            monkeypatch.setattr("kvstore.http.batch.execute_batch", refuse_as_too_large)
            record, absent = await client.batch([Get(b"k"), Get(b"absent")])

        assert isinstance(record, Record)
        assert (record.value, absent) == (b"v", None)

    async def test_idempotency_key_can_be_retried_by_another_client(self, endpoint: str, store: MemoryStore) -> None:
        async with AsyncClient([endpoint]) as one, AsyncClient([endpoint]) as other:
            op = Put(b"k", b"v", if_absent=True, idempotency_key="order 66-ü")
            assert await one.batch([op]) == await other.batch([op])

            (conflict,) = await other.batch([op._replace(value=b"w")])
            assert isinstance(conflict, IdempotencyConflict)
        assert store.revision == 1

    async def test_a_session_that_expired_is_replaced(self, endpoint: str, store: MemoryStore) -> None:
        async with AsyncClient([endpoint]) as client:
            await client.batch([Put(b"k", b"1")])
            store.advance_log_time(600_001)

            results = await client.batch([Put(b"k", b"2"), Put(b"l", b"2")])
            assert all(isinstance(each, WriteResult) for each in results)
        assert store.revision == 3

    async def test_lost_batch_without_a_session_is_unknown_and_not_resent(self) -> None:
        arrived = []

        async def drop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            arrived.append(await read_request(reader))

        async with raw_server(drop) as endpoint, AsyncClient([endpoint], sessions=False) as client:
            results = await client.batch([Put(b"a", b"1"), Put(b"b", b"1")])

        assert [type(each) for each in results] == [ConnectionLost, ConnectionLost]
        assert len(arrived) == 1
        assert results[0] is not results[1]

    async def test_deadline_covers_all_operations_and_reads_report_no_effect(self) -> None:
        async with raw_server(never_respond) as endpoint, AsyncClient([endpoint], sessions=False) as client:
            async with asyncio.timeout(5):
                put, one, get = await client.batch(
                    [Put(b"a", b"1"), Put(b"b", b"1", level="one"), Get(b"c")], timeout_s=0.3
                )

        assert isinstance(put, DeadlineExceeded)
        assert isinstance(one, DeadlineExceeded)
        assert isinstance(get, DeadlineExceeded)
        assert (put.outcome, one.outcome, get.outcome) == ("unknown", "unknown", None)

    async def test_refused_batch_is_retried_and_reported_per_operation(self, endpoint: str, store: MemoryStore) -> None:
        async with AsyncClient([endpoint], timeout_s=1) as client:
            await client.put(b"k", b"v")
            store.fail = NoQuorum("lost")
            results = await client.batch([Put(b"a", b"1"), Get(b"k")])

        assert all(isinstance(each, NoQuorum) for each in results)
        assert [each.outcome for each in results if isinstance(each, KvError)] == ["not_applied", None]


class TestAutomaticBatching:
    async def test_calls_in_one_loop_iteration_are_batched(
        self, endpoint: str, store: MemoryStore, batch_sizes: list[int]
    ) -> None:
        async with AsyncClient([endpoint], batching=True) as client:
            written = await asyncio.gather(*(client.put(b"k%d" % number, b"v") for number in range(50)))
            assert sorted(each.revision or 0 for each in written) == list(range(1, 51))

            values = await asyncio.gather(*(client.get_value(b"k%d" % number) for number in range(51)))
            assert values == [b"v"] * 50 + [None]

            read, gone = await asyncio.gather(client.get(b"k0"), client.delete(b"k1"))
            assert read is not None
            assert gone.revision == 51

            with pytest.raises(PreconditionFailed):
                await client.put(b"k0", b"w", if_absent=True)

        # Many reads are sent in two halves, so that the cluster always has a batch to work on.
        assert batch_sizes[:3] == [50, 25, 26]

    async def test_batched_calls_keep_their_own_deadlines(self) -> None:
        async with (
            raw_server(never_respond) as endpoint,
            AsyncClient([endpoint], batching=True, sessions=False) as client,
        ):
            loop = asyncio.get_running_loop()
            started = loop.time()

            async def seconds_until_timeout(timeout_s: float) -> float:
                with pytest.raises(DeadlineExceeded):
                    await client.put(b"k", b"v", timeout_s=timeout_s)
                return loop.time() - started

            short, long = await asyncio.gather(seconds_until_timeout(0.2), seconds_until_timeout(1.0))

        assert short < 0.9 <= long

    async def test_refused_call_does_not_affect_the_others(self, endpoint: str, store: MemoryStore) -> None:
        async with AsyncClient([endpoint], batching=True) as client:
            results = await asyncio.gather(
                client.put(b"", b"v"),
                client.put(b"k", b"v", if_revision=-1),
                client.put(b"k", bytes(limits.VALUE_BYTES_MAX + 1)),
                client.put(b"k", b"v"),
                return_exceptions=True,
            )

        assert [type(each) for each in results] == [BadRequest, BadRequest, TooLarge, WriteResult]

    async def test_cancelled_caller_does_not_cancel_the_others(self, endpoint: str, store: MemoryStore) -> None:
        store.gate = asyncio.Event()
        async with AsyncClient([endpoint], batching=True, sessions=False) as client:
            first, second = (asyncio.create_task(client.put(key, b"v")) for key in (b"a", b"b"))
            await store.entered.wait()
            unsent = asyncio.create_task(client.put(b"c", b"v"))
            await asyncio.sleep(0)

            first.cancel()
            unsent.cancel()
            store.gate.set()

            assert (await second).outcome == "committed"
            with pytest.raises(asyncio.CancelledError):
                await first
        assert set(store.records) == {b"a", b"b"}

    async def test_close_ends_waiting_calls(self, endpoint: str, store: MemoryStore) -> None:
        store.gate = asyncio.Event()
        client = AsyncClient([endpoint], batching=True, sessions=False)
        sent = asyncio.create_task(client.put(b"a", b"v"))
        await store.entered.wait()
        unsent = asyncio.create_task(client.get(b"a"))
        await asyncio.sleep(0)

        await client.close()

        for each in (sent, unsent):
            with pytest.raises(ConnectionLost):
                await each
        store.gate.set()

    @pytest.mark.parametrize("seed", range(2))
    @pytest.mark.usefixtures("short_backoff")
    async def test_increments_over_a_flaky_link_are_applied_once(
        self, endpoint: str, store: MemoryStore, seed: int
    ) -> None:
        rng = random.Random(seed)
        increments = 60

        async def count(client: AsyncClient, key: bytes) -> None:
            revision = (await client.put(key, b"0", if_absent=True)).revision
            for number in range(1, increments + 1):
                revision = (await client.put(key, b"%d" % number, if_revision=revision)).revision

        async with contextlib.AsyncExitStack() as stack:
            proxies = [await stack.enter_async_context(flaky_proxy(endpoint, rng, 0.3)) for _ in range(2)]
            client = await stack.enter_async_context(AsyncClient(proxies, timeout_s=20, batching=True))
            keys = [b"counter/%d" % number for number in range(8)]
            await asyncio.gather(*(count(client, key) for key in keys))
            assert client.retries > 10

        found = {key: (record.value, record.version) for key, record in store.records.items()}
        assert found == dict.fromkeys(keys, (b"%d" % increments, increments + 1))
