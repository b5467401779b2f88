"""A repetition is never reported as not applied by a node that knows better, and kept answers block no other client."""

import asyncio
import json
from unittest.mock import call

import pytest

from kvstore.client.transport import Request
from kvstore.errors import IdempotencyConflict, KvError, Overloaded, PreconditionFailed, StorageFull
from kvstore.model import commands, steps
from kvstore.model.auth import USER_PASSWORD, USER_ROTATE
from kvstore.model.features import LEVEL
from kvstore.model.idempotency import op_digest
from kvstore.model.primitives import ZERO_STAMP
from kvstore.node.datatypes.atomic_batches import AtomicBatchWriter
from tests.support.store.sim_levels import ALL, ONE, QUORUM, write
from tests.support.table_store import PASSWORD, TableStore

PUSH = steps.Push((b"jobs",), left=0, elements=(bytes(1_000),) * 30, only_if_present=0)
POP = steps.Pop((b"jobs",), steps.LIST, left=0, count=1, hold_ms=0)
NAMED = {"idempotency_token": b"name"}


@pytest.fixture
def store():
    with TableStore(nodes=3) as store:
        store.cluster.run_for(1.0)
        yield store


def nodes_of(store):
    return [store.cluster.node(name) for name in (store.leader, *store.followers)]


def lower_bounds(store, **bounds):
    for node in nodes_of(store):
        node.machine.contents.settings.update(bounds)


@pytest.mark.parametrize("level", [ONE, QUORUM])
def test_full_store_repeats_the_first_response(store, level):
    first = write(store.cluster, store.leader, b"k", b"v", level, **NAMED)
    store.cluster.run_for(1.0)
    for node in nodes_of(store):
        node.quota.bytes_max = 1

    for name in (store.leader, store.followers[0]):
        assert write(store.cluster, name, b"k", b"v", level, **NAMED).revision == first.revision
        with pytest.raises(StorageFull):
            write(store.cluster, name, b"k", b"v", level, idempotency_token=b"another name")


def test_repetition_at_all_is_committed_while_a_voter_is_down(store):
    refused = {"condition": 99, "idempotency_token": b"refused"}
    with pytest.raises(PreconditionFailed):
        write(store.cluster, store.leader, b"k", b"v", ALL, **refused)
    write(store.cluster, store.leader, b"k", b"v", ALL, **NAMED)

    store.cluster.kill(store.followers[1])
    store.cluster.run_for(2.0)

    for name in (store.leader, store.followers[0]):
        for value, outcome in ((b"v", "committed"), (b"another request", "not_applied")):
            with pytest.raises(KvError) as raised:
                write(store.cluster, name, b"k", value, ALL, **NAMED)
            assert (raised.value.outcome, raised.value.missing) == (outcome, (store.followers[1],))
        with pytest.raises(PreconditionFailed):
            write(store.cluster, name, b"k", b"v", ALL, **refused)


def test_burst_of_large_answers_at_one_node_is_served_and_blocks_no_other_writer(store):
    async def burst(node):
        writer = AtomicBatchWriter(node, asyncio.get_running_loop())
        options = {"auth_revision": 0, "timeout_s": 5.0}
        await writer.write((), [PUSH], **options)
        return await asyncio.gather(*(writer.write((), [POP], **options) for _ in range(30)))

    lower_bounds(store, kept_answers_bytes_max=20_000)
    assert all(store.cluster.run(store.cluster.call(store.followers[0], burst)))
    assert store.keys() == []

    sessions = store.cluster.node(store.leader).machine.contents.sessions
    assert store.run(call.put("k", "v", timeout_s=0.5)).version == 1
    assert sessions.bytes >= 10_000

    store.cluster.run_for(6.0)
    store.run(call.put("k", "v"))
    assert sessions.bytes == 0


