"""One item decides a result. It does so at every position: before, at and beyond an internal bound or a page's end.

All pages, batches, slices and caches hold two items here.
"""

import asyncio
import json
from contextlib import closing
from functools import partial

import pytest

from kvjepsen.simulator.knobs import SIZES, knobs_set
from kvjepsen.simulator.redis.environment import deterministic
from kvstore import limits
from kvstore.client import Put, txn
from kvstore.client._calls import lock_queue
from kvstore.client.leases import LeaseGroup
from kvstore.errors import CorruptData, PreconditionFailed
from kvstore.model import commands
from kvstore.model.transactions import transaction
from kvstore.model.txn_steps import Get
from kvstore.node.hinted.handoff import Forwarder
from kvstore.node.recovery.record_check import verify_records
from kvstore.raft.staleness import StalenessTracker
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import SnapshotLoader
from tests.support.servers.etcd_server import b64
from tests.support.store.machines import apply, load, new_machine
from tests.support.store.sick_nodes import Site
from tests.support.store.sim_levels import QUORUM, write_one

BOUND = 2
POSITIONS = range(2 * BOUND + 1)
KEYS = [f"k/{position:016x}" for position in POSITIONS]  # they have the form of a lock's contenders
ETCD_RANGE = {"key": b64("k/"), "range_end": b64("k0")}
COUNTS = [
    *(name for name in SIZES[1, 2, 3].split() if name.isupper()),
    *("CLIENT_BATCH_OPS_MAX", "DELETE_PART_KEYS_MAX", "ETCD_RANGE_PAGE_KEYS_MAX", "RANGE_LIMIT_DEFAULT"),
    *("REDIS_KEYS_PAGE_KEYS_MAX", "REDIS_SCAN_COUNT_DEFAULT", "SLICE_ITEMS_MAX"),
]
ONE_ITEM_EACH = ["HINTS_BATCH_BYTES_MAX", "_ROW_BYTES_MAX", "_ROW_DETAIL_BYTES_MAX", "_SLICE_BYTES"]


@pytest.fixture(autouse=True, scope="module")
def small_bounds():
    with knobs_set(dict.fromkeys(COUNTS, BOUND) | dict.fromkeys(ONE_ITEM_EACH, 1)):
        yield


@pytest.fixture(params=POSITIONS)
def position(request):
    return request.param


@pytest.fixture
def key(position):
    """The key that decides."""
    return KEYS[position]


@pytest.fixture
def others(key):
    return [each for each in KEYS if each != key]


@pytest.fixture
def site():
    with closing(Site(1)) as site, deterministic(site.cluster):
        yield site


@pytest.fixture
def kv(site):
    return site.client("n1")


def put(site, keys, value="v"):
    return site.run(site.client("n1").txn(then=[txn.Put(key, value) for key in keys])).revision


def etcd(site, path, **request):
    """The response of etcd's gateway. Of a stream, the last message within a second."""
    reply = site.run(site.protocols.http("n1", "POST", f"/v3/{path}", body=json.dumps(request).encode(), timeout_s=1))
    return json.loads(reply.body.splitlines()[-1])


def redis(site, *lines):
    """The reply to the last of these commands."""

    async def send():
        with closing(await site.protocols.connect("n1")) as connection:
            return (await connection.request(*(tuple(line.split()) for line in lines)))[-1]

    return site.run(send())


def test_request_for_a_range_waits_for_the_newest_pending_write(site, key, others, monkeypatch):
    async def delayed(*arguments, send=Forwarder._send):
        await asyncio.sleep(0.05)
        return await send(*arguments)

    async def read(node):
        return (await node.range(b"k/", b"k0", limit=1, level=QUORUM, timeout_s=5)).count

    def delete():
        return int(etcd(site, "kv/deleterange", **ETCD_RANGE)["deleted"])

    def flush():
        redis(site, "FLUSHDB")
        site.cluster.run_for(0.3)
        return len(KEYS) - redis(site, "DBSIZE")

    monkeypatch.setattr(Forwarder, "_send", delayed)
    for count_keys in (lambda: site.run(site.cluster.call("n1", read)), delete, flush, lambda: redis(site, "DBSIZE")):
        for each in (*others, key):
            write_one(site.cluster, "n1", each.encode(), b"v")
        assert site.leader.hints_pending == len(KEYS)
        assert count_keys() == len(KEYS)
        redis(site, "FLUSHDB")


def test_oldest_contender_leads(site, kv, key, others):
    put(site, [key])
    put(site, others)
    assert site.run(kv.elect("k").leader()).key == key.encode()
    assert etcd(site, "election/leader", name=b64("k"))["kv"]["key"] == b64(key)


def test_lock_is_not_acquired_past_its_holder(site, kv, key, others, monkeypatch):
    monkeypatch.setattr(lock_queue, "_FIRST_PAGE_KEYS", 1)
    put(site, [key, *(f"{other}-no-contender" for other in others)])
    for _ in KEYS:
        site.run(kv.grant(30))  # so that the new contender has the highest key, which is on the first page
    with pytest.raises(TimeoutError):
        site.run(kv.lock("k").acquire(wait_s=0))


