"""A real node whose data has diverged refuses the requests of every protocol, with TLS and auth."""

import asyncio
from contextlib import suppress

import pytest

from kvcluster import probe
from kvcluster.supervisor import Cluster
from kvjepsen.programs import mutant_server
from kvjepsen.run.access import SealedSetup
from kvstore.errors import KvError, LocalError
from kvstore.etcd.proto import rpc_pb2

pytestmark = pytest.mark.long

PATIENCE_S = 60.0
REDIS_COMMANDS = (
    *("GET k", "SET k v", "EXISTS k", "TTL k", "DBSIZE", "SCAN 0", "KEYS *", "HGETALL h", "BLPOP l 1", "XLEN s"),
    *("WATCH k", "PUBLISH c m", "SUBSCRIBE c", "EVAL return(redis.call('get','k')) 1 k"),
)
ETCD_CALLS = (
    ("Range", rpc_pb2.RangeRequest(key=b"k")),
    ("Range", rpc_pb2.RangeRequest(key=b"k", serializable=True)),
    ("Put", rpc_pb2.PutRequest(key=b"k")),
    ("Txn", rpc_pb2.TxnRequest()),
    ("LeaseGrant", rpc_pb2.LeaseGrantRequest(TTL=60)),
    ("LeaseLeases", rpc_pb2.LeaseLeasesRequest()),
)


async def served_requests(node, access):
    """The names of the requests that succeed at `node`. Each has a new connection, so that workers get some."""
    served = []

    async def attempt(name, client, request, *arguments, **options):
        async with client:
            with suppress(KvError, LocalError):
                await getattr(client, request)(*arguments, **options)
                served.append(name)

    for level in ("one", "quorum"):
        await attempt(f"get at {level}", access.client([node.http]), "get_value", b"k", level=level)
        await attempt(f"put at {level}", access.client([node.http]), "put", b"k", b"v", level=level)
    for command in REDIS_COMMANDS:
        await attempt(command, access.redis(node.redis), "one", *command.encode().split(), timeout_s=PATIENCE_S)
    for method, request in ETCD_CALLS:
        await attempt(method, access.etcd(node.etcd), "call", method, request, timeout_s=PATIENCE_S)
    return served


async def wait_for_metric(node, name):
    async with asyncio.timeout(PATIENCE_S):
        while not await asyncio.to_thread(probe.metric, node, name):
            await asyncio.sleep(0.1)


async def test_diverged_leader_refuses_every_protocol_also_after_a_restart(steady_cluster, tmp_path):
    sealed = SealedSetup(tmp_path)
    env = sealed.env | {mutant_server.ENV_VARIABLE: "diverging-replica"}
    cluster = steady_cluster(3, env=env, program=mutant_server.PROGRAM, tls=True, redis=True, etcd=True)
    access = await asyncio.to_thread(sealed.grant_access, cluster)
    healthy, diverged, _ = cluster.topology.nodes

    async with access.client([healthy.http], timeout_s=PATIENCE_S) as client:
        await client.transfer_leader(diverged.name)
        for number in range(200):
            await client.put(b"k", b"%d" % number)
        async with asyncio.timeout(PATIENCE_S):
            while (await client.cluster()).leader in (diverged.name, None):
                await asyncio.sleep(0.1)
    assert await served_requests(diverged, access) == []

    with_workers = Cluster(cluster.topology, env=sealed.env | {"KV_WORKERS": "1"})
    await asyncio.to_thread(cluster.stop, diverged.name)
    await asyncio.to_thread(with_workers.start, diverged.name)
    try:
        await wait_for_metric(diverged, "kv_workers_ready")
        assert probe.metric(diverged, 'kv_alarms{code="divergence"}') == 1
        assert await served_requests(diverged, access) == []
    finally:
        with_workers.kill(diverged.name)
    assert len(await served_requests(healthy, access)) == 4 + len(REDIS_COMMANDS) + len(ETCD_CALLS)
