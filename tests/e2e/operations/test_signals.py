"""What signals do to a node; SIGTERM is in many other tests."""

import os
import signal

from kvcluster.pytest_plugin import ClusterFactory
from kvstore.client import AsyncClient
from tests.support.logs import until_log


async def test_a_node_without_certificates_and_keys_outlives_a_reload(kv_cluster: ClusterFactory) -> None:
    cluster = kv_cluster(1)
    process = cluster.process("n1")
    assert process is not None
    os.kill(process.pid, signal.SIGHUP)
    await until_log(cluster, "n1", "reads_files_anew")
    async with AsyncClient(cluster.endpoints) as client:
        assert (await client.put(b"k", b"v")).outcome == "committed"
    assert cluster.process("n1") == process