def test_largest_and_newest_key_is_found(site, kv, key, others):
    put(site, others)
    put(site, [key], "w" * 100)
    assert [each.key for each in site.run(kv.usage("k/", largest=1)).largest] == [key.encode()]

    revision = etcd(site, "kv/range", **ETCD_RANGE)["header"]["revision"]
    sorts = ({"sort_order": "DESCEND", "sort_target": target} for target in ("VALUE", "MOD", "CREATE"))
    for options in (*sorts, {"min_mod_revision": revision}, {"min_create_revision": revision}):
        found = etcd(site, "kv/range", **ETCD_RANGE, **options, limit=1)
        assert [each["key"] for each in found["kvs"]] == [b64(key)], options


def test_etcd_watch_from_the_compacted_revision_finds_its_put(site, key, others):
    put(site, others)
    revision = etcd(site, "kv/put", key=b64(key))["header"]["revision"]
    etcd(site, "kv/compaction", revision=revision)
    events = etcd(site, "watch", create_request=ETCD_RANGE | {"start_revision": revision})["result"]["events"]
    assert [event["kv"]["key"] for event in events] == [b64(key)]


def test_only_match_of_a_pattern_is_found(site, key, position):
    put(site, KEYS)
    assert redis(site, f"KEYS *{position}") == [key.encode()]

    cursor, found = redis(site, f"SCAN 0 MATCH *{position}")
    while int(cursor):
        cursor, page = redis(site, f"SCAN {int(cursor)} MATCH *{position}")
        found += page
    assert found == [key.encode()]


def test_transaction_sees_its_removal_of_the_last_element(site, key, position):
    """A collection is copied for the transaction, or overlaid if it is larger than the bound."""
    kept = [each.encode() for each in KEYS[:position]]
    elements = " ".join(KEYS[: position + 1])
    redis(site, f"RPUSH list {elements}", f"SADD set {elements}")
    lines = (f"LREM list 0 {key}", "LRANGE list 0 -1", f"SREM set {key}", f"SISMEMBER set {key}", "SCARD set")
    assert redis(site, "MULTI", *lines, "EXEC") == [1, kept, 1, 0, len(kept)]


def test_only_the_collection_that_is_not_due_stays(site, key):
    lines = [line for each in KEYS for line in (f"RPUSH {each} a", f"PEXPIRE {each} {60_000 if each == key else 50}")]
    redis(site, "MULTI", *lines, "EXEC")
    site.cluster.run_for(0.3)
    assert redis(site, "KEYS k/*") == [key.encode()]


def test_only_the_revoked_lease_is_reported_as_gone(site, kv, position, monkeypatch):
    async def renew_together():
        group = LeaseGroup()
        return await asyncio.gather(*(group.is_gone(kv, lease, 5) for lease in leases))

    leases = [site.run(kv.grant(30)) for _ in POSITIONS]
    site.run(kv.revoke(leases[position]))
    assert list(site.run(kv.keep_alive(leases)).gone) == [leases[position]]

    monkeypatch.setattr(limits, "LEASES_KEPT_ALIVE_MAX", BOUND)
    assert site.run(renew_together()) == [each == position for each in POSITIONS]


def test_only_the_failed_operation_of_a_batch_has_an_error(site, kv, key):
    put(site, [key])
    results = site.run(kv.batch([Put(each, "new", if_absent=True) for each in KEYS]))
    assert [isinstance(result, PreconditionFailed) for result in results] == [each == key for each in KEYS]


def test_damaged_record_is_found_after_a_start(site, key, monkeypatch):
    put(site, KEYS)
    monkeypatch.setattr(Machine, "matches_hash", lambda _machine, each: each != key.encode())
    with pytest.raises(CorruptData):
        site.run(site.cluster.call("n1", partial(verify_records, snapshot_path="snapshot")))


def test_snapshot_keeps_the_leased_key_and_every_result_of_a_session(key):
    machine = new_machine()
    lease, session = (result.revision for result in apply(machine, commands.grant(5_000), commands.open_session()))
    apply(machine, *(commands.put(each.encode(), b"v", lease=lease if each == key else 0) for each in KEYS))
    reads = [transaction((), [Get(each.encode())], (), (session, number, 1)) for number, each in enumerate(KEYS, 1)]
    results = apply(machine, *reads)

    loader = SnapshotLoader()
    for frame in machine.snapshot():
        list(loader.add_in_slices(frame))
    for loaded in (Machine(loader.finish()), load(machine.snapshot())):
        assert list(loaded.lease_keys(lease)) == [key.encode()]
        assert [loaded.kept_result(read) for read in reads] == results


def test_more_past_revisions_are_read_than_are_cached(site, kv):
    revisions = [put(site, KEYS, str(position)) for position in POSITIONS]
    for position in (*POSITIONS, *reversed(POSITIONS)):
        page = site.run(kv.range("k/", revision=revisions[position]))
        assert {record.value for _, record in page.records} == {b"%d" % position}
        put(site, KEYS, "later")


def test_every_token_renewal_reaches_the_other_member():
    tokens = [(1, f"user-{position}", 1, 0) for position in POSITIONS]

    async def renew(node):
        node.token_renewals.merge([(token, 4e9) for token in tokens])

    with closing(Site(2)) as site:
        site.run(site.cluster.call("n1", renew))
        site.cluster.run_for(2.0)
        assert {site.cluster.node("n2").token_renewals.expires_s(token) for token in tokens} == {4e9}


def test_lagging_node_never_counts_as_fresher_than_it_is(position):
    tracker = StalenessTracker()
    for index in POSITIONS:
        tracker.record(commit_index=index, as_of_s=index)
    assert min(position, BOUND - 1) <= tracker.as_of(applied_index=position) <= position
