"""Every public method of the client goes on to the second endpoint while the first one hangs."""

import asyncio
import inspect
import io
import json
import traceback
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from kvstore import limits
from kvstore.client import AsyncClient, KvError, Put, txn
from kvstore.errors import BadRequest
from tests.support.fakes.faulty_servers import never_respond, raw_server, read_request
from tests.support.long_cases import long_after

WITHOUT_REQUESTS = {"close", "from_env", "from_profile", "from_url"}
METHODS = {name for name, _ in inspect.getmembers(AsyncClient, callable) if name[0] != "_"} - WITHOUT_REQUESTS
# Values of required parameters; any other one is text.
VALUES = {
    "at": datetime(2020, 1, 1, tzinfo=UTC),
    "events": ["1-0"],
    "fields": {"a": "b"},
    "file": io.BytesIO(),
    "lease_id": 1,
    "lease_ids": [1],
    "ops": [Put("a", "b")],
    "parts": [],
    "revision": 1,
    "ttl": 60,
}
OPTIONS = {
    "consume": {"wait_s": 30},
    "delete_keys": {"prefix": "a"},
    "delete_range": {"prefix": "a"},
    "grant_permission": {"key": "a"},
    "revoke_permission": {"key": "a"},
    "txn": {"then": [txn.Put("a", "b")]},
    "watch": {"key": "a"},
}
REFUSAL = "refused by the second endpoint"
SESSION = b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"session":1}'


async def refuse(reader, writer):
    """Opens sessions, and refuses all else."""
    body = json.dumps(BadRequest(REFUSAL).to_problem()).encode()
    head = b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while request := await read_request(reader):
            writer.write(SESSION if request.startswith(b"POST /v1/sessions") else head + body)


async def call(client, name):
    method = getattr(client, name)
    required = [each.name for each in inspect.signature(method).parameters.values() if each.default is each.empty]
    result = method(**{each: VALUES.get(each, "a") for each in required}, **OPTIONS.get(name, {}))

    if name == "batch":
        raise (await result)[0]
    if inspect.isawaitable(result):
        return await result
    if inspect.isasyncgen(result):
        return await anext(result)
    async with result:
        return None


@pytest.mark.parametrize(
    "options", long_after(1, [{}, {"sessions": False}, {"user": "app", "password": "secret"}]), ids=str
)
async def test_every_method_reaches_the_second_endpoint(monkeypatch, options):
    monkeypatch.setattr(limits, "CLIENT_PROBE_S_MIN", 0.1)

    async def outcome(name):
        async with AsyncClient([hanging, responding], timeout_s=20, **options) as client:
            try:
                return repr(await call(client, name))
            except KvError as error:
                # A write that was repeated reports its unknown outcome, with the refusal among the causes.
                return "".join(traceback.format_exception(error))

    async with raw_server(never_respond) as hanging, raw_server(refuse) as responding:
        outcomes = dict(zip(METHODS, await asyncio.gather(*map(outcome, METHODS)), strict=True))
    assert {name: text for name, text in outcomes.items() if REFUSAL not in text} == {}
