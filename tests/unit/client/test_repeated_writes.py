"""After a write at level ONE was sent twice, the next one of its key waits for its handoff."""

import asyncio
import json
import math

import msgpack
import pytest

from kvstore.client import Delete, Put
from kvstore.client._retry import receipts
from kvstore.client.transport import Broken, Reply
from kvstore.errors import Forbidden, MembersUnreachable
from tests.support.fakes.scripted_transport import PENDING, ScriptedTransport, client, problem


class Cluster(ScriptedTransport):
    """Loses the first response. It numbers the writes from 9, and hands them off at `handoff_s`."""

    def __init__(self, handoff_s=1.0, receipt_error=None):
        super().__init__(self._respond)
        self.polled = set()
        self.is_connected = False
        self._handoff_s = handoff_s
        self._receipt_error = receipt_error
        self._sequence = 8

    async def close(self):
        self.is_connected = False

    def _respond(self, _endpoint, number):
        self.is_connected = True
        _, request = self.attempts[-1]
        if number == 1:
            return Broken("reset")
        if request.path.startswith("/v1/receipts/"):
            return self._receipt(request.path.removeprefix("/v1/receipts/"))
        if request.path == "/v1/batch":
            results = [self._accept() for _ in msgpack.unpackb(request.body)["ops"]]
            return Reply(200, {"Content-Type": "application/msgpack"}, msgpack.packb({"results": results}))
        return PENDING._replace(body=json.dumps(self._accept()).encode())

    def _accept(self):
        self._sequence += 1
        return json.loads(PENDING.body) | {"receipt": f"n2.1.{self._sequence}"}

    def _receipt(self, receipt_id):
        self.polled.add(receipt_id)
        if self._receipt_error:
            return problem(self._receipt_error)
        state = "pending" if self.clock_s < self._handoff_s else "committed"
        receipt = {"id": receipt_id, "level": "one", "state": state, "revision": None}
        return Reply(200, PENDING.headers, json.dumps(receipt).encode())


WRITES = {
    "put": lambda kv: kv.put("k", "v", level="ONE"),
    "named put": lambda kv: kv.put("k", "v", level="one", idempotency_key="name"),
    "delete": lambda kv: kv.delete("k", level="one"),
    "batch": lambda kv: kv.batch([Delete("k", "one")]),
}


def puts(keys):
    return [Put(key, "v", "one") for key in keys]


@pytest.mark.parametrize("repeated", WRITES)
@pytest.mark.parametrize("following", WRITES)
async def test_only_the_next_write_of_the_key_waits(repeated, following):
    cluster = Cluster()
    kv = client(cluster)
    await WRITES[repeated](kv)
    await kv.put("other", "v", level="one")
    assert not cluster.polled

    await WRITES[following](kv)
    assert cluster.polled == {"n2.1.9"}
    assert 1 <= cluster.clock_s < 2

    cluster.polled.clear()
    await WRITES[following](kv)
    assert not cluster.polled


async def test_batch_waits_only_for_the_last_receipt_of_a_node():
    cluster = Cluster()
    kv = client(cluster)
    await kv.batch(puts("abc"))
    await kv.batch(puts("cba"))
    assert cluster.polled == {"n2.1.11"}


async def test_wait_uses_half_of_the_timeout():
    cluster = Cluster(handoff_s=2.4)
    kv = client(cluster)
    await kv.batch(puts("a"))
    await kv.batch(puts("a"))
    assert 2.4 <= cluster.clock_s <= 2.5


@pytest.mark.parametrize(
    "error",
    [None, MembersUnreachable("n2", read=True), Forbidden("proxy", read=True)],
    ids=["pending", "origin unreachable", "receipt forbidden"],
)
async def test_without_a_handoff_one_write_waits_and_all_succeed(error):
    cluster = Cluster(handoff_s=100, receipt_error=error)
    kv = client(cluster)
    await kv.batch(puts("abc"))
    assert (await kv.put("a", "v", level="one")).receipt
    assert cluster.clock_s <= 2.5

    cluster.pauses.clear()
    for key in "bca":
        assert (await kv.put(key, "v", level="one")).receipt
    assert not cluster.pauses


