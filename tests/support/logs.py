"""Waiting for log lines of a live node, which runs in another process and has no events to await."""

import asyncio
import time

from kvcluster.supervisor import Cluster

PATIENCE_S = 30.0


async def until_log(cluster: Cluster, name: str, word: str) -> None:
    """Wait until the log of `name` holds `word`."""
    deadline = time.monotonic() + PATIENCE_S
    while word not in cluster.topology.log_path(name).read_text(errors="replace"):
        assert time.monotonic() < deadline, cluster.log_tail(name)
        await asyncio.sleep(0.05)
