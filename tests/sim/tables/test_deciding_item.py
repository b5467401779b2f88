"""One item decides a result. It does so at every position: before, at and beyond an internal bound or a page's end.

All pages, batches, slices and caches hold two items here.
"""

import asyncio
import json
from contextlib import closing, nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from kvjepsen.simulator.environment.knobs import SIZES, knobs_set
from kvjepsen.simulator.redis.client import Failure
from kvjepsen.simulator.redis.environment import deterministic
from kvstore import limits
from kvstore.client import Put, txn
from kvstore.client._calls import lock_queue
from kvstore.client.leases import LeaseGroup
from kvstore.errors import Compacted, CorruptData, PreconditionFailed
from kvstore.model import commands, features, settings, steps
from kvstore.model.patterns import Glob
from kvstore.model.primitives import Stamp, database_prefix
from kvstore.model.results import APPLIED, EXPIRED, TOO_LARGE
from kvstore.model.transactions import transaction
from kvstore.model.txn_steps import Get
from kvstore.node.clocks.expiry_clock import ExpiryClock
from kvstore.node.hinted.handoff import Handoff
from kvstore.node.hinted.receipts import acknowledgement_stamp
from kvstore.node.snapshots.record_check import verify_records
from kvstore.raft.staleness import StalenessTracker
from kvstore.redis.transactions.claims import Claims
from kvstore.state.lifetimes.expiry_deadlines import is_pinned
from kvstore.state.machine import Machine
from kvstore.state.ordering.clock_steps import ClockSteps
from kvstore.state.retries.sessions import NODE_USER, Sessions
from kvstore.state.snapshots.snapshot_loader import SnapshotLoader
from kvstore.storage.entry import NOOP, LogEntry
from tests.support.servers.etcd_server import b64
from tests.support.store.machines import apply, load, new_machine, small_machine
from tests.support.store.sick_nodes import Site
from tests.support.store.sim_levels import QUORUM, isolate, write_one
from tests.support.table_store import TableStore

