"""With `text=true`, records have `value` instead of `value_base64` where it is UTF-8."""

import json
import re

import pytest

from tests.support.steady import eventually

TEXT = {"value": "grün\r\n"}
ENCODED = {"value_base64": "Z3LDvG4NCg=="}
BINARY = {"value_base64": "/w=="}
GETS = [{"op": "get", "key": key} for key in "ab"]


def values_of(records):
    return [{name: each for name, each in record.items() if name.startswith("value")} for record in records]


@pytest.fixture
async def filled(node):
    await node.request("PUT", "/v1/kv/a", body=TEXT["value"].encode())
    await node.request("PUT", "/v1/kv/b", body=b"\xff")
    return node


@pytest.mark.parametrize(
    ("query", "expected"),
    [pytest.param("text=true", [TEXT, BINARY], id="text"), pytest.param("", [ENCODED, BINARY], id="default")],
)
async def test_gets_lists_batches_and_transactions(filled, query, expected):
    async def get(path):
        return (await filled.request("GET", f"{path}?{query}", "Accept: application/json")).json

    async def post(path, body):
        return (await filled.request("POST", f"{path}?{query}", body=json.dumps(body).encode())).json["results"]

    assert values_of([await get("/v1/kv/a"), await get("/v1/kv/b")]) == expected
    assert values_of((await get("/v1/kv"))["records"]) == expected
    assert values_of(await post("/v1/batch", {"ops": GETS})) == expected

    listed, nested = await post("/v1/txn", {"then": [{"op": "range", "prefix": ""}, {"op": "txn", "then": GETS}]})
    assert values_of(listed["records"]) == values_of(each["record"] for each in nested["results"]) == expected


async def test_a_get_with_text_sends_the_record_to_curl(filled):
    assert values_of([(await filled.request("GET", "/v1/kv/a?text=true", "Accept: */*")).json]) == [TEXT]


async def test_booleans_ignore_case(filled):
    reply = await filled.request("GET", "/v1/kv?keys_only=True&text=TRUE&reverse=False")
    assert [record["key"] for record in reply.json["records"]] == ["a", "b"]
    assert values_of(reply.json["records"]) == [{}, {}]


async def test_concurrent_watches_each_get_their_own_form(filled):
    connections = [await filled.connect(), await filled.connect()]
    for connection, text in zip(connections, (b"true", b"false"), strict=True):
        await connection.send(b"GET /v1/watch?key=a&previous=true&text=%b HTTP/1.1\r\nHost: x\r\n\r\n" % text)
    await eventually(lambda: len(filled.store.watches) == 2)

    await filled.request("PUT", "/v1/kv/a", body=TEXT["value"].encode())
    await eventually(lambda: filled.store.watches.queued_changes_and_lag() == (0, 0))
    filled.store.not_ready = "no leader is known"  # ends the watches

    for connection, expected in zip(connections, (TEXT, ENCODED), strict=True):
        (event,) = map(json.loads, re.findall(rb"event: put\ndata: (.*)", (await connection.reply()).body))
        assert values_of([event, event["previous"]]) == [expected, expected]
