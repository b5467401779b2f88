"""Failover of a Sentinel client: three nodes, and redis-server with two replicas and three Sentinels, in one run.

    python -m tests.bench.sentinel [--rounds 5] [--down-after-ms 1000]

Four threads add unique members to a set through redis-py, with socket timeouts of 2 s and no retries. The master's
machine (with Redis, also its Sentinel) is killed or frozen until they write again. The gap is the time until a write
that began after the fault is acknowledged. A lost write was acknowledged and is missing once the master has returned.
"""

import argparse
import os
import signal
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event
from typing import NamedTuple

from redis import Redis, RedisError
from redis.sentinel import Sentinel

from kvcluster.topology import HOST, free_ports
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Servers, wait_for

TIMEOUT_S = 120
WRITERS = 4
STEADY_S = 1.0
OPTIONS = {"socket_timeout": 2, "socket_connect_timeout": 2, "retry": None}


class System(NamedTuple):
    """A system under test.

    `servers` and `sentinels` hold one port for each machine. `faults` maps a fault's name to two functions that take a
    machine's number: one injects the fault, the other heals it.
    """

    name: str
    servers: list[int]
    sentinels: list[int]
    faults: dict[str, tuple[Callable[[int], object], Callable[[int], object]]]
    wait_healthy: Callable[[], object]


@contextmanager
def kvstore(folder: Path) -> Iterator[System]:
    with nodes.running_cluster(folder / "cluster", size=3, timeout_s=TIMEOUT_S, redis=True) as cluster:
        names = cluster.topology.names
        ports = [node.redis_port for node in cluster.topology.nodes]
        faults = {
            "kill": (lambda machine: cluster.kill(names[machine]), lambda machine: cluster.start(names[machine])),
            "freeze": (lambda machine: cluster.pause(names[machine]), lambda machine: cluster.resume(names[machine])),
        }
        yield System("kvstore", ports, ports, faults, lambda: cluster.wait_ready(names, TIMEOUT_S))


@contextmanager
def redis_with_sentinels(folder: Path, down_after_ms: int) -> Iterator[System]:
    ports = free_ports(6)  # of three servers, and then of their Sentinels
    commands = []
    for index, port in enumerate(ports):
        home = folder / str(port)
        home.mkdir()
        lines = [f"bind {HOST}", f"port {port}", f"dir {home}"]
        if index < 3:
            lines += ['save ""', "appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
            if index > 0:
                lines.append(f"replicaof {HOST} {ports[0]}")
        else:
            lines += [f"sentinel monitor mymaster {HOST} {ports[0]} 2"]
            lines += [f"sentinel down-after-milliseconds mymaster {down_after_ms}"]
            lines += [f"sentinel failover-timeout mymaster {2 * down_after_ms}"]
        (home / "redis.conf").write_text("\n".join(lines) + "\n")
        commands.append(["redis-server", str(home / "redis.conf"), *["--sentinel"] * (index >= 3)])
    servers = Servers(commands, folder / "redis.log")

    def healthy() -> bool | None:
        """One master with two replicas, which every Sentinel knows. A Sentinel that was frozen pauses for 30 s."""
        with suppress(RedisError):
            infos = [Redis(HOST, port, **OPTIONS).info() for port in ports]
            replicas = sum(info.get("master_link_status") == "up" for info in infos[:3])
            views = [
                (info["master0"]["slaves"], info["master0"]["sentinels"], info["sentinel_tilt"]) for info in infos[3:]
            ]
            return (replicas == 2 and views == [(2, 3, 0)] * 3) or None
        return None

    def send(number: signal.Signals) -> Callable[[int], object]:
        return lambda machine: [os.kill(pid, number) for pid in servers.pids[machine::3]]

    faults = {
        "kill": (
            lambda machine: [servers.kill(index) for index in (machine, machine + 3)],
            lambda machine: servers.start((machine, machine + 3)),
        ),
        "freeze": (send(signal.SIGSTOP), send(signal.SIGCONT)),
    }
    servers.start()
    try:
        yield System("Redis", ports[:3], ports[3:], faults, lambda: wait_for("Redis' replicas", healthy, TIMEOUT_S))
    finally:
        servers.stop()


def run_round(system: System, fault: str, key: str) -> tuple[float, int, int]:
    """Injects one fault. Returns the gap in seconds, and the numbers of acknowledged and of lost writes."""
    system.wait_healthy()
    sentinel = Sentinel([(HOST, port) for port in system.sentinels], sentinel_kwargs=OPTIONS)
    client = sentinel.master_for("mymaster", **OPTIONS)
    numbers = count()
    done = Event()
    acknowledged: list[tuple[int, float, float]] = []

    def write() -> None:
        while not done.wait(0.005):
            number = next(numbers)
            started = time.monotonic()
            with suppress(RedisError):
                client.sadd(key, number)
                acknowledged.append((number, started, time.monotonic()))

    inject, heal = system.faults[fault]
    with client, ThreadPoolExecutor(WRITERS) as pool:
        try:
            for _ in range(WRITERS):
                pool.submit(write)
            time.sleep(STEADY_S)

            machine = system.servers.index(sentinel.discover_master("mymaster")[1])
            inject(machine)
            failed_at = time.monotonic()
            try:
                resumed_at = wait_for(
                    "a write",
                    lambda: next((end for _, started, end in acknowledged if started > failed_at), None),
                    TIMEOUT_S,
                )
            finally:
                heal(machine)
            time.sleep(STEADY_S)
        finally:
            done.set()

    with sentinel.master_for("mymaster", **OPTIONS) as reader:
        stored = set(map(int, reader.smembers(key)))
    return resumed_at - failed_at, len(acknowledged), sum(number not in stored for number, _, _ in acknowledged)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--faults", nargs="+", choices=("kill", "freeze"), default=("kill", "freeze"))
    parser.add_argument("--down-after-ms", type=int, default=1_000, help="Sentinel's own default is 30,000")
    options = parser.parse_args()

    results = defaultdict(list)
    with (
        tempfile.TemporaryDirectory() as name,
        kvstore(Path(name)) as ours,
        redis_with_sentinels(Path(name), options.down_after_ms) as theirs,
    ):
        print("| fault | system | gap, s | acknowledged | lost |\n|---|---|---:|---:|---:|")
        for fault in options.faults:
            for number in range(options.rounds):
                for system in (ours, theirs):
                    results[fault, system.name].append(run_round(system, fault, f"{fault}:{number}"))
            for system in (ours, theirs):
                gaps, acknowledged, lost = zip(*results[fault, system.name], strict=True)
                gap = markdown.median_and_range(gaps, digits=1)
                print(f"| {fault} | {system.name} | {gap} | {sum(acknowledged):,} | {sum(lost):,} |", flush=True)


if __name__ == "__main__":
    main()