@pytest.mark.parametrize(("key", "polled"), [("a", set()), ("b", {"n2.1.10"})], ids=["dropped", "kept"])
async def test_oldest_repeated_write_is_dropped_at_the_bound(monkeypatch, key, polled):
    monkeypatch.setattr(receipts, "_REPEATED_WRITES_MAX", 2)
    cluster = Cluster()
    kv = client(cluster)
    await kv.batch(puts("abc"))
    await kv.batch(puts(key))
    assert cluster.polled == polled


@pytest.mark.parametrize("key", "ab")
@pytest.mark.parametrize("timeout_s", [0.01, 0.2])
async def test_write_with_a_short_timeout_does_not_cancel_the_wait_of_later_ones(key, timeout_s):
    cluster = Cluster()
    kv = client(cluster)
    await kv.batch(puts("ab"))
    await kv.put("a", "v", level="one", timeout_s=timeout_s)
    assert bool(cluster.polled) == (timeout_s > 0.1)

    await kv.put(key, "v", level="one")
    assert cluster.clock_s >= 1


async def test_write_without_a_timeout_needs_no_majority():
    cluster = Cluster(handoff_s=100)
    kv = client(cluster, timeout_s=math.inf)
    await kv.batch(puts("a"))
    await kv.batch(puts("a"))
    assert cluster.clock_s <= 30


async def start_waiting_write(cluster, kv):
    await WRITES["put"](kv)
    write = asyncio.create_task(WRITES["put"](kv))
    while not (cluster.polled or write.done()):
        await asyncio.sleep(0)
    return write


async def test_write_after_a_cancelled_one_still_waits():
    cluster = Cluster()
    kv = client(cluster)
    write = await start_waiting_write(cluster, kv)
    assert write.cancel()

    await asyncio.wait([write])
    await WRITES["put"](kv)
    assert cluster.clock_s >= 1


@pytest.mark.parametrize("cancelled", WRITES)
async def test_without_a_handoff_no_write_waits_after_an_overdue_wait_was_cancelled(cancelled):
    cluster = Cluster(handoff_s=100)
    kv = client(cluster, timeout_s=60)
    await kv.batch(puts("ka"))
    write = asyncio.create_task(WRITES[cancelled](kv))
    while not (cluster.clock_s > 2 or write.done()):
        await asyncio.sleep(0)
    assert write.cancel()
    await asyncio.wait([write])

    cluster.polled.clear()
    for key in "ka":
        assert (await kv.put(key, "v", level="one")).receipt
    assert not cluster.polled


async def test_cancelled_wait_for_a_recent_write_does_not_end_the_waits_for_older_ones():
    cluster = Cluster(handoff_s=4)
    kv = client(cluster)
    await kv.batch(puts("a"))
    cluster.clock_s = 3
    cluster.attempts.clear()  # the next response is lost too
    write = await start_waiting_write(cluster, kv)
    assert write.cancel()
    await asyncio.wait([write])

    await kv.put("a", "v", level="one")
    assert cluster.clock_s >= 4


async def test_write_that_waits_while_the_client_closes_leaves_no_connection():
    cluster = Cluster(handoff_s=25)
    kv = client(cluster, timeout_s=60)
    write = await start_waiting_write(cluster, kv)
    await kv.close()
    assert not write.done()

    assert (await write).receipt
    assert not cluster.is_connected


async def test_wait_receipt_returns_pending_if_its_last_poll_is_too_short_for_a_distant_origin():
    pending = Reply(200, PENDING.headers, b'{"id":"n2.1.9","level":"one","state":"pending","revision":null}')
    late = problem(MembersUnreachable("n2", read=True))
    net = ScriptedTransport(lambda *_: pending if net.clock_s < 3.95 else late)
    assert (await client(net).wait_receipt("n2.1.9", timeout_s=4)).state == "pending"
