"""Measures how many expiring keys affect a three-node cluster: during an election, and when they expire at once.

    python -m tests.bench.expiry [KEYS [DUE]]

KEYS keys that live for an hour are loaded, and the leader is killed. Then DUE more are due in the same
millisecond.
"""

import sys
import tempfile
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

from redis import Redis, RedisError

from kvcluster.supervisor import Cluster
from kvcluster.topology import Topology
from tests.support.steady import wait_for

_KEYS_PER_BATCH = 2_000
_SET_S_MAX = 0.0003  # of one key, with room to spare


def _fill(redis, prefix, count, **expiry):
    for first in range(0, count, _KEYS_PER_BATCH):
        pipeline = redis.pipeline()
        for number in range(first, min(first + _KEYS_PER_BATCH, count)):
            pipeline.set(f"{prefix}:{number:09}", "x" * 20, **expiry)
        pipeline.execute()


def _key_count(redis):
    with suppress(RedisError):
        return redis.dbsize()


def _metric(node, name):
    with urllib.request.urlopen(f"{node.http}/metrics", timeout=60) as response:
        return next(
            float(line.split()[1]) for line in response.read().decode().splitlines() if line.startswith(f"{name} ")
        )


def main(keys=500_000, due=100_000):
    with tempfile.TemporaryDirectory() as folder:
        topology = Topology.create(Path(folder) / "cluster", 3, redis=True)
        topology.directory.mkdir()
        topology.save()
        cluster = Cluster(topology)

        try:
            cluster.up()
            old_leader = topology.node(cluster.wait_leader())
            term = _metric(old_leader, "kv_raft_term")
            began_s = time.monotonic()
            _fill(Redis.from_url(f"redis://{old_leader.redis}/1"), "session", keys, ex=3_600)
            loaded_s = time.monotonic() - began_s

            old_leader = topology.node(cluster.wait_leader())
            terms = _metric(old_leader, "kv_raft_term") - term
            lags = (_metric(node, "kv_event_loop_lag_recent_max_seconds") for node in topology.nodes)
            lags_ms = ", ".join(f"{1_000 * lag_s:.0f}" for lag_s in lags)
            print(
                f"{keys:,} keys: loaded in {loaded_s:.0f} s; {terms:.0f} terms; largest lag of each node {lags_ms} ms"
            )

            term = _metric(old_leader, "kv_raft_term")
            began_s = time.monotonic()
            cluster.kill(old_leader.name)
            leader = topology.node(wait_for(lambda: (name := cluster.leader()) != old_leader.name and name))
            redis = Redis.from_url(f"redis://{leader.redis}/1")
            wait_for(lambda: _key_count(redis))
            served_s = time.monotonic() - began_s
            time.sleep(10)
            elected_term = _metric(leader, "kv_raft_term")
            print(f"{keys:,} keys: served again after {served_s:.2f} s; {elected_term - term:.0f} terms in 10 s")

            due_s = time.time() + 1 + due * _SET_S_MAX
            _fill(redis, "due", due, pxat=int(due_s * 1000))
            time.sleep(due_s - time.time())
            cpu_s = _metric(leader, "process_cpu_seconds_total")
            while _key_count(redis) != keys:
                time.sleep(0.1)
            gone_s = time.time() - due_s
            cpu_s = _metric(leader, "process_cpu_seconds_total") - cpu_s
            terms = _metric(leader, "kv_raft_term") - elected_term
            print(f"{due:,} due keys: gone after {gone_s:.2f} s; leader's CPU {cpu_s:.2f} s; {terms:.0f} terms")
        finally:
            cluster.down()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
