"""The operations of a batch on one key take effect in the order given, however the client or the node splits it."""

import asyncio
from datetime import timedelta
from itertools import cycle, islice, product
from unittest.mock import call

import msgspec
import pytest

from kvstore import limits
from kvstore.client import Delete, Get, Put, WriteResult
from kvstore.client.transport import Broken, Reply, TimedOut
from kvstore.errors import BadRequest, ConnectionLost, DeadlineExceeded, NotFound, Overloaded, StorageFull, Unavailable
from kvstore.model.settings import IDEMPOTENCY_KEYS_MAX
from tests.support.fakes.scripted_transport import WRITTEN, ScriptedTransport, client
from tests.support.table_store import TableStore

LEVELS = ["one", "quorum", "all"]


@pytest.fixture(scope="module")
def store():
    with TableStore(nodes=3) as store:
        yield store


def batch(store, ops):
    return store.run_with_client(lambda kv: kv.batch(ops))


def test_last_put_of_each_key_stays_although_the_batch_takes_many_requests(store, monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BATCH_OPS_MAX", 7)

    results = batch(store, [Put(f"many/{number % 5}", str(number)) for number in range(60)])

    assert [result.version for result in results] == [number // 5 + 1 for number in range(60)]
    assert [store.values()[f"many/{key}"] for key in range(5)] == [b"55", b"56", b"57", b"58", b"59"]


@pytest.mark.parametrize(("first", "second"), list(product(LEVELS, repeat=2)))
def test_order_holds_across_levels_idempotency_keys_and_reads(store, first, second):
    key = f"{first}/{second}"
    named = Put(key, "2", second, idempotency_key=key)

    results = batch(store, [Get(key), Put(key, "1", first), Get(key), named, Get(key), Delete(key, first), Get(key)])

    assert [record and record.value for record in results[::2]] == [None, b"1", b"2", None]


@pytest.mark.parametrize(("first", "second"), list(product(LEVELS, repeat=2)))
def test_node_keeps_the_order_within_one_request(store, first, second):
    key = f"http/{first}/{second}"
    get = {"op": "get", "key": key}
    puts = [{"op": "put", "key": key, "value": level, "level": level} for level in (first, second)]

    _, reply = store.http("POST", "/v1/batch?text=true", {"ops": [get, puts[0], get, puts[1], get]})

    assert [result.get("value") for result in reply["results"][::2]] == [None, first, second]


def test_other_keys_do_not_wait():
    async def write_while_a_voter_is_down(kv):
        ops = [Put("slow", "1", "all"), Put("slow", "2"), Put("fast", "1"), Get("fast"), Put("fast", "2")]
        running = asyncio.create_task(kv.batch(ops))
        await asyncio.sleep(0.5)
        values = store.values()
        await running
        return values

    with TableStore(nodes=3) as store:
        store.cluster.hang_disk(store.followers[0], 1.0)
        values = store.run_with_client(write_while_a_voter_is_down)

        assert (values["fast"], values.get("slow", b"1")) == (b"2", b"1")
        assert store.values()["slow"] == b"2"


def fill_store(node, monkeypatch):
    monkeypatch.setattr(node.quota, "bytes_max", 0)


def allow_only_small_pending_writes(_node, monkeypatch):
    monkeypatch.setattr(limits, "HINTS_PENDING_BYTES_MAX", 1_000)


@pytest.mark.parametrize(
    ("refuse_first", "ops", "last_value"),
    [
        (fill_store, [Put("k", "1"), Delete("k")], None),
        (fill_store, [Put("k", "1", "one"), Delete("k", "one")], None),
        (fill_store, [Put("k", "1", idempotency_key="a"), Delete("k", idempotency_key="b")], None),
        (allow_only_small_pending_writes, [Put("k", "1" * 1_000, "one"), Put("k", "2", "one")], b"2"),
    ],
)
def test_order_holds_if_the_response_to_a_refused_write_is_lost(monkeypatch, refuse_first, ops, last_value):
    def lose_first_response(request, socket):
        if not request.startswith("POST /v1/batch"):
            return True
        monkeypatch.undo()  # there is room for the retry
        store.wiretap.on_response = lambda *_: True
        socket.abort()
        return False

    with TableStore() as store:
        store.run(call.put("k", "0"))
        refuse_first(store.cluster.node(store.leader), monkeypatch)
        store.wiretap.on_response = lose_first_response

        results = batch(store, ops)
        store.cluster.run_for(1)

        assert [type(result) for result in results] == [WriteResult, WriteResult]
        assert store.values().get("k") == last_value


def test_order_holds_if_a_lease_ends_between_two_puts_at_the_limit_of_leases():
    first, last = ({"op": "put", "key": "k", "value": v, "ttl_seconds": 600, "idempotency_key": v} for v in "12")

    with TableStore() as store:
        store.run(call.change_setting("leases_max", 1_000))
        store.run(call.batch([Put(f"leased/{number}", "", ttl=600) for number in range(1_000)]))
        body = {"ops": [first, {"op": "delete", "key": "leased/0"}, last]}

        store.http("POST", "/v1/batch", body)
        store.http("POST", "/v1/batch", body)  # as a client does that has lost the response

        assert store.values()["k"] == b"2"


def test_order_holds_if_only_the_first_put_needs_room_for_an_idempotency_key(monkeypatch):
    with TableStore() as store:
        _, opened = store.http("POST", "/v1/sessions")
        put = {"op": "put", "key": "k"}
        ops = [put | {"value": "1", "idempotency_key": "a"}, put | {"value": "2", "sequence": 1}]
        body = {"ops": ops, "session": opened["session"], "floor": 1}

        monkeypatch.setitem(store.cluster.node(store.leader).machine.contents.settings, IDEMPOTENCY_KEYS_MAX, 0)
        store.http("POST", "/v1/batch", body)
        monkeypatch.undo()
        store.http("POST", "/v1/batch", body)  # as a client does that has lost the response

        assert store.values()["k"] == b"2"


def test_order_holds_if_only_the_last_put_fits_into_the_reserve_for_locks(monkeypatch):
    with TableStore() as store:
        put = {"op": "put", "key": "k", "lease": int(store.run(call.grant(600)))}
        large = "1" * (limits.LOCK_VALUE_BYTES_MAX + 1)
        body = {"ops": [put | {"value": value, "idempotency_key": value[0]} for value in (large, "2" * len(large[1:]))]}

        fill_store(store.cluster.node(store.leader), monkeypatch)
        store.http("POST", "/v1/batch", body)
        monkeypatch.undo()
        store.http("POST", "/v1/batch", body)  # as a client does that has lost the response

        assert set(store.values()["k"]) == set(b"2")


def test_delete_does_not_pass_a_lock_that_finds_the_reserve_used_up(monkeypatch):
    monkeypatch.setattr("kvstore.node.admission.quota._ReserveSpace.admits", lambda *_: False)

    with TableStore() as store:
        lock = {"op": "put", "key": "k", "value": "v", "lease": int(store.run(call.grant(600)))}
        fill_store(store.cluster.node(store.leader), monkeypatch)

        _, reply = store.http("POST", "/v1/batch", {"ops": [lock, {"op": "delete", "key": "k"}]})

    assert [result["code"] for result in reply["results"]] == ["storage_full"] * 2


@pytest.mark.parametrize(
    ("members", "leases_max"),
    [
        ([{}], 1_000),
        ([{"ttl_seconds": 600}], 1_000),
        ([{}, {"ttl_seconds": 600}], 1_000_000),
        ([{}, {"idempotency_key": "same"}], 1_000_000),
    ],
)
def test_puts_of_one_key_share_a_log_entry(members, leases_max):
    ops = [{"op": "put", "key": "k", "value": "v"} | each for each in islice(cycle(members), 600)]

    with TableStore() as store:
        store.run(call.change_setting("leases_max", leases_max))
        machine = store.cluster.node(store.leader).machine
        before = machine.applied_index

        _, reply = store.http("POST", "/v1/batch", {"ops": ops})

        assert not any("code" in result for result in reply["results"])
        assert machine.applied_index - before < 5


def test_ever_shorter_values_of_one_key_share_a_log_entry(store):
    machine = store.cluster.node(store.leader).machine
    store.run(call.put("shared", "0"))
    before = machine.applied_index

    batch(store, [Put("shared", "v" * size) for size in range(50, 0, -1)])

    assert machine.applied_index - before < 10  # the session takes entries too


def test_writes_of_one_key_at_level_one_share_a_sync(store):
    ops = [op for size in range(250) for op in (Put("hot", "v" * (size % 7), "one"), Delete("hot", "one"))]

    results = store.run_with_client(lambda kv: kv.batch([*ops, Put("hot", "last", "one")], timeout_s=0.5))
    store.cluster.run_for(1)

    assert {type(result) for result in results} == {WriteResult}
    assert store.values()["hot"] == b"last"


def test_refused_write_holds_back_only_the_later_writes_of_its_key():
    ops = [
        {"op": "put", "key": "k", "value": "1"},
        *({"op": op, "key": key} for op in ("delete", "get") for key in "kl"),
    ]

    with TableStore() as store:
        store.run(call.batch([Put("k", "0"), Put("l", "0")]))
        store.cluster.node(store.leader).quota.bytes_max = 0

        _, reply = store.http("POST", "/v1/batch", {"ops": ops})

    assert [result.get("code") for result in reply["results"]] == [*["storage_full"] * 2, None, None, "key_not_found"]


@pytest.mark.parametrize("ttl", [0.5, 0, -1, float("nan"), float("inf"), timedelta(days=100_000)])
def test_invalid_ttl_fails_only_its_item(store, ttl):
    valid, invalid = batch(store, [Put("ada", "1", ttl=timedelta(minutes=1)), Put("bob", "1", ttl=ttl)])

    assert isinstance(valid, WriteResult)
    assert isinstance(invalid, BadRequest)
    assert str(invalid).startswith("'ttl' must be")
    assert "bob" not in store.values()


def test_ttl_of_the_wrong_type_fails_the_call_before_anything_is_sent(store):
    with pytest.raises(TypeError, match="'ttl' must be a number"):
        store.run(call.batch([Put("ada", "1"), Put("bob", "1", ttl="soon")]))
    assert store.wiretap.requests == []


class Node(ScriptedTransport):
    """Responds to each request with the next of `steps`: a failure, or an error or None for each operation."""

    def __init__(self, *steps):
        super().__init__(self._respond)
        self.sent = []  # the operations of each request, as text
        self._steps = iter(steps)

    def _respond(self, _endpoint, _number):
        ops = msgspec.msgpack.decode(self.attempts[-1][1].body)["ops"]
        self.sent.append([f"{op['op']} {op['key'].decode()}" for op in ops])
        step = next(self._steps, [None] * len(ops))
        if not isinstance(step, list):
            return step
        results = [error.to_problem() if error else msgspec.json.decode(WRITTEN.body) for error in step]
        return Reply(200, {"Content-Type": "application/msgpack"}, msgspec.msgpack.encode({"results": results}))


@pytest.mark.parametrize("later", [None, NotFound("absent"), DeadlineExceeded("no voter", outcome="committed")])
async def test_refused_write_is_not_retried_once_a_later_one_of_its_key_was_executed(later):
    node = Node([StorageFull("full"), StorageFull("full"), later])

    overtaken, other, _ = await client(node).batch([Put("k", "1"), Put("other", "1"), Delete("k")])

    assert node.sent == [["put k", "put other", "delete k"], ["put other"]]
    assert (type(overtaken), overtaken.outcome, type(other)) == (StorageFull, "not_applied", WriteResult)


async def test_writes_of_a_key_that_failed_after_its_last_success_are_retried_in_order():
    node = Node([None, Overloaded("busy"), Overloaded("busy")])

    results = await client(node).batch([Put("k", "1"), Delete("k"), Put("k", "2")])

    assert node.sent[1:] == [["delete k", "put k"]]
    assert {type(result) for result in results} == {WriteResult}


async def test_write_is_not_sent_while_an_earlier_one_of_its_key_may_still_take_effect():
    node = Node(Broken("reset"))
    ops = [Put("k", "1"), Put("k", "2", "all")]

    lost, held = await client(node, sessions=False).batch(ops)

    assert (type(lost), type(held), held.outcome) == (ConnectionLost, Unavailable, "not_applied")
    assert node.sent == [["put k"]]


async def test_nothing_is_sent_after_the_deadline():
    node = Node(*[TimedOut("silent")] * 10)

    _, put, get = await client(node).batch([Get("k"), Put("k", "1"), Get("k")])

    assert [(type(error), error.outcome) for error in (put, get)] == [
        (DeadlineExceeded, "not_applied"),
        (DeadlineExceeded, None),
    ]
    assert ["put k"] not in node.sent


async def test_values_count_toward_the_size_of_a_request(monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BATCH_BYTES_MAX", 2_500)
    node = Node()

    await client(node).batch([Put(key, "v" * 1_000) for key in "abc"])

    assert sorted(node.sent) == [["put a", "put b"], ["put c"]]


async def test_invalid_idempotency_key_is_not_sent():
    node = Node()

    _, invalid = await client(node).batch([Put("a", "1"), Delete("b", idempotency_key=7)])

    assert isinstance(invalid, BadRequest)
    assert node.sent == [["put a"]]