def test_full_tables_are_reported_until_they_have_room_and_do_not_lock_out_the_operator(store):
    lower_bounds(store, idempotency_keys_max=1, answers_max=1, leases_max=1)
    node = store.cluster.node(store.leader)
    client = store.client()
    assert node.machine.contents.full_tables(node.clock.wall_ms()) == []

    store.run(call.put("leased", "v", ttl=3600, idempotency_key="name"))
    store.cluster.run(client.put("k", "v"))
    assert node.machine.contents.full_tables(node.clock.wall_ms()) == ["sessions", "idempotency keys", "leases"]
    assert node.machine.contents.full_tables(node.clock.wall_ms() + 700_000) == ["leases"]

    assert isinstance(store.run(call.put("k", "v", timeout_s=0.5)), Overloaded)
    store.run(call.change_setting("leases_max", 2_000, timeout_s=0.5))
    assert node.machine.settings["leases_max"] == 2_000

    store.cluster.run(client.close())


def test_named_change_of_a_password_is_recognized_with_any_salt_and_awaited_after_a_restart():
    first, retry, other = (
        commands.ChangeAuth(USER_PASSWORD, arguments, b"name") for arguments in (("u", b"a"), ("u", b"b"), ("v", b"a"))
    )
    assert op_digest(first) == op_digest(retry) != op_digest(other)
    assert commands.changes_auth(commands.encode([first], ZERO_STAMP))


def send_named(store, route, body):
    request = Request(*route.split(), "", {"Idempotency-Key": "name"}, json.dumps(body).encode(), write=True)
    return store.run_with_client(lambda kv: kv._send(request, None)).body


SET_PASSWORD = "PUT /v1/auth/users/u/password"
ROTATION = {"password": PASSWORD, "keep_old_seconds": 60}


@pytest.mark.parametrize(
    ("route", "first", "difference"),
    [
        (SET_PASSWORD, {"password": PASSWORD}, {"password": "another-password"}),
        (SET_PASSWORD, {"password": PASSWORD}, {"password": None}),
        (SET_PASSWORD, {"password": None}, {"password": PASSWORD}),
        (SET_PASSWORD, ROTATION, {"password": "the-replacement"}),
        (SET_PASSWORD, ROTATION, {"keep_old_seconds": 61}),
        ("POST /v1/auth/users", {"name": "u", "password": PASSWORD}, {"password": "the-replacement"}),
    ],
    ids=[
        "other password",
        "password omitted",
        "password added",
        "rotation to another password",
        "rotation of another length",
        "new user",
    ],
)
def test_reused_idempotency_key_is_a_conflict_even_after_the_password_was_replaced(route, first, difference):
    with TableStore() as store:
        if route == SET_PASSWORD:
            store.run(call.add_user("u", None))
        response = send_named(store, route, first)
        store.run(call.set_password("u", "the-replacement"))

        assert send_named(store, route, first) == response
        with pytest.raises(IdempotencyConflict):
            send_named(store, route, first | difference)


def test_retry_of_a_result_that_holds_no_password_is_compared_with_the_current_one(monkeypatch):
    monkeypatch.setattr("kvstore.state.effects.operations.STORED_PASSWORD_CHANGES", LEVEL + 1)  # as old releases stored
    with TableStore() as store:
        store.run(call.add_user("u", None))
        assert send_named(store, SET_PASSWORD, ROTATION) == send_named(store, SET_PASSWORD, ROTATION)
        assert store.cluster.node(store.leader).machine.contents.idempotency_keys._bytes == 0
        with pytest.raises(IdempotencyConflict):
            send_named(store, SET_PASSWORD, ROTATION | {"password": "another-password"})


def test_retry_of_a_rotation_is_recognized_after_the_feature_level_has_risen():
    before = commands.ChangeAuth(USER_ROTATE, ("u", b"a", 5), b"name")
    after = commands.ChangeAuth(USER_ROTATE, ("u", b"b", 6, 60_000), b"name")
    assert op_digest(before) == op_digest(after)
