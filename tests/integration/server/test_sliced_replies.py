"""Large concurrent HTTP and etcd responses are built in slices, with the same content as small ones."""

import asyncio
import json
from base64 import b64decode
from unittest import mock

import msgspec
import pytest

from kvstore import limits
from kvstore.etcd.proto.rpc_pb2 import RangeRequest, RequestOp, TxnRequest
from kvstore.http import streams
from kvstore.model import commands, stream_actions
from kvstore.model.streams import pack_fields
from tests.support.programs.etcd import Stub, channel
from tests.support.servers.etcd_server import EtcdFixture
from tests.support.turns import TurnMeter

KEYS = [b"k%03d" % number for number in range(400)]
ALL_KEYS = {"key": b"k", "range_end": b"l"}
CLIENTS = 4


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    for name, value in (
        ("TURN_ITEMS", 400),
        ("SLICE_ITEMS", 50),
        ("SLICE_SMALL_ITEMS", 4),
        ("ETCD_RANGE_PAGE_KEYS", 25),
    ):
        monkeypatch.setattr(limits, f"{name}_MAX", value)


@pytest.fixture
async def etcd():
    node = EtcdFixture()
    await node.server.start()
    fill(node.store)
    async with channel("{}:{}".format(*node.server.address)) as connection:
        node.stub = Stub(connection)
        yield node
    await node.server.close()


def fill(store):
    for number, key in enumerate(KEYS):
        store.apply(commands.put(key, b"%d" % (number % 7)))


async def sliced_reply(request, *, atomic=0):
    """Sends several concurrent requests, asserts that no loop iteration did too much work, and returns one reply.

    `atomic` is an allowance of items for copying the records, which cannot be split into slices.
    """
    with TurnMeter() as meter:
        replies = await asyncio.gather(*(request() for _ in range(CLIENTS)))
    assert meter.total >= CLIENTS * len(KEYS)
    assert meter.longest <= limits.TURN_ITEMS_MAX + 2 * limits.SLICE_ITEMS_MAX + atomic
    return replies[0]


@pytest.mark.parametrize(
    ("accept", "records_of"),
    [
        pytest.param("application/json", lambda body: json.loads(body)["records"], id="json"),
        pytest.param("application/msgpack", lambda body: msgspec.msgpack.decode(body)["records"], id="msgpack"),
        pytest.param("application/x-ndjson", lambda body: map(json.loads, body.splitlines()), id="ndjson"),
    ],
)
async def test_large_http_range_is_sliced(node, accept, records_of):
    fill(node.store)
    reply = await sliced_reply(lambda: node.request("GET", "/v1/kv?prefix=k", f"Accept: {accept}"), atomic=len(KEYS))
    assert [record["key"].encode() for record in records_of(reply.body)] == KEYS


async def test_large_http_transaction_is_sliced(node):
    fill(node.store)
    body = json.dumps({"then": [{"op": "range", "prefix": "k", "limit": len(KEYS)}]}).encode()
    reply = await sliced_reply(lambda: node.request("POST", "/v1/txn", "Content-Type: application/json", body=body))
    assert [record["key"].encode() for record in reply.json["results"][0]["records"]] == KEYS


async def test_large_etcd_range_is_sliced_over_grpc_and_json(etcd):
    assert [kv.key for kv in (await sliced_reply(lambda: etcd.stub.range(**ALL_KEYS))).kvs] == KEYS
    document = await sliced_reply(lambda: etcd.post("kv/range", key="aw==", range_end="bA=="))
    assert [b64decode(kv["key"]) for kv in document["kvs"]] == KEYS


@pytest.mark.parametrize("limit", [0, 1, 90, len(KEYS)])
async def test_sorted_etcd_range_is_stable(etcd, limit):
    response = await sliced_reply(
        lambda: etcd.stub.range(**ALL_KEYS, sort_target="VALUE", sort_order="DESCEND", limit=limit)
    )

    expected = sorted(KEYS, key=lambda key: int(key[1:]) % 7, reverse=True)
    assert [kv.key for kv in response.kvs] == expected[: limit or None]
    assert (response.count, response.more) == (len(KEYS), 0 < limit < len(KEYS))


async def test_large_etcd_transaction_is_sliced(etcd):
    request = TxnRequest(success=[RequestOp(request_range=RangeRequest(**ALL_KEYS))])

    async def transact():
        return await etcd.stub.Txn(request)

    assert [kv.key for kv in (await sliced_reply(transact)).responses[0].response_range.kvs] == KEYS


async def test_ranges_work_at_more_past_revisions_than_the_cache_holds(etcd):
    for key in KEYS[::2]:
        etcd.store.apply(commands.delete(key))

    with TurnMeter() as meter:
        responses = await asyncio.gather(*(etcd.stub.range(**ALL_KEYS, revision=count + 1) for count in range(1, 21)))

    assert [[kv.key for kv in response.kvs] for response in responses] == [KEYS[:count] for count in range(1, 21)]
    assert [response.count for response in responses] == list(range(1, 21))
    assert meter.total > 20 * len(KEYS)
    assert meter.within_budget


@pytest.mark.parametrize("route", ["keys", "usage", "dump"])
async def test_concurrent_keyspace_pages_are_built_in_separate_loop_iterations(node, route):
    fill(node.store)

    with TurnMeter() as meter:
        replies = await asyncio.gather(*(node.request("GET", f"/v1/{route}?prefix=k") for _ in range(CLIENTS)))

    assert [reply.status for reply in replies] == [200] * CLIENTS
    assert len(KEYS) <= meter.longest < meter.total // 2


async def test_events_are_decoded_in_slices(node, monkeypatch):
    for key in KEYS:
        node.store.apply(
            commands.stream(b"s", stream_actions.Add(b"", pack_fields([b"key", key]), trim=None, must_exist=0))
        )
    decoded = mock.Mock(side_effect=streams.event_of)
    most_per_turn = 0
    monkeypatch.setattr(streams, "event_of", decoded)
    monkeypatch.setattr(limits, "TURN_ITEMS_MAX", 50)

    reading = asyncio.ensure_future(node.request("GET", f"/v1/streams/s?limit={len(KEYS)}"))
    while not reading.done():
        before = decoded.call_count
        await asyncio.sleep(0)
        most_per_turn = max(most_per_turn, decoded.call_count - before)

    assert [event["fields"]["key"].encode() for event in reading.result().json["events"]] == KEYS
    assert 0 < most_per_turn <= 2 * limits.SLICE_ITEMS_MAX
