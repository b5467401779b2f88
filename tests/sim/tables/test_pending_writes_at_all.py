"""A request at level ALL has the same effect whether another node's write at level ONE is pending or applied."""

import asyncio
import inspect
import io
import re
from unittest.mock import call

import pytest

from kvjepsen.simulator.redis.environment import deterministic
from kvstore.client import Delete, Get, KeyPart, txn
from kvstore.errors import BadRequest
from kvstore.http.routes import ROUTES
from kvstore.node.hinted.handoff import Handoff
from kvstore.testing import SimCluster
from tests.support.servers.simulated_site import REDIS_REQUESTS, Site
from tests.support.store.sim_levels import NODES, write_one
from tests.support.table_store import METHODS, TableStore, name_of, route_of, row_id

HANDOFF_S = 0.2
ALL = {"level": "all"}

# The pending write creates the key k.
ROWS = {
    "GET /v1/kv/{key}": [
        call.get("k", **ALL),
        call.get_value("k", **ALL),
        call.get_text("k", **ALL),
        call.get_json("k", **ALL),
    ],
    "PUT /v1/kv/{key}": [call.put("k", "2", if_absent=True, **ALL), call.put_json("k", 2, **ALL)],
    "DELETE /v1/kv/{key}": [call.delete("k", **ALL)],
    "POST /v1/batch": [call.batch([Get("k", **ALL)]), call.batch([Delete("k", **ALL)])],
    "DELETE /v1/kv": [call.delete_range(prefix="k", **ALL), call.delete_range(prefix="", dry_run=True, **ALL)],
    "POST /v1/txn": [call.txn(txn.exists("k"), txn.Put("x", "2"), **ALL)],
    "DELETE /v1/keys": [call.delete_keys(start="\0", **ALL), call.delete_keys(key="k", **ALL)],
    "POST /v1/restore": [call.restore([KeyPart(b"k", "list", [b"x"])], **ALL)],
    "POST /v1/streams/{stream}": [call.publish("k", {"f": "v"}, event_id="1-0", **ALL)],
}
REFUSED = {
    "GET /v1/kv": [call.range("k", **ALL), call.pages("k", **ALL), call.scan("k", **ALL), call.mirror("k", **ALL)],
    "GET /v1/keys": [call.list_keys("k", **ALL), call.count_keys("k", **ALL)],
    "GET /v1/dump": [call.dump("k", **ALL)],
    "GET /v1/usage": [call.usage(**ALL)],
    "GET /v1/streams/{stream}": [call.events("k", **ALL)],
    "GET /v1/snapshot": [call.backup(io.BytesIO(), **ALL)],
}
# A write at level one is always to a string.
ONLY_STREAMS = {"DELETE /v1/streams/{stream}": [call.delete_stream("k", **ALL)]}


@pytest.fixture(autouse=True)
def slow_handoff(monkeypatch):
    send = Handoff._send

    async def delayed(*arguments):
        await asyncio.sleep(HANDOFF_S)
        return await send(*arguments)

    monkeypatch.setattr(Handoff, "_send", delayed)


@pytest.fixture(scope="module")
def store():
    with TableStore(nodes=3) as store:
        store.cluster.run_for(1.0)
        yield store


@pytest.mark.parametrize(("route", "row"), [(route, row) for route in ROWS for row in ROWS[route]], ids=row_id)
def test_call_follows_the_pending_write(store, route, row):
    def outcome(pause_s):
        store.run(call.delete_keys(start="\0", **ALL))
        write_one(store.cluster, store.followers[0], b"k", b"1")
        store.cluster.run_for(pause_s)

        result = store.run(row)
        assert route in map(route_of, store.wiretap.requests)

        store.cluster.run_for(2 * HANDOFF_S)
        return re.sub(r"revision[= ]\d+|stamp=[^)]*", "", repr(result)), store.values()

    assert outcome(pause_s=0) == outcome(pause_s=2 * HANDOFF_S)


@pytest.mark.parametrize("row", [row for rows in REFUSED.values() for row in rows], ids=row_id)
def test_read_of_a_range_refuses_the_level(store, row):
    assert isinstance(store.run(row), BadRequest)


LISTING = ("FLUSHDB", "FLUSHALL", "MULTI; FLUSHDB; EXEC", "MULTI; KEYS *; SET x 2; EXEC", "MULTI; DBSIZE; EXEC")


@pytest.mark.parametrize(
    "requests", [LISTING, pytest.param(REDIS_REQUESTS, marks=pytest.mark.long)], ids=["listing", "all"]
)
def test_redis_command_follows_the_pending_write(requests):
    def send(site, connection, text):
        return site.run(connection.request(*(tuple(command.split()) for command in text.split(";"))))

    def replies(site, connection, request, pause_s):
        send(site, connection, "KV.LEVEL all; DEL k x")
        site.put_at_one("k")
        site.cluster.run_for(pause_s)
        return repr(send(site, connection, f"{request}; MGET k x"))

    cluster = SimCluster(NODES, seed=1, segment_bytes=1 << 20)
    with deterministic(cluster):
        site = Site(cluster)
        connection = site.run(site.protocols.connect(site.other))

        differing = []
        for request in requests:
            while_pending = replies(site, connection, request, pause_s=0)
            once_applied = replies(site, connection, request, pause_s=2 * HANDOFF_S)
            if while_pending != once_applied:
                differing.append(request)
        assert differing == []
    cluster.close()


def test_every_route_and_every_method_that_takes_a_level_has_a_row():
    assert {*ROWS, *REFUSED, *ONLY_STREAMS} == {f"{route.method} {route.path}" for route in ROUTES if route.takes_level}
    methods = {name for name, method in METHODS.items() if "level" in inspect.signature(method).parameters}
    assert methods <= {name_of(row) for rows in (ROWS | REFUSED | ONLY_STREAMS).values() for row in rows}
