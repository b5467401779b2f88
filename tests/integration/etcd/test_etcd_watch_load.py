"""etcd watches under load: many watches on one key, clients that stop reading, and progress notifications that wait for
earlier events.
"""

import asyncio
from unittest import mock

import grpc
import pytest

from kvstore import limits
from kvstore.etcd import events
from kvstore.etcd.proto.rpc_pb2 import WatchCreateRequest, WatchProgressRequest, WatchRequest
from kvstore.model import commands
from tests.support.programs.etcd import Stub
from tests.support.steady import eventually
from tests.support.turns import TurnMeter

VALUE = bytes(256 << 10)


@pytest.fixture
async def stream(etcd):
    # Without probing, gRPC keeps its initial window, so a client that does not read stops the server soon.
    options = [("grpc.enable_http_proxy", 0), ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.insecure_channel("{}:{}".format(*etcd.server.address), options) as channel:
        yield Stub(channel).Watch()


async def create_watches(stream, count=1, **fields):
    for _ in range(count):
        await stream.write(WatchRequest(create_request=WatchCreateRequest(**fields)))
    for _ in range(count):
        assert (await stream.read()).created


async def write_while_unread(etcd):
    """Writes 12 MiB that the watcher does not read, and waits for longer than the write timeout.

    Returns the revisions of the writes.
    """
    for _ in range(48):
        etcd.store.apply(commands.put(b"k", VALUE))
    await eventually(lambda: etcd.store.watches.queued_changes_and_lag()[1] > 0)
    await asyncio.sleep(10 * limits.HTTP_WRITE_S_MAX)
    return list(range(2, 50))


async def test_event_is_encoded_once_for_all_watches_and_precedes_progress(etcd, stream):
    await create_watches(stream, count=200, key=b"k")
    with mock.patch.object(events, "response_of", wraps=events.response_of) as encode, TurnMeter() as meter:
        etcd.store.apply(commands.put(b"k", bytes(50_000)))
        await stream.write(WatchRequest(progress_request=WatchProgressRequest()))
        responses = [await stream.read() for _ in range(201)]

    assert sorted(response.watch_id for response in responses[:-1]) == list(range(200))
    assert {response.events[0].kv.value for response in responses[:-1]} == {bytes(50_000)}
    assert (responses[-1].watch_id, responses[-1].header.revision) == (-1, 2)
    assert encode.call_count == 1
    assert meter.within_budget


async def test_watcher_that_pauses_reading_receives_every_event(etcd, stream, monkeypatch):
    monkeypatch.setattr(limits, "HTTP_WRITE_S_MAX", 0.01)
    await create_watches(stream, key=b"k")
    monkeypatch.setattr(limits, "WATCH_QUEUE_BYTES_MAX", len(VALUE))

    revisions = await write_while_unread(etcd)
    seen = []
    while len(seen) < len(revisions):
        seen += [event.kv.mod_revision for event in (await stream.read()).events]
    assert seen == revisions


async def test_watcher_that_falls_behind_the_history_is_cancelled_as_compacted(etcd, stream, monkeypatch):
    monkeypatch.setattr(limits, "HTTP_WRITE_S_MAX", 0.01)
    await create_watches(stream, key=b"k")
    monkeypatch.setattr(limits, "WATCH_QUEUE_BYTES_MAX", len(VALUE))

    revisions = await write_while_unread(etcd)
    seen = []
    etcd.store.apply(commands.compact(etcd.store.revision))
    while not (response := await stream.read()).canceled:
        seen += [event.kv.mod_revision for event in response.events]

    assert seen == revisions[: len(seen)]
    assert response.compact_revision == revisions[-1]
