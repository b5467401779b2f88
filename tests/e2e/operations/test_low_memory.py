"""Nodes whose bound on stored data is too high for their memory refuse writes before they reach their limit."""

import os
import re
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.errors import StorageFull
from tests.support.steady import wait_for

LIMIT_MIB = 400


@pytest.mark.long
def test_nodes_stay_below_their_memory_limit_and_recover_after_deletes(steady_cluster):
    cluster = steady_cluster(3, env={"KV_MEMORY_BYTES_MAX": f"{LIMIT_MIB}MiB", "KV_DATA_BYTES_MAX": "8GiB"})
    value = os.urandom(1 << 18)

    with Client(cluster.topology.endpoints, timeout_s=60) as client:
        refusals = []
        for number in range(2 * 4 * LIMIT_MIB):  # twice the limit, at four values to a MiB
            try:
                client.put(f"large/{number}", value)
            except StorageFull as error:
                refusals.append(error.detail)
                if len(refusals) == 10:
                    break

        assert "is close to its memory limit" in refusals[0]
        assert client.get("large/0").value == value
        with client.lock("job"):
            client.delete_range(prefix="large/")

        def accepts_writes():
            with suppress(StorageFull):
                return client.put("again", value)

        wait_for(accepts_writes)

    for name in cluster.topology.names:
        status = Path(f"/proc/{cluster.process(name).pid}/status").read_text()
        peak_mib = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10
        assert LIMIT_MIB / 2 < peak_mib < LIMIT_MIB
