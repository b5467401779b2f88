"""A counter guarded by a lock neither loses nor doubles an increment while its holders are killed and paused."""

import os
import random
import signal
import subprocess
import sys
import time

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvstore.client import Client
from tests.support.commands import SOURCES

CONTENDERS = 2

# Increments the counter once each time it holds the lock, and records the new value under its fencing token in the same
# transaction. At regular intervals it stops itself between its read and its write, until its lease has expired.
CONTENDER_PROGRAM = """
import os, signal, subprocess, sys, time
from kvstore.client import Client
from kvstore.client.txn import Put
from kvstore.errors import KvError, LeaseLost, LocalError

endpoints, goal, every = sys.argv[1].split(","), int(sys.argv[2]), int(sys.argv[3])
turn = 0
with Client(endpoints, timeout_s=30) as client:
    while True:
        lock = client.lock("counter-lock", ttl=1)
        try:
            with lock:
                count = int(client.get_value(b"counter") or b"0")
                if count >= goal:
                    break
                turn += 1
                if turn % every == 0:
                    waker = subprocess.Popen(["sh", "-c", f"sleep 2.5; kill -CONT {os.getpid()} 2>/dev/null"])
                    os.kill(os.getpid(), signal.SIGSTOP)
                    waker.wait()
                    while lock.lost and client.get(lock.key) is not None:  # the leader may expire it later
                        time.sleep(0.05)
                mine = b"%d" % (count + 1)
                done = client.txn([lock.guard], [Put(b"counter", mine), Put(b"by/%d" % lock.token, mine)])
                if not done.succeeded:
                    client.put(b"refused/%d" % lock.token, mine)
        except LeaseLost:
            continue
"""


def contend(endpoints: list[str], goal: int, every: int, faults: int, timeout_s: float) -> dict[str, int]:
    """Let competing processes count to `goal`, while they are killed or paused `faults` times.

    Returns the numbers of kills and of pauses.
    """
    program = [sys.executable, "-c", CONTENDER_PROGRAM, ",".join(endpoints), str(goal), str(every)]
    counts = {"killed": 0, "paused": 0}
    rng = random.Random(11)

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen(program, env={**os.environ, "PYTHONPATH": SOURCES}, stdout=subprocess.DEVNULL)

    running = [start() for _ in range(CONTENDERS)]
    deadline = time.monotonic() + timeout_s

    try:
        with Client(endpoints, timeout_s=30) as client:
            for fault in range(faults):
                # At a different count each time, so that the faults are spread over the run.
                wait_for_count(client, (fault + 1) * goal // (faults + 1), running)
                victim = rng.randrange(CONTENDERS)
                if fault % 2:
                    running[victim].kill()
                    running[victim].wait()
                    running[victim] = start()
                    counts["killed"] += 1
                else:
                    running[victim].send_signal(signal.SIGSTOP)
                    time.sleep(rng.uniform(0.5, 2.0))  # around the time to live of the lease
                    running[victim].send_signal(signal.SIGCONT)
                    counts["paused"] += 1
        for each in running:
            assert each.wait(max(deadline - time.monotonic(), 0.1)) == 0
    finally:
        for each in running:
            each.kill()
            each.wait()
    return counts


def wait_for_count(client: Client, count: int, running: list[subprocess.Popen[bytes]]) -> None:
    while int(client.get_value(b"counter") or b"0") < count:
        assert {each.poll() for each in running} <= {None, 0}  # 0: the goal was reached meanwhile
        time.sleep(0.02)


def check_counter(endpoints: list[str], goal: int) -> int:
    """Check the counter. Returns how many writes of former lock holders were refused."""

    with Client(endpoints, timeout_s=30) as client:
        assert client.get_value(b"counter") == b"%d" % goal
        counts_by_token = sorted((int(key[3:]), int(record.value)) for key, record in client.scan(prefix=b"by/"))
        refused = client.range(prefix=b"refused/").count

    # In the order of the tokens, every number once.
    assert [number for _, number in counts_by_token] == list(range(1, goal + 1))
    # Without a refusal, the guard was never needed.
    assert refused > 0
    return refused


@pytest.mark.long
def test_no_increment_is_lost_or_doubled(steady_cluster: ClusterFactory) -> None:
    endpoints = steady_cluster(3).topology.endpoints
    counts = contend(endpoints, goal=30, every=10, faults=2, timeout_s=60)
    check_counter(endpoints, goal=30)
    assert counts == {"killed": 1, "paused": 1}


@pytest.mark.long
def test_no_increment_is_lost_or_doubled_in_a_thousand_acquisitions(kv_cluster: ClusterFactory) -> None:
    endpoints = kv_cluster(3).topology.endpoints
    counts = contend(endpoints, goal=1_000, every=25, faults=40, timeout_s=600)
    print(counts, "refused:", check_counter(endpoints, goal=1_000))