BOUND = 2
POSITIONS = range(2 * BOUND + 1)
KEYS = [f"k/{position:016x}" for position in POSITIONS]  # they have the form of a lock's contenders
ETCD_RANGE = {"key": b64("k/"), "range_end": b64("k0")}
COUNTS = [
    *(name for name in SIZES[1, 2, 3].split() if name.isupper()),
    *("CLIENT_BATCH_OPS_MAX", "DELETE_PART_KEYS_MAX", "ETCD_RANGE_PAGE_KEYS_MAX", "RANGE_LIMIT_DEFAULT"),
    *("REDIS_KEYS_PAGE_KEYS_MAX", "REDIS_SCAN_COUNT_DEFAULT", "SLICE_ITEMS_MAX"),
    *("RENAMED_EVENTS_MAX", "_INTERSECTION_LOOKUPS_MAX", "_RANGE_MARKS_MIN", "_REQUIRED_BYTES_MAX"),
    "_UNION_MEMBERS_MAX",
    *("_SEARCHED_BYTES_MAX", "_STEPS_BACK_KEPT", "stream_groups_max"),
    *("REDIS_CLAIMED_KEYS_MAX", "REDIS_TOUCHED_KEYS_MAX"),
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
    with closing(Site(size=1)) as site, deterministic(site.cluster):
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
    send = Handoff._send

    async def delayed(*arguments):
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

    monkeypatch.setattr(Handoff, "_send", delayed)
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
    leases = [site.run(kv.grant(30)) for _ in POSITIONS]

    async def renew_together():
        group = LeaseGroup()
        return await asyncio.gather(*(group.is_gone(kv, lease, 5) for lease in leases))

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

    with closing(Site(size=2)) as site:
        site.run(site.cluster.call("n1", renew))
        site.cluster.run_for(2.0)
        assert {site.cluster.node("n2").token_renewals.expires_s(token) for token in tokens} == {4e9}


def test_lagging_node_never_counts_as_fresher_than_it_is(position):
    tracker = StalenessTracker()
    for index in POSITIONS:
        tracker.record(commit_index=index, as_of_s=index)
    assert min(position, BOUND - 1) <= tracker.as_of(applied_index=position) <= position


def is_among_newest(position):
    return position >= len(POSITIONS) - BOUND


def test_only_the_newest_abandoned_stamps_delay_no_request_again():
    def is_delayed_by(stamp):
        began_s = cluster.time.now
        site.run(cluster.call(leader, lambda node: node.wait_for_stamps([stamp], timeout_s=1.0)))
        return cluster.time.now - began_s > 0.1

    with closing(Site(size=3)) as site:
        cluster = site.cluster
        leader, holder, _ = site.names
        isolate(cluster, holder)
        receipts = [write_one(cluster, holder, each.encode(), b"v") for each in KEYS]
        stamps = [acknowledgement_stamp(cluster.node(holder).stamp(), receipt) for receipt in receipts]

        assert all(map(is_delayed_by, stamps))
        for position in reversed(POSITIONS):
            assert is_delayed_by(stamps[position]) != is_among_newest(position)


def test_new_leader_never_continues_the_expiry_clock_of_another_term(position):
    """Its log ends in the term that decides. If it has dropped that term's estimate, it treats the gap as downtime."""
    clock = ExpiryClock(lambda: 0.0, SimpleNamespace(machine=new_machine()))
    for each in POSITIONS:
        clock.on_reading(term=1 + each, ms=10_000 + each)
    clock.lead(99, [LogEntry(NOOP, 1, 1 + position)])

    is_kept = is_among_newest(position + 1)  # the latest term does not count against the bound
    assert clock.now_ms() == (10_000 + position if is_kept else 0)
    assert clock.has_unrecorded_downtime != is_kept


def enable_eviction(site):
    """Make database 1 a cache."""
    for name, value in (settings.database_bytes_max(1), 1 << 20), (settings.eviction_setting_name(1), 1):
        op = commands.set_setting(name, value)
        site.run(site.cluster.call("n1", lambda node, op=op: node.write(op, timeout_s=1)))


def test_only_the_newest_locks_without_a_deadline_are_pinned_by_expire(site, key, position):
    enable_eviction(site)
    for each in KEYS:
        assert redis(site, "SELECT 1", f"SETNX {each} owner") == 1
    assert redis(site, "SELECT 1", f"EXPIRE {key} 60") == 1

    machine = site.leader.machine
    assert is_pinned(machine.deadlines.strings.get(database_prefix(1) + key.encode())) == is_among_newest(position)
    assert load(machine.snapshot()).contents.database_bytes(1) == machine.contents.database_bytes(1)


def test_failed_etcd_lock_leaves_the_queue_behind_the_only_older_key(site, key, others):
    lease = etcd(site, "lease/grant", TTL=60)["ID"]
    own_key = f"k/{int(lease):x}"
    put(site, [key])
    etcd(site, "kv/put", key=b64(own_key), lease=lease)  # as an earlier attempt of the same client does
    put(site, others)

    request = json.dumps({"name": b64("k"), "lease": lease}).encode()
    assert site.run(site.protocols.http("n1", "POST", "/v3/lock/lock", body=request, timeout_s=0.2)) is None
    site.cluster.run_for(0.5)
    assert redis(site, "KEYS k/*") == [each.encode() for each in KEYS]


def test_etcd_reports_only_the_revoked_lease_of_a_stream_as_expired(site, position, monkeypatch):
    monkeypatch.setattr("kvstore.etcd.lease._RENEWALS_AT_ONCE_MAX", BOUND)
    leases = [etcd(site, "lease/grant", TTL=60)["ID"] for _ in POSITIONS]
    etcd(site, "lease/revoke", ID=leases[position])

    body = "\n".join(json.dumps({"ID": lease}) for lease in leases).encode()
    reply = site.run(site.protocols.http("n1", "POST", "/v3/lease/keepalive", body=body, timeout_s=1))
    results = [json.loads(line)["result"] for line in reply.body.splitlines()]
    assert [(each["ID"], "TTL" in each) for each in results] == [(each, each != leases[position]) for each in leases]


def test_only_the_newest_deleted_ranges_supersede_a_pending_write(key, position):
    machine = small_machine(tombstones_max=BOUND)
    for each in KEYS:
        apply(machine, commands.delete_range(each.encode(), each.encode() + b"z"), at=1_000)
    for state in (machine, load(machine.snapshot())):
        assert state.is_superseded(key.encode(), Stamp(500, 0, "n2", 1)) == is_among_newest(position)


def test_stamp_from_the_future_is_capped_even_if_its_clock_step_is_forgotten(position):
    clock_steps = ClockSteps()
    for revision in POSITIONS:
        clock_steps.add(revision, from_ms=9_000, to_ms=1_000 + revision)

    capped_ms, *_ = clock_steps.effective((9_000, 0, "n1", 0), revision=position)
    assert capped_ms == 1_000 + max(position, len(POSITIONS) - BOUND)


def test_only_the_lease_that_is_not_due_keeps_its_keys(site, kv, key):
    leases = [commands.grant(60_000 if each == key else 1_000) for each in KEYS]

    async def grant_together(node):
        return await asyncio.gather(*(node.write(op, timeout_s=1) for op in leases))

    for each, granted in zip(KEYS, site.run(site.cluster.call("n1", grant_together)), strict=True):
        puts = [txn.Put(f"{each}/{part}", "v", lease=granted.result.revision) for part in range(BOUND + 1)]
        site.run(kv.txn(then=puts))

    site.cluster.run_for(1.5)
    assert redis(site, "KEYS k/*") == [f"{key}/{part}".encode() for part in range(BOUND + 1)]


def test_past_range_is_exact_or_refused(site, kv, position):
    revision = put(site, KEYS, "old")
    put(site, KEYS[: position + 1], "new")
    with knobs_set({"PAST_KEYS_MAX": BOUND}), nullcontext() if position < BOUND else pytest.raises(Compacted):
        page = site.run(kv.range("k/", revision=revision, limit=len(KEYS)))
        assert [record.value for _, record in page.records] == [b"old"] * len(KEYS)


def test_one_byte_of_a_pattern_decides_in_short_and_long_keys(position):
    head = b"a" * position
    pattern = Glob(b"*" + head + b"x*")
    assert list(filter(pattern.matches, pattern.candidates([head + b"x", head + b"y"]))) == [head + b"x"]


@pytest.mark.parametrize(
    ("add", "command", "count"),
    [
        ("XADD source * field {}", "RENAME source target", "XLEN target"),
        ("ZADD source 1 {}", "ZINTERSTORE target 1 source", "ZCARD target"),
        ("ZADD source 1 {}", "ZUNIONSTORE target 1 source", "ZCARD target"),
    ],
)
@pytest.mark.parametrize("size", [BOUND, BOUND + 1])
def test_command_handles_every_element_or_is_refused(site, add, command, count, size):
    reply = redis(site, *map(add.format, range(size)), command)
    assert isinstance(reply, Failure) == (size > BOUND)
    assert redis(site, count) == (0 if size > BOUND else size)


def test_only_the_groups_beyond_the_bound_are_refused(site):
    replies = [redis(site, f"XGROUP CREATE stream {each} $ MKSTREAM") for each in KEYS]
    assert [reply == b"OK" for reply in replies] == [position < BOUND for position in POSITIONS]
    assert len(redis(site, "XINFO GROUPS stream")) == BOUND


def test_client_reads_pages_up_to_the_last_key_within_its_limit(site, kv, position):
    async def keys(**options):
        pages = kv.pages("k/", limit=position + 1, **options)
        return [key.decode() async for page in pages for key, _ in page.records]

    put(site, KEYS)
    assert site.run(keys()) == KEYS[: position + 1]
    assert site.run(keys(reverse=True)) == KEYS[::-1][: position + 1]


def test_client_acquires_the_only_free_lock_among_many_at_once(key, others, monkeypatch):
    async def contend(kv):
        await kv.batch([Put(f"{each}/{999:016x}", "holder") for each in others])
        attempts = (asyncio.wait_for(kv.lock(each).acquire(), 0.5) for each in KEYS)
        return await asyncio.gather(*attempts, return_exceptions=True)

    monkeypatch.setattr(lock_queue, "CLIENT_LOCKS_JOINING_MAX", BOUND)
    with TableStore() as store:
        results = store.run_with_client(contend)
    assert [isinstance(result, Exception) for result in results] == [each != key for each in KEYS]


def test_unused_session_is_evicted_only_if_it_is_among_the_oldest(position):
    machine = small_machine(sessions_max=len(POSITIONS))
    sessions = []
    for each in POSITIONS:
        sessions.append(apply(machine, commands.open_session())[0].revision)
        if each != position:
            apply(machine, commands.put(b"k", b"v", idempotency_token=(sessions[-1], 1, 1)))
    assert (apply(machine, commands.open_session())[0].status == APPLIED) == (position < BOUND)

    results = apply(machine, *map(commands.close_session, sessions))
    assert [result.status != APPLIED for result in results] == [each == position < BOUND for each in POSITIONS]


@pytest.mark.parametrize("level", [features.SESSION_EVICTION, features.LEVEL])
def test_sessions_of_nodes_hide_an_idle_session_only_at_old_levels(position, level):
    bounds = small_machine(level, sessions_max=len(POSITIONS)).settings
    sessions = Sessions()
    for each in POSITIONS:
        number = sessions.open(0, bounds, "" if each == position else NODE_USER)
        sessions.look_up_result(number, sequence=2, floor=2, digest=0, now_ms=0, settings=bounds)

    assert (sessions.open(500_000, bounds) is not None) == (position < BOUND or level == features.LEVEL)


def test_only_the_first_job_queues_of_all_databases_are_listed(site, position):
    databases = POSITIONS[: position + 1]
    for database in databases:
        redis(site, f"SELECT {database}", "ZADD arq:queue 0 job")

    reply = site.run(site.protocols.http("n1", "GET", "/v1/jobs", timeout_s=1))
    assert [queue["database"] for queue in json.loads(reply.body)["queues"]] == list(databases[:BOUND])
    assert json.loads(reply.body)["truncated"] == (len(databases) > BOUND)


@pytest.mark.parametrize("excess", [0, 1])
def test_repeated_pop_takes_one_element_even_if_its_result_is_too_large_to_keep(excess):
    push = commands.atomic_batch((), [steps.Push((b"list",), left=0, elements=(b"a", b"b", b"c"), only_if_present=0)])
    pop = commands.atomic_batch((), [steps.Pop((b"list",), steps.LIST, left=1, count=1, hold_ms=0)], b"name")
    _, expected = apply(new_machine(), push, pop)

    machine = small_machine(kept_answer_bytes_max=len(expected.detail) - excess)
    _, first, repeated = apply(machine, push, pop, pop)
    assert first == expected
    assert (repeated.status == EXPIRED) if excess else (repeated == expected)
    assert len(machine.collections.get(b"list")) == 2


@pytest.mark.parametrize("size", [BOUND, BOUND + 1])
def test_named_transaction_is_refused_if_its_result_is_too_large_to_keep(size):
    machine = small_machine(kept_answer_bytes_max=BOUND * 1_300)
    apply(machine, commands.put(b"k", b"v" * 1_000))
    named, unnamed = apply(machine, *(transaction((), [Get(b"k")] * size, (), name) for name in (b"name", None)))
    assert unnamed.status == APPLIED
    assert (named.status == TOO_LARGE) if size > BOUND else (named == unnamed)


@pytest.mark.parametrize("is_past", [False, True])
def test_large_etcd_transaction_reads_every_value_or_is_refused(site, is_past, monkeypatch):
    for module in ("etcd.kv", "state.effects.operations"):
        monkeypatch.setattr(f"kvstore.{module}.LARGE_ANSWER_BYTES_MAX", BOUND * 1_300)
    monkeypatch.setitem(site.leader.machine.contents.settings, settings.ANSWER_BYTES_MAX, 1_300)
    value = "v" * 1_000
    revision = etcd(site, "kv/put", key=b64("k"), value=b64(value))["header"]["revision"]
    read = {"request_range": {"key": b64("k"), "revision": revision if is_past else 0}}

    responses = etcd(site, "kv/txn", success=[read] * BOUND)["responses"]
    assert [each["response_range"]["kvs"][0]["value"] for each in responses] == [b64(value)] * BOUND
    assert "too large" in etcd(site, "kv/txn", success=[read] * (BOUND + 1))["message"]


def test_claim_delays_only_the_commands_on_its_first_keys(site, key, position):
    async def claim(node):
        claims = Claims(node, asyncio.get_running_loop(), SimpleNamespace(write=partial(write, node), auth_revision=0))
        own = claims.open()
        for each in KEYS:
            await claims.add(own, [each.encode()])
        asyncio.get_running_loop().call_later(0.3, claims.release, own)

    async def write(node, guards, batch, **_options):
        await node.write(commands.atomic_batch(guards, batch), timeout_s=1)

    redis(site, f"SET {key} 1")
    site.run(site.cluster.call("n1", claim))

    began_s = site.cluster.time.now
    assert redis(site, f"INCRBYFLOAT {key} 1") == b"2"
    assert (site.cluster.time.now - began_s > 0.2) == (position < BOUND)


def test_cached_key_beyond_a_full_report_counts_as_used_at_its_next_read(site):
    enable_eviction(site)
    for each in (*KEYS, *POSITIONS):
        redis(site, "SELECT 1", f"SET {each} v EX 60")

    cache = site.leader.machine.contents.caches[1]
    for reported in (BOUND, 2 * BOUND):
        assert redis(site, "SELECT 1", f"MGET {' '.join(KEYS)}") == [b"v"] * len(KEYS)
        site.cluster.run_for(0.1)
        assert next(cache.least_recently_used()) == database_prefix(1) + KEYS[reported].encode()


@pytest.mark.parametrize(
    "bound", [{"_SENT_WORDS_MAX": 3 * BOUND}, {"_SENT_BYTES_MAX": len("rpushlist0") * BOUND}], ids=["words", "bytes"]
)
def test_script_executes_each_batched_command_once_and_none_after_an_error(site, position, bound):
    pytest.importorskip("lupa")
    calls = [f"redis.call('rpush','{'text' if each == position else 'list'}',{each})" for each in POSITIONS]
    script = f"EVAL {';'.join(calls)} 0"

    with knobs_set(bound):
        assert redis(site, script, "LRANGE list 0 -1") == [b"%d" % each for each in POSITIONS if each != position]
        assert isinstance(redis(site, "DEL list", "SET text v", script), Failure)
    assert redis(site, "LRANGE list 0 -1") == [b"%d" % each for each in range(position)]
