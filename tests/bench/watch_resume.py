"""The CPU time that a member of kvstore, and one of etcd, spends when many watches resume from an old revision.

    python -m tests.bench.watch_resume --watches 6000 --changes 50000

Both systems run three members and get the same gRPC requests. Each watch has its own key or prefix.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from contextlib import aclosing
from pathlib import Path

from kvstore.etcd.client import EtcdClient
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest
from kvstore.model.primitives import prefix_end
from tests.bench.clusters.etcd import EtcdCluster
from tests.bench.support import nodes
from tests.bench.support.processes import cpu_s

STREAMS = 8
PUTS_PER_TXN = 10
WRITERS = 32


def key(number: int) -> bytes:
    return b"/resume/%06d/" % number


async def write_history(address: str, watches: int, changes: int) -> None:
    async def write(writer: int) -> None:
        for first in range(writer * PUTS_PER_TXN, changes, WRITERS * PUTS_PER_TXN):
            numbers = range(first, min(first + PUTS_PER_TXN, changes))
            puts = [
                RequestOp(request_put=PutRequest(key=key(number % watches), value=bytes(100))) for number in numbers
            ]
            await client.call("Txn", TxnRequest(success=puts), timeout_s=60)

    async with EtcdClient(address) as client:
        await asyncio.gather(*map(write, range(WRITERS)))


async def resume(address: str, numbers: range, events: int, *, prefixes: bool) -> None:
    creations = (
        WatchCreateRequest(key=key(number), range_end=prefix_end(key(number)) if prefixes else b"", start_revision=1)
        for number in numbers
    )
    requests = [WatchRequest(create_request=creation) for creation in creations]
    async with EtcdClient(address) as client, aclosing(client.watch(*requests)) as responses:
        while events:
            response = await anext(responses)
            if response.canceled:
                raise RuntimeError(f"a watch was cancelled: {response}")
            events -= len(response.events)


async def measure(system: str, address: str, pid: int, watches: int, changes: int) -> None:
    await write_history(address, watches, changes)
    shares = [range(stream, watches, STREAMS) for stream in range(STREAMS)]
    events = [sum(number % watches in share for number in range(changes)) for share in shares]

    for prefixes in (False, True):
        await asyncio.sleep(1)  # lets the previous work finish
        started = time.monotonic()
        cpu_before = cpu_s(pid)
        await asyncio.gather(*(resume(address, *each, prefixes=prefixes) for each in zip(shares, events, strict=True)))
        took_s = time.monotonic() - started
        used_s = cpu_s(pid) - cpu_before
        print(f"{system}, {'prefixes' if prefixes else 'keys'}: {used_s:.2f} s of CPU, all caught up in {took_s:.1f} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--watches", type=int, default=6_000)
    parser.add_argument("--changes", type=int, default=50_000)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory:
        with nodes.running_cluster(Path(directory) / "kvstore", size=3, etcd=True) as cluster:
            leader = nodes.leader(cluster)
            pid = cluster.process(leader.name).pid
            asyncio.run(measure("kvstore", leader.etcd, pid, options.watches, options.changes))

        etcd = EtcdCluster(Path(directory))
        try:
            number, address = etcd.leader()
            asyncio.run(measure(etcd.version, address, etcd.pids[number], options.watches, options.changes))
        finally:
            etcd.stop()
    return 0


if __name__ == "__main__":
    sys.exit(main())
