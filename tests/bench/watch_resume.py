"""Watches that resume together over a long history: the processor time of the serving member, beside etcd's.

    python -m tests.bench.watch_resume --watches 6000 --changes 50000

Both systems run three members and get the same gRPC requests. Every watch is on a key or prefix of its own.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from contextlib import aclosing
from pathlib import Path

from kvcluster import lifecycle
from kvstore.etcd.client import EtcdClient
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest
from kvstore.model.primitives import prefix_end
from tests.bench.clusters.etcd import EtcdCluster
from tests.bench.procs import cpu_s

STREAMS = 8
PUTS_AT_ONCE = 10
WRITERS = 32


def key(number: int) -> bytes:
    return b"/resume/%06d/" % number


async def fill(address: str, watches: int, changes: int) -> None:
    async def write(writer: int) -> None:
        for first in range(writer * PUTS_AT_ONCE, changes, WRITERS * PUTS_AT_ONCE):
            numbers = range(first, min(first + PUTS_AT_ONCE, changes))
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
    await fill(address, watches, changes)
    shares = [range(stream, watches, STREAMS) for stream in range(STREAMS)]
    events = [sum(number % watches in share for number in range(changes)) for share in shares]
    for prefixes in (False, True):
        await asyncio.sleep(1)  # the work before has ended
        began, cpu_before = time.monotonic(), cpu_s(pid)
        await asyncio.gather(*(resume(address, *each, prefixes=prefixes) for each in zip(shares, events, strict=True)))
        took_s, used_s = time.monotonic() - began, cpu_s(pid) - cpu_before
        print(f"{system}, {'prefixes' if prefixes else 'keys'}: {used_s:.2f} s of CPU, all caught up in {took_s:.1f} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--watches", type=int, default=6_000)
    parser.add_argument("--changes", type=int, default=50_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kv-bench-") as directory:
        home = Path(directory) / "kvstore"
        try:
            cluster = lifecycle.bring_up(home, 3, etcd=True)
            leader = cluster.topology.node(cluster.wait_leader())
            pid = cluster.process(leader.name).pid
            asyncio.run(measure("kvstore", leader.etcd, pid, options.watches, options.changes))
        finally:
            lifecycle.end(home, keep=False)
        etcd = EtcdCluster(Path(directory))
        try:
            number, address = etcd.leader()
            asyncio.run(measure(etcd.version, address, etcd.pids[number], options.watches, options.changes))
        finally:
            etcd.stop()
    return 0


if __name__ == "__main__":
    sys.exit(main())
