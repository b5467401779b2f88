"""Every protocol stops the sliced work of a read whose client has gone, and never that of a write."""

import asyncio
import json
from unittest.mock import Mock

import pytest

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.service import Store
from kvstore.util import slices
from tests.support.programs.etcd import Stub, channel
from tests.support.servers.etcd_server import b64
from tests.support.servers.redis_server import RedisFixture
from tests.support.steady import eventually


class LongWork:
    """Stands in for a call of the store. Its work takes several turns, and begins once `has_left()` is true."""

    def __init__(self, has_left):
        self._has_left = has_left
        self.began = asyncio.Event()
        self.was_stopped = asyncio.get_running_loop().create_future()

    async def __call__(self, *_arguments, **_options):
        self.began.set()
        await eventually(self._has_left)

        done = []
        try:
            await slices.each(done.append, range(3 * limits.TURN_ITEMS_MAX))
        finally:
            self.was_stopped.set_result(len(done) <= limits.TURN_ITEMS_MAX)
        raise Overloaded("the result does not matter")


def after_disconnect(fixture):
    return LongWork(lambda: not fixture.server.listener.connections)


async def send_and_leave(fixture, request, work):
    _, writer = await asyncio.open_connection(*fixture.server.address)
    writer.write(request)
    await work.began.wait()
    writer.close()


def post(path, **members):
    body = json.dumps(members)
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return f"{head}\r\n\r\n{body}".encode()


@pytest.mark.parametrize("reader", [b"", b"Connection: close\r\n"], ids=["plain", "aiohttp"])
@pytest.mark.parametrize(("method", "stops"), [(b"GET", True), (b"DELETE", False)])
async def test_http(node, monkeypatch, reader, method, stops):
    work = after_disconnect(node)
    monkeypatch.setattr(Store, "view", work)
    monkeypatch.setattr(Store, "write", work)
    await send_and_leave(node, b"%b /v1/keys?prefix=a HTTP/1.1\r\nHost: x\r\n%b\r\n" % (method, reader), work)
    assert await work.was_stopped == stops


@pytest.mark.parametrize(("last_op", "stops"), [("get", True), ("delete", False)])
async def test_http_batch(node, monkeypatch, last_op, stops):
    work = after_disconnect(node)
    monkeypatch.setattr("kvstore.http.batch.execute_batch", work)
    await send_and_leave(node, post("/v1/batch", ops=[{"op": op, "key": "a"} for op in ("get", last_op)]), work)
    assert await work.was_stopped == stops


async def test_etcd_gateway(etcd, monkeypatch):
    work = after_disconnect(etcd)
    monkeypatch.setattr(Store, "view", work)
    await send_and_leave(etcd, post("/v3/kv/range", key=b64("a"), range_end=b64("z")), work)
    assert await work.was_stopped


async def test_etcd_grpc(etcd, monkeypatch):
    store_of = Mock(wraps=etcd.server.services.store)  # to get hold of the server's side of the call
    monkeypatch.setattr(etcd.server.services, "store", store_of)
    work = LongWork(lambda: store_of.call_args.args[0].cancelled)
    monkeypatch.setattr(Store, "view", work)

    async with channel("{}:{}".format(*etcd.server.address)) as grpc_channel:
        call = asyncio.ensure_future(Stub(grpc_channel).range(key=b"a", range_end=b"z"))
        await work.began.wait()
        call.cancel()
        assert await work.was_stopped


@pytest.mark.parametrize("command", ["KEYS *", "SCAN 0"])
@pytest.mark.parametrize(("grace_s", "stops"), [(0, True), (3_600, False)])
async def test_redis(monkeypatch, command, grace_s, stops):
    """A client that has only just closed its side may still be waiting for the reply."""
    monkeypatch.setattr("kvstore.limits.CLOSED_CLIENT_WAIT_S_MAX", grace_s)
    monkeypatch.setattr("kvstore.limits.REDIS_COMMAND_S_MAX", 3_600)
    async with RedisFixture() as redis:
        client = await redis.connect()
        work = LongWork(lambda: all(each._eof for each in redis.server._connections))
        monkeypatch.setattr(redis.store, "view", work)

        client.write(*command.split())
        await work.began.wait()
        client.close()
        assert await work.was_stopped == stops
