"""Every heavy operation works against a real node, also with TLS and auth, and leaves nothing behind."""

import pytest

from kvjepsen.overload import OPERATIONS, Target
from kvjepsen.run.access import NO_CREDENTIALS, SealedSetup
from tests.support.commands import ROOT
from tests.support.programs.trigger_keys import PROGRAM

OPERATION_SIZE = 16
CYCLE_ITEMS = 100


@pytest.mark.long
@pytest.mark.parametrize("sealed", [False, True])
async def test_every_operation_is_served_and_leaves_no_data(steady_cluster, tmp_path, sealed):
    setup = SealedSetup(tmp_path)
    cluster = steady_cluster(1, redis=True, etcd=True, tls=sealed, env=setup.env if sealed else {})
    (node,) = cluster.topology.nodes
    target = Target(node.http, node.redis, node.etcd, setup.grant_access(cluster) if sealed else NO_CREDENTIALS)

    for operation in OPERATIONS.values():
        async with operation.load(target, OPERATION_SIZE) as run:
            await run()

    async with target.client() as client:
        metrics = (await client.metrics()).splitlines()
    assert {"kv_store_keys 0.0", "kv_streams 0.0", "kv_collections 0.0", "kv_leases 0.0"} <= set(metrics)


@pytest.mark.long
async def test_no_operation_leaves_a_reference_cycle_for_each_item(steady_cluster, tmp_path):
    """Old objects are rarely scanned, so such garbage would pile up until a long full collection."""
    env = {"PYTHONPATH": str(ROOT)}
    (node,) = steady_cluster(1, redis=True, etcd=True, env=env, program=PROGRAM).topology.nodes
    target = Target(node.http, node.redis, node.etcd)
    report = tmp_path / "unreachable"

    async def collect():
        async with target.client() as client:
            await client.put("collect", str(report))
        return int(report.read_text())

    async def unreachable_after(operation, items):
        size = min(items, operation.size)
        for _ in range(0, items, size):
            async with operation.load(target, size) as run:
                await run()
        return await collect()

    await collect()
    unreachable = {}
    for name, operation in OPERATIONS.items():
        await unreachable_after(operation, items=1)  # the first use imports modules, which leaves garbage once
        unreachable[name] = await unreachable_after(operation, CYCLE_ITEMS)

    assert {name: count for name, count in unreachable.items() if count >= CYCLE_ITEMS} == {}
