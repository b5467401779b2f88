"""A request that arrives while its node replays the log has the same result as one that arrives afterwards.

A row such as `call.get("a")` describes a call of the client. It unpacks into the method's name, the arguments and the
options, and `TableStore.run` executes it.
"""

import inspect
import re
from contextlib import contextmanager
from tempfile import NamedTemporaryFile
from unittest.mock import call, patch

import pytest

from kvjepsen.simulator.redis.environment import deterministic
from kvstore.client import Get, KeyPart, txn
from kvstore.errors import WrongType
from kvstore.http.routes import ROUTES
from kvstore.node.recovery import new_cluster
from kvstore.raft.applier import Applier
from kvstore.storage.disk import OsDisk
from kvstore.testing import SimCluster
from tests.support.client.calls import READS, WRITES
from tests.support.long_cases import long_after
from tests.support.servers.etcd_server import b64
from tests.support.servers.simulated_site import Site
from tests.support.store.sim_levels import ALL, NODES, write
from tests.support.table_store import KEYS, METHODS, TableStore, name_of, route_of, row_id

ENTRIES = 40  # the puts that make the log long
ENTRY_S = 0.01  # the time to replay one entry

# What differs between two runs: addresses of objects, times, the position in the log, and whether the new leader is
# ready yet.
VARYING = re.compile(r"0x\w+|\d{6,}|\d+\.\d+|(left_ms=|_index=|'index': )\d+|ready=\w+, not_ready=(None|'[^']*')")

# These describe the process as it is, or read no replicated state. Monitoring needs them during a replay.
ABOUT_THE_NODE = re.compile(r"GET /(v1/(cluster|odds|reports.*|metrics/recent)|(?!v1/).*)$")
METHODS_ABOUT_THE_NODE = {"cluster", "cluster_document", "metrics"}
SAME_AS_ANOTHER_ROUTE = {"POST /v1/leases/{id}/keepalive"}  # the client renews through POST /v1/leases/keepalive


def reads_at_level_one():
    """The reads that take a level, at level ONE."""
    for name, arguments, options in READS:
        takes_level = "level" in inspect.signature(METHODS[name]).parameters
        if takes_level and name != "delete_range":  # a read only as a dry run
            yield getattr(call, name)(*arguments, **options, level="one")
    yield call.batch([Get("a", level="one")])


READS_AT_ONE = list(reads_at_level_one())
ROWS = [
    *(row for row in READS + WRITES if name_of(row) not in {*METHODS_ABOUT_THE_NODE, "follow"}),
    call.follow("s", after="3-0"),  # waits for the event of `fill_log`
]


@contextmanager
def replaying(cluster, name):
    """Restart the node. Within the block, it needs ENTRY_S for each entry that it had applied before."""
    end = cluster.node(name).machine.applied_index
    apply_slice = Applier.apply_slice

    def apply_slowly(applier):
        apply_slice(applier)
        node = cluster.node(name)
        if node is not None and node.machine.applied_index < end:
            cluster.pause(name)
            cluster.loop.call_later(ENTRY_S, cluster.resume, name)

    with patch("kvstore.limits.APPLY_SLICE_ENTRIES_MAX", 1), patch.object(Applier, "apply_slice", apply_slowly):
        cluster.kill(name)
        cluster.start(name)

        # The block begins a few entries into the last ENTRIES, with more than half of them still to replay.
        begin = end - ENTRIES + 5
        halfway = end - ENTRIES // 2
        while cluster.node(name) is None or cluster.node(name).machine.applied_index < begin:
            cluster.run_for(ENTRY_S)
        assert cluster.node(name).machine.applied_index < halfway
        yield


async def fill_log(kv):
    """Many entries, of which only the last ones bring the data to its final state."""
    for number in range(ENTRIES):
        await kv.put("a", str(number))
    await kv.publish("s", {"f": "v"}, event_id="3-1")
    await kv.change_setting("leases_max", 2_000)
    await kv.grant(3600)
    await kv.txn(then=[txn.Put(key, "100") for key in (*KEYS, "k/4")], level="all")


