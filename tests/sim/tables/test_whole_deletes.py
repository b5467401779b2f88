"""A delete that succeeds has left nothing that it named, on every route but those of Redis and etcd."""

import json
from contextlib import closing
from unittest.mock import call

import pytest

from kvstore.client import Delete, KeyPart, txn
from kvstore.errors import IdempotencyConflict, NotFound, WrongType
from kvstore.model.dumps import StreamEvent
from kvstore.model.features import LEVEL
from tests.support.servers.etcd_server import b64
from tests.support.servers.simulated_site import Site
from tests.support.store.failover import new_cluster
from tests.support.table_store import Finished, TableStore, row_id

KEYS = ["h/hash", "h/string", "s/stream", "s/string"]
REFUSED = [
    *(call.delete(name, level=level) for name in ("h/hash", "s/stream") for level in ("one", "quorum", "all")),
    call.delete("h/hash", if_revision=1),
    call.batch([Delete("h/hash")]),
    call.batch([Delete("s/stream", "one")]),
    call.delete_range(prefix="h/"),
    call.delete_range(start="s/"),
    call.delete_range(start="h/"),
    call.delete_range(prefix="s/", dry_run=True),
    call.txn(then=[txn.Delete("h/string"), txn.Delete("h/hash")]),
    call.txn(then=[txn.Put("new", "v"), txn.DeleteRange(prefix="s/")]),
    call.txn(then=txn.Txn(then=[txn.Delete("s/stream")])),
    "kv delete h/hash --missing-ok",
    "kv delete h/hash --level one",
    "kv txn <<< \ndel h/hash",
    "kv txn <<< \ndel s/ --prefix",
]
OF_STRINGS = [
    call.delete_range(prefix="h/", strings_only=True),
    call.txn(then=txn.DeleteRange(prefix="h/", strings_only=True)),
    call.txn(then=txn.Txn(then=[txn.DeleteRange(prefix="h/", strings_only=True)])),
    "kv delete --prefix h/ --strings-only",
    "kv txn <<< \ndel h/ --prefix --strings-only",
    'kv txn <<< {"then": [{"op": "delete_range", "prefix": "h/", "strings_only": true}]}',
]


async def add_keys(kv):
    stream = KeyPart(b"s/stream", "stream", [StreamEvent("1-0", ((b"f", b"v"),))])
    await kv.restore([KeyPart(b"h/hash", "hash", [(b"f", b"v")]), stream])
    await kv.txn(then=[txn.Put("h/string", "v"), txn.Put("s/string", "v")])


def with_keys(store):
    store.run_with_client(add_keys)
    return store


@pytest.fixture(scope="module")
def shared_store():
    with with_keys(TableStore()) as store:
        yield store


@pytest.mark.parametrize("row", REFUSED, ids=row_id)
def test_delete_that_would_leave_another_type_is_refused(shared_store, row):
    result = shared_store.run(row)

    if isinstance(result, Finished):
        assert (result.exit_code, "--all-types" in result.messages) == (WrongType.exit_code, True)
    else:
        assert (type(result), result.outcome, "delete_keys" in result.detail) in (
            (WrongType, "not_applied", True),
            (WrongType, None, True),  # a dry run is a read
        )
    assert shared_store.keys() == KEYS


@pytest.mark.parametrize("feature_level", [15, 16])
@pytest.mark.parametrize("row", OF_STRINGS, ids=row_id)
def test_strings_only_leaves_other_types(row, feature_level):
    with with_keys(TableStore(feature_level=feature_level)) as store:
        store.run(row)
        assert store.keys() == ["h/hash", "s/stream", "s/string"]


@pytest.mark.parametrize(
    "row",
    [
        call.delete_range(prefix="h/", strings_only=True, idempotency_key="once"),
        call.txn(then=txn.DeleteRange(prefix="h/", strings_only=True), idempotency_key="once"),
    ],
    ids=row_id,
)
def test_strings_only_is_retried_across_the_rise_of_the_feature_level(row):
    other_request = call.delete_range(prefix="s/", strings_only=True, idempotency_key="once")
    with with_keys(TableStore(feature_level=15)) as store:
        first = store.run(row)
        store.run(call.put("h/later", "v"))
        store.cluster.kill(store.leader)
        store.cluster.feature_levels_max.clear()
        store.cluster.start(store.leader)
        store.cluster.run_for(5)
        assert store.cluster.node(store.leader).machine.feature_level == LEVEL

        assert store.run(row) == first
        assert store.keys() == ["h/hash", "h/later", "s/stream", "s/string"]
        assert isinstance(store.run(other_request), IdempotencyConflict)


@pytest.mark.parametrize("level", ["one", "quorum"])
def test_string_that_shares_its_name_with_a_stream_is_deleted(level):
    with with_keys(TableStore()) as store:
        store.run(call.put("s/stream", "v", level=level))
        store.run(call.delete("s/stream", level=level))
        store.cluster.run_for(1)
        assert store.keys() == KEYS


def test_below_level_16_deletes_leave_other_types():
    with with_keys(TableStore(feature_level=15)) as store:
        assert isinstance(store.run(call.delete("h/hash")), NotFound)
        assert store.run(call.delete("h/hash", level="one")).receipt
        assert store.run(call.txn(then=[txn.Delete("h/hash"), txn.DeleteRange(prefix="s/")]))
        assert store.run(call.delete_range(prefix="h/")).deleted == 1
        assert store.keys() == ["h/hash", "s/stream"]


@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_below_level_16_kv_checks_a_range_itself(option):
    with with_keys(TableStore(feature_level=15)) as store:
        assert "--all-types" in store.run(f"kv delete --prefix h/ {option}").messages
        assert store.keys() == KEYS


def test_from_level_16_the_cluster_decides_so_a_retry_of_kv_gets_its_result():
    with TableStore() as store:
        store.run(call.put("h/old", "v"))
        first = store.run("kv delete --prefix h/ --idempotency-key once")
        with_keys(store)

        assert store.run("kv delete --prefix h/ --idempotency-key once") == first
        assert store.keys() == KEYS


def test_etcd_sees_only_strings():
    site = Site(new_cluster())
    with closing(site.cluster):
        site.run(add_keys(site.client.at(site.holder)))

        def etcd(method, **request):
            return site.run(site.protocols.etcd(site.holder, method, request))

        name = {"key": b64("h/hash")}
        assert etcd("deleterange", **name).keys() == {"header"}
        assert etcd("deleterange", key=b64("h/"), range_end=b64("h0"))["deleted"] == "1"
        nested = {"success": [{"request_delete_range": {"key": b64("s/"), "range_end": b64("s0")}}]}
        assert etcd("txn", success=[{"request_txn": nested}])["succeeded"]
        unlock = site.protocols.http(site.holder, "POST", "/v3/lock/unlock", body=json.dumps(name).encode())
        assert site.run(unlock).status == 200
        assert list(site.cluster.node(site.leader).machine.contents.names(b"", None)) == [b"h/hash", b"s/stream"]
