"""What Lua scripts cost, compared with Redis.

    python -m tests.bench.scripts [--rounds 5] [--calls 640] [--other OTHER/.venv/bin/kv]

`redis-benchmark` loads the leader of three nodes, and Redis with `appendfsync always` and one replica.
"""

import argparse
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from redis import Redis

from tests.bench.generators import redis_benchmark
from tests.bench.jobs import System, kvstore, redis_with_replica
from tests.bench.support import markdown
from tests.bench.support.processes import Meter
from tests.bench.support.workloads import WORKLOADS

LIMITER: Final = """
local used = redis.call('INCR', KEYS[1])
if redis.call('PTTL', KEYS[1]) < 0 then redis.call('PEXPIRE', KEYS[1], 600000) end
return used"""
READER: Final = "return {redis.call('GET', KEYS[1]), redis.call('PTTL', KEYS[1])}"
# Adds a job, takes it, and finishes the previous one.
QUEUE: Final = """
local waiting, active, counters = KEYS[1], KEYS[2], KEYS[3]
local added = redis.call('HINCRBY', counters, 'added', 1)
redis.call('HSET', 'job:' .. added, 'body', string.rep('x', 100))
redis.call('LPUSH', waiting, added)
local taken = redis.call('RPOP', waiting)
redis.call('ZADD', active, added, taken)
redis.call('SET', 'lock:' .. taken, 'worker', 'PX', 600000)
redis.call('ZREM', active, taken - 1)
redis.call('DEL', 'job:' .. (taken - 1), 'lock:' .. (taken - 1))
redis.call('PUBLISH', 'finished', taken - 1)
return redis.call('HGETALL', 'job:' .. taken)"""

WARM_UP_CALLS: Final = 64
# Redis gets this many times the calls, or its turn would be too short to time.
REDIS_CALLS_FACTOR: Final = 10


class Load(NamedTuple):
    title: str
    script: str
    keys: tuple[str, ...]
    clients: int = 32


LOADS: Final = (
    Load("rate limiter", LIMITER, ("used",), clients=1),
    Load("rate limiter, one key", LIMITER, ("used",)),
    Load("rate limiter, 10,000 keys", LIMITER, ("used:__rand_int__",)),
    Load("two reads, 10,000 keys", READER, ("used:__rand_int__",)),
    Load("one queue, ten commands", QUEUE, ("waiting", "active", "counters")),
)


class Sample(NamedTuple):
    rate: float
    cpu_ms: float
    """Of all servers and their child processes, for one call."""


def measure(system: System, load: Load, calls: int) -> Sample:
    with Redis.from_url(system.url) as client:
        digest = client.script_load(load.script)
    words = ["EVALSHA", digest, str(len(load.keys)), *load.keys]
    workload = WORKLOADS["put-64"]._replace(clients=load.clients)

    meter = Meter(system.pids)
    result = redis_benchmark.run(workload, system.url.removeprefix("redis://"), calls, words)
    return Sample(calls / result.seconds, 1_000 * meter.read().servers_s / calls)


def comparison(samples: dict[tuple[str, Load], list[Sample]], ours: str, theirs: str) -> str:
    """The table that compares two systems, given by name."""
    rows = []
    for load in LOADS:
        our_rates, our_cpu_ms = zip(*samples[ours, load], strict=True)
        their_rates, their_cpu_ms = zip(*samples[theirs, load], strict=True)
        rates = [markdown.median(our_rates), markdown.median(their_rates), markdown.ratio(our_rates, their_rates)]
        costs = [markdown.median(our_cpu_ms, digits=2), markdown.median(their_cpu_ms, digits=2)]
        rows.append([load.title, str(load.clients), *rates, *costs])
    return markdown.table(["script", "clients", "calls/s", theirs, "ratio", "CPU of all nodes, ms", theirs], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=640, help="of each script in each round")
    parser.add_argument("--other", type=Path, help="also compare with the program kv of another checkout")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    samples: dict[tuple[str, Load], list[Sample]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        ours = stack.enter_context(kvstore(Path(name)))
        redis = stack.enter_context(redis_with_replica(Path(name)))
        systems = [ours, redis]
        if options.other:
            systems.append(stack.enter_context(kvstore(Path(name), "other", str(options.other.absolute()))))
        for system in systems:
            measure(system, LOADS[0], WARM_UP_CALLS)

        for _ in range(options.rounds):
            for load in LOADS:
                for system in systems:
                    calls = options.calls * (REDIS_CALLS_FACTOR if system is redis else 1)
                    samples[system.name, load].append(measure(system, load, calls))
            systems.reverse()

    table = comparison(samples, ours.name, redis.name)
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "scripts")
    if options.other:
        print(f"\n{comparison(samples, ours.name, 'other')}")


if __name__ == "__main__":
    main()