def revision_of_backup(backup):
    with NamedTemporaryFile() as file:
        file.write(backup.getvalue())
        file.flush()
        return new_cluster.inspect(OsDisk(), file.name).revision


def outcome(row, pause_s):
    """Run `row` at `pause_s` into a replay. Return its result as comparable text, and the values in the store."""
    with TableStore().with_samples() as store:
        store.run_with_client(fill_log, sessions=False)

        with replaying(store.cluster, store.leader):
            store.cluster.run_for(pause_s)
            result = store.run(row, sessions=False)  # opening a session would wait for the replay
        store.cluster.run_for(1.0)

        if name_of(row) == "backup":
            (backup_file,) = row.args
            result = revision_of_backup(backup_file)
        return VARYING.sub("", repr(result)), store.values()


@pytest.mark.parametrize(
    "row", long_after(4, READS_AT_ONE) + [pytest.param(row, marks=pytest.mark.long) for row in ROWS], ids=row_id
)
def test_call_waits_for_the_replay(row):
    during_replay = outcome(row, pause_s=0)
    after_replay = outcome(row, pause_s=2.0)
    assert during_replay == after_replay


@pytest.mark.parametrize("is_deleted", [True, False])
def test_put_at_level_one_is_refused_only_for_a_collection_that_outlasts_the_replay(is_deleted):
    with TableStore().with_samples() as store:
        store.run(call.restore([KeyPart(b"jobs", "list", [b"x"])]))
        store.run_with_client(fill_log, sessions=False)
        if is_deleted:
            store.run(call.delete_keys(key="jobs", level="all"), sessions=False)

        with replaying(store.cluster, store.leader):
            result = store.run(call.put("jobs", "v", level="one"))

        assert isinstance(result, WrongType) != is_deleted
        assert (store.run(call.get_text("jobs")) == "v") == is_deleted


ONE_KEY = {"key": b64(b"k")}
KEY_RANGE = {"key": b64(b"a"), "range_end": b64(b"z")}
ETCD_RANGES = [ONE_KEY, KEY_RANGE, ONE_KEY | {"revision": ENTRIES + 2}, KEY_RANGE | {"count_only": True}]
REDIS_READS = ["GET k", "MGET k", "KEYS *", "SCAN 0", "DBSIZE", "MULTI; GET k; EXEC"]


def read_at_survivor(site, request):
    """Send an etcd range, or Redis commands, at level ONE."""
    if isinstance(request, dict):
        response = site.run(site.protocols.etcd(site.other, "range", request | {"serializable": True}))
        return response.get("count")

    connection = site.run(site.protocols.connect(site.other))
    commands = [tuple(command.split()) for command in f"KV.LEVEL one; {request}".split(";")]
    return site.run(connection.request(*commands))


def test_only_survivor_serves_a_write_at_level_all_in_the_other_protocols():
    cluster = SimCluster(NODES, seed=1, segment_bytes=1 << 20)
    with deterministic(cluster):
        site = Site(cluster)
        for _ in range(ENTRIES):
            write(cluster, site.leader, b"a", b"1")
        write(cluster, site.leader, b"k", b"1", ALL)
        cluster.kill(site.leader)
        cluster.kill(site.holder)

        for request in ETCD_RANGES + REDIS_READS:
            expected = read_at_survivor(site, request)
            assert expected
            with replaying(cluster, site.other):
                assert read_at_survivor(site, request) == expected, request
            cluster.run_for(1.0)
    cluster.close()


def test_every_route_has_a_row():
    routes = set(SAME_AS_ANOTHER_ROUTE)
    with TableStore().with_samples() as store:
        store.run_with_client(fill_log)
        for row in ROWS:
            store.run(row, sessions=name_of(row) == "put")
            routes.update(map(route_of, store.wiretap.requests))

    missing = {f"{route.method} {route.path}" for route in ROUTES} - routes
    assert [route for route in missing if not ABOUT_THE_NODE.match(route)] == []
