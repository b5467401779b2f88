"""Every heavy operation works against a real node, also with TLS and auth."""

import pytest

from kvjepsen.overload import OPERATIONS, Target
from kvjepsen.run.access import NO_CREDENTIALS, secure_cluster

OPERATION_SIZE = 16


@pytest.mark.long
@pytest.mark.parametrize("sealed", [False, True])
async def test_every_operation_is_served_and_leaves_no_data(steady_cluster, sealed):
    cluster = steady_cluster(1, redis=True, etcd=True, tls=sealed)
    (node,) = cluster.topology.nodes
    target = Target(node.http, node.redis, node.etcd, secure_cluster(cluster) if sealed else NO_CREDENTIALS)
    for operation in OPERATIONS.values():
        async with operation.load(target, OPERATION_SIZE) as run:
            await run()
    async with target.client() as client:
        metrics = (await client.metrics()).splitlines()
    assert {"kv_store_keys 0.0", "kv_streams 0.0", "kv_collections 0.0", "kv_leases 0.0"} <= set(metrics)
