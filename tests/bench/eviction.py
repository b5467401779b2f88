"""The hit rate of a bounded cache on a Zipf load, and that of redis-server with `volatile-lru`, in one run.

    python -m tests.bench.eviction [--keys 25000] [--requests 60000] [--exponents 0.7 0.99 1.2] [--shares 0.02 0.1]

A client reads keys in pipelines, and stores each miss for an hour, as Django's `get_or_set` does. It uses a follower of
three nodes. Both systems get the same requests and the same bytes for data. They take turns, because Redis measures a
key's age in whole seconds, and would do worse at its own pace. The first third of the requests is not counted.
"""

import argparse
import random
import tempfile
from contextlib import ExitStack
from itertools import accumulate, product
from pathlib import Path

from redis import Redis

from kvstore.client import Client
from tests.bench.clusters.redis import RedisServer
from tests.bench.support import nodes

PIPELINE_KEYS = 50


def zipf_requests(keys: int, count: int, exponent: float) -> list[bytes]:
    rng = random.Random(1)
    names = [b"page:%d" % number for number in rng.sample(range(keys), keys)]  # a name does not reveal its popularity
    return rng.choices(names, cum_weights=list(accumulate(rank**-exponent for rank in range(1, keys + 1))), k=count)


def count_hits(cache: Redis, keys: list[bytes], value: bytes) -> int:
    missing = [key for key, found in zip(keys, cache.mget(keys), strict=True) if found is None]
    with cache.pipeline() as writes:
        for key in missing:
            writes.set(key, value, nx=True, ex=3_600)
        writes.execute()
    return len(keys) - len(missing)


def hit_rates(caches: list[Redis], requests: list[bytes], value: bytes) -> list[float]:
    pipelines = [requests[at : at + PIPELINE_KEYS] for at in range(0, len(requests), PIPELINE_KEYS)]
    hits = [[count_hits(cache, keys, value) for cache in caches] for keys in pipelines]
    counted = slice(len(pipelines) // 3, None)
    return [sum(column) / sum(map(len, pipelines[counted])) for column in zip(*hits[counted], strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=25_000)
    parser.add_argument("--requests", type=int, default=60_000)
    parser.add_argument("--value-bytes", type=int, default=2_000)
    parser.add_argument("--exponents", type=float, nargs="+", default=(0.7, 0.99, 1.2))
    parser.add_argument(
        "--shares", type=float, nargs="+", default=(0.02, 0.1), help="the bound, as a part of all values"
    )
    options = parser.parse_args()

    with (
        tempfile.TemporaryDirectory() as name,
        ExitStack() as stack,
        nodes.running_cluster(Path(name) / "cluster", size=3, timeout_s=120, redis=True) as cluster,
        Client(cluster.topology.endpoints) as admin,
    ):
        server = RedisServer(Path(name))
        stack.callback(server.stop)
        follower = next(node for node in cluster.topology.nodes if node.name != admin.cluster().leader)
        caches = [Redis.from_url(f"redis://{address}/1") for address in (follower.redis, server.addresses[0])]
        ours, theirs = caches
        admin.change_setting("db1_evict", 1)
        theirs.config_set("maxmemory-policy", "volatile-lru", "appendonly", "no")

        print("| exponent | bound, MB | kvstore: hits | keys | Redis: hits | keys |\n|---:|---:|---:|---:|---:|---:|")
        for exponent, share in product(options.exponents, options.shares):
            bound = int(share * options.keys * options.value_bytes)
            ours.flushdb()
            theirs.flushdb()
            admin.change_setting("db1_bytes_max", bound)
            theirs.config_set("maxmemory", theirs.info("memory")["used_memory"] + bound)

            requests = zipf_requests(options.keys, options.requests, exponent)
            rates = hit_rates(caches, requests, bytes(options.value_bytes))
            cells = " | ".join(f"{rate:.1%} | {cache.dbsize():,}" for rate, cache in zip(rates, caches, strict=True))
            print(f"| {exponent} | {bound / 1e6:.0f} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
