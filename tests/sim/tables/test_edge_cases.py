"""Invalid calls, and arguments whose effect takes several steps to show."""

import asyncio
import json
from unittest.mock import call, patch

import pytest

from kvstore import limits
from kvstore.client import Delete, Get, Put, txn
from kvstore.errors import BadRequest, KeyTooLong, MembershipRefused, StreamNotFound, TooLarge
from tests.support.table_store import TableStore, names_in, row_id


@pytest.fixture
def store():
    with TableStore().with_samples() as store:
        yield store


INVALID = [
    (call.batch([Put("", "v")]), BadRequest, "not_applied"),
    (call.batch([Get("")]), BadRequest, None),
    (call.batch([Get("k" * (limits.KEY_BYTES_MAX + 1))]), KeyTooLong, None),
    (call.batch([Get("a", level="most")]), BadRequest, None),
    (call.batch([Delete("a", if_revision=0)]), BadRequest, "not_applied"),
    (call.batch([Delete("a", idempotency_key="")]), BadRequest, "not_applied"),
    (call.batch([Put("a", "v", if_revision=1, if_absent=True)]), BadRequest, "not_applied"),
    (call.batch([Put("a", bytes(limits.VALUE_BYTES_MAX + 1))]), TooLarge, "not_applied"),
    (call.put("a", "v", if_absent=True, if_exists=True), BadRequest, "not_applied"),
    (call.put("a", "v", if_revision=0, if_exists=True), BadRequest, "not_applied"),
    (call.delete("a", if_revision=0), BadRequest, "not_applied"),
    (call.delete_range(), BadRequest, "not_applied"),
    (call.delete_range(prefix="k", end="z"), BadRequest, "not_applied"),
    (call.delete_keys("k", start="a"), BadRequest, "not_applied"),
    (call.range("k", start="a"), BadRequest, None),
    (call.count_keys("k", end="z"), BadRequest, None),
    (call.mirror("k", level="all"), BadRequest, None),
    (call.watch(), BadRequest, None),
    (call.watch("a", prefix="k"), BadRequest, None),
    (call.watch(""), BadRequest, None),
    (call.watch("a", start=0), BadRequest, None),
]


def test_invalid_call_is_refused_before_it_is_sent(store):
    for row, error_class, outcome in INVALID:
        error = store.run(row)
        assert isinstance(error, error_class), row_id(row)
        assert (error.outcome, store.wiretap.requests) == (outcome, []), row_id(row)


@pytest.mark.parametrize(
    ("row", "error_class", "message"),
    [
        (call.remove_member("n9"), MembershipRefused, "n9 is not a member"),
        (call.remove_member("n1"), MembershipRefused, "n1 is the only voter"),
        (call.consume("s", "absent", "c", idle_s=1), StreamNotFound, "absent"),
    ],
    ids=row_id,
)
def test_node_explains_its_refusal(store, row, error_class, message):
    error = store.run(row)
    assert type(error) is error_class
    assert message in str(error)


def test_event_is_taken_over_only_after_it_has_been_idle(store):
    store.run(call.consume("s", "g", "first"))
    assert store.run(call.consume("s", "g", "second", idle_s=2)) == []

    store.cluster.run_for(2.5)
    assert names_in(store.run(call.consume("s", "g", "second", idle_s=2))) == ["1-0", "2-0", "3-0"]


def test_waiting_reader_gets_a_new_event_at_once(store):
    async def publish_while_waiting(kv):
        waiting = asyncio.create_task(kv.events("s", after="3-0", wait_s=20))
        await asyncio.sleep(0.3)
        await kv.publish("s", {"f": "v"}, event_id="4-0")
        return await asyncio.wait_for(waiting, 0.2)

    assert names_in(store.run_with_client(publish_while_waiting)) == ["4-0"]


def test_lease_that_another_client_revoked_is_lost_at_its_next_keepalive(store):
    async def hold(kv):
        lease = kv.lease(ttl=9)
        await lease.begin()
        async with store.client() as other:
            await other.revoke(lease.id)
        return await lease.wait_lost(4)

    assert store.run_with_client(hold)


def test_du_counts_only_the_chosen_database_to_the_chosen_depth(store):
    store.run("kv import - --database 3 --prefix x/y/ <<< NAME=value")
    (row,) = json.loads(store.run("kv du --database 3 --depth 2 -o json").output)["prefixes"]
    assert (row["database"], row["keys"], row["prefix"][-4:]) == (3, 1, "x/y/")


def test_transaction_means_the_same_after_a_round_trip_through_json():
    compare = [txn.value("a") != b"\xff", txn.version("a") > 1, txn.exists("a"), ~txn.exists("b")]
    then = [txn.Put(b"a", b"\xff", lease=7), txn.Put(b"b", b"", keep_lease=True), txn.Delete(b"c"), txn.Get(b"d")]
    otherwise = [txn.Range(prefix=b"\xff", limit=2, reverse=True), txn.DeleteRange(start=b"a", end=b"b")]
    assert txn.parse_steps(json.loads(txn.body(compare, then, otherwise))) == (compare, then, otherwise)

    defaults = {"then": [{"op": "range", "start": "a"}, {"op": "put", "key": "a", "value": ""}]}
    assert txn.parse_steps(defaults) == ([], [txn.Range(start=b"a"), txn.Put(b"a", b"")], [])


def test_keys_count_toward_the_size_of_a_batch(store, monkeypatch):
    monkeypatch.setattr(limits, "CLIENT_BATCH_BYTES_MAX", 2_500)
    store.run(call.batch([Get(letter * 1_000) for letter in "abcd"]))
    assert len(store.wiretap.requests) == 2


def test_batched_read_does_not_wait_for_a_write_of_the_same_iteration(store):
    async def read_while_writing(kv):
        calls = [asyncio.create_task(each) for each in (kv.put("b", "v", level="one"), kv.get("a", level="one"))]
        await asyncio.sleep(0.5)
        done = [each.done() for each in calls]
        await asyncio.gather(*calls)
        return done

    store.cluster.hang_disk(store.leader, 1.0)
    assert store.run_with_client(read_while_writing, batching=True) == [False, True]


@pytest.mark.parametrize(("idle_ms", "taken"), [(1_999, 0), (2_000, 3)])
def test_node_claims_events_from_the_millisecond_at_which_they_are_idle(store, idle_ms, taken):
    node = store.cluster.node(store.leader)
    store.run(call.consume("s", "g", "first"), sessions=False)
    delivered_ms = node.machine.last_stamp.ms
    store.cluster.run_for(10.0)  # so that log time ignores the jump back

    with patch.object(node.host_clock, "wall_ms", return_value=delivered_ms + idle_ms):
        assert len(store.run(call.consume("s", "g", "second", idle_s=2))) == taken


def test_forked_child_that_only_closes_the_client_leaves_the_inherited_lease_alone(store, monkeypatch):
    async def close_as_a_child(kv):
        async with kv.lease(ttl=9) as lease:
            child = store.client()
            vars(child).update(vars(kv), _pid=-1)  # as after a fork
            await child.close()
            return lease.lost

    monkeypatch.setattr("kvstore.client._calls.base.INHERITED", [])
    assert not store.run_with_client(close_as_a_child)
