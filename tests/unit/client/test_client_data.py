"""The types that every client method accepts for keys and values, and the forms of endpoints."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvstore.client import AsyncClient, Delete, Get, Put, txn
from kvstore.client.endpoints import DEFAULT_ENDPOINT, parse_endpoints
from kvstore.client.retry import Pacing
from kvstore.client.transport import NotSent, Request, Stream
from kvstore.errors import CannotConnect
from kvstore.tls.certificates import BadCertificates
from tests.support.fakes.scripted_transport import RECORD, A, B, ScriptedTransport

Call = Callable[[AsyncClient, Any], Awaitable[object]]


async def open_watch(client: AsyncClient, **arguments: Any) -> None:
    await client.watch(**arguments).__aenter__()


# Every method that takes a key, a range bound or a value, with one such argument as a parameter.
CALLS: dict[str, Call] = {
    "put a key": lambda client, data: client.put(data, b"v"),
    "put a value": lambda client, data: client.put(b"k", data),
    "get": lambda client, data: client.get(data),
    "get_value": lambda client, data: client.get_value(data),
    "get_text": lambda client, data: client.get_text(data),
    "get_json": lambda client, data: client.get_json(data),
    "put_json": lambda client, data: client.put_json(data, {}),
    "increment": lambda client, data: client.increment(data),
    "mirror": lambda client, data: client.mirror(data).begin(),
    "delete": lambda client, data: client.delete(data),
    "range": lambda client, data: client.range(prefix=data),
    "range from": lambda client, data: client.range(start=data),
    "range to": lambda client, data: client.range(end=data),
    "pages": lambda client, data: anext(client.pages(prefix=data)),
    "scan": lambda client, data: anext(client.scan(start=data)),
    "delete_range": lambda client, data: client.delete_range(prefix=data),
    "batch put": lambda client, data: client.batch([Put(data, data)]),
    "batch delete": lambda client, data: client.batch([Delete(data)]),
    "batch get": lambda client, data: client.batch([Get(data)]),
    "txn put": lambda client, data: client.txn(then=[txn.Put(data, data)]),
    "txn get": lambda client, data: client.txn(then=[txn.Get(data)]),
    "txn delete": lambda client, data: client.txn(otherwise=[txn.Delete(data)]),
    "txn range": lambda client, data: client.txn(then=[txn.Range(prefix=data)]),
    "txn delete range": lambda client, data: client.txn(then=[txn.DeleteRange(start=data)]),
    "txn value": lambda client, data: client.txn([txn.value(data) == data]),
    "txn exists": lambda client, data: client.txn([~txn.exists(data)]),
    "txn version": lambda client, data: client.txn([txn.version(data) > 1]),
    "txn within": lambda client, data: client.txn(then=[txn.Txn(then=[txn.Put(b"k", data)])]),
    "watch a key": lambda client, data: open_watch(client, key=data),
    "watch a prefix": lambda client, data: open_watch(client, prefix=data),
    "lock": lambda client, data: client.lock(data, value=data).acquire(),
    "elect": lambda client, data: client.elect(data, data).campaign(),
    "grant": lambda client, data: client.grant_permission("role", ["read"], key=data),
    "revoke": lambda client, data: client.revoke_permission("role", ["read"], start=data, end=data),
}


class RecordTransport(ScriptedTransport):
    """Responds to every request with a record, even where that is the wrong type of response, and fails every watch."""

    def __init__(self) -> None:
        super().__init__(lambda endpoint, number: RECORD)

    async def open(self, endpoint: str, request: Request, **_: float) -> Stream:
        self.attempts.append((endpoint, request))
        raise RuntimeError("no watch")


async def sent_requests(call: Call, data: Any, **options: Any) -> list[tuple[str, str, bytes | None]]:
    """The requests that `call` sends for `data`."""
    net = RecordTransport()
    pacing = Pacing(now=lambda: net.clock_s, sleep=net.sleep, uniform=max)  # each query carries the remaining time
    client = AsyncClient([A], transport=net, sessions=False, pacing=pacing, **options)

    try:
        await call(client, data)
    except Exception:
        if not net.attempts:
            raise
    return [(request.path, request.query, request.body) for _, request in net.attempts]


@pytest.mark.parametrize("name", CALLS)
async def test_text_and_bytes_are_equivalent_and_other_types_refused(name: str) -> None:
    call = CALLS[name]
    sent_for_bytes = await sent_requests(call, "grüße/1".encode())
    assert sent_for_bytes

    for equivalent in ("grüße/1", bytearray("grüße/1".encode()), memoryview("grüße/1".encode())):
        assert await sent_requests(call, equivalent) == sent_for_bytes, type(equivalent)

    for invalid in (5, 5.0, {"x": 1}, ["a"], ("a", "b"), object()):
        with pytest.raises(TypeError, match=r"the \w+ must be text or bytes, not "):
            await sent_requests(call, invalid)


@pytest.mark.parametrize("name", ["put a key", "put a value", "delete", "get", "get_value"])
async def test_automatic_batching_validates_types_too(name: str) -> None:
    assert await sent_requests(CALLS[name], "a", batching=True) == await sent_requests(CALLS[name], b"a", batching=True)
    with pytest.raises(TypeError, match="must be text or bytes"):
        await sent_requests(CALLS[name], 5, batching=True)


async def test_batch_rejects_a_transaction_step_by_name() -> None:
    with pytest.raises(TypeError, match="not an operation of a batch; import Put, Delete and Get"):
        await sent_requests(lambda client, data: client.batch([data]), txn.Put(b"k", b"v"))


def test_endpoints_are_given_as_a_list_or_a_single_string() -> None:
    assert parse_endpoints(A) == parse_endpoints([A]) == (A,)
    assert parse_endpoints(f"{A}, {B},") == (A, B)
    assert AsyncClient(A, transport=ScriptedTransport(lambda *_: RECORD)).endpoints == (A,)


async def test_endpoints_default_to_the_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    net = ScriptedTransport(lambda endpoint, number: NotSent("connection refused"))
    pacing = Pacing(now=lambda: net.clock_s, sleep=net.sleep, uniform=lambda low, high: high)

    monkeypatch.setenv("KV_ENDPOINTS", f"{A},{B}")
    from_environment = AsyncClient(transport=net, pacing=pacing)
    assert from_environment.endpoints == (A, B)
    with pytest.raises(CannotConnect) as raised:
        await from_environment.get("k")
    assert "KV_ENDPOINTS" not in str(raised.value)

    monkeypatch.setenv("KV_CACERT", "absent.pem")
    AsyncClient(A)  # a client that is given its endpoints ignores KV_CACERT
    with pytest.raises(BadCertificates, match=r"absent\.pem"):
        AsyncClient()
    monkeypatch.delenv("KV_CACERT")

    for unset in (lambda: monkeypatch.setenv("KV_ENDPOINTS", " "), lambda: monkeypatch.delenv("KV_ENDPOINTS")):
        unset()
        with_default = AsyncClient(transport=net, pacing=pacing)
        assert with_default.endpoints == (DEFAULT_ENDPOINT,)
        with pytest.raises(CannotConnect, match="KV_ENDPOINTS is not set, and the client was given no endpoint"):
            await with_default.get("k")
