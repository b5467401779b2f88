"""Celery and RQ on three nodes, beside Redis with `appendfsync always` and one replica, in one run.

    python -m tests.bench.jobs DIR [--rounds 3] [--jobs 500] [--waiting 100000]

The libraries are installed in DIR unless they are there. In each round one producer enqueues empty jobs, and then one
worker runs them. The systems take turns. Memory is the growth of the resident set of the server that clients use, for
copies of a job that the library has enqueued.
"""

import argparse
import statistics
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from redis import ConnectionError as RedisConnectionError
from redis import Redis

from kvcluster.lifecycle import bring_up
from kvcluster.topology import HOST, free_ports
from tests.bench.procs import Servers, cpu_s, rss_mib, wait_for
from tests.support.programs.job_libraries import Application, install

# Without a fork for each job, which would cost more than all its commands.
WORKERS = {"celery": "celery -A celery_app worker --pool solo", "rq": "rq worker -w rq.SimpleWorker --url {url}"}
PATIENCE_S = 300
COPIES_AT_ONCE = 100


class System(NamedTuple):
    """`pids` begins with the server at `url`."""

    name: str
    url: str
    pids: list[int]


@contextmanager
def kvstore(folder: Path) -> Iterator[System]:
    cluster = bring_up(folder / "cluster", 3, timeout_s=PATIENCE_S, redis=True)
    try:
        leader = wait_for("a leader", cluster.leader)
        names = sorted(cluster.topology.names, key=lambda name: name != leader)
        url = f"redis://{cluster.topology.node(leader).redis}"
        yield System("kvstore", url, [cluster.process(name).pid for name in names])
    finally:
        for name in cluster.topology.processes:
            cluster.kill(name)


@contextmanager
def redis_with_replica(folder: Path) -> Iterator[System]:
    ports = free_ports(2)
    commands = []
    for port in ports:
        (folder / str(port)).mkdir()
        command = ["redis-server", "--bind", HOST, "--port", str(port), "--dir", str(folder / str(port)), "--save", ""]
        commands.append([*command, "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"])
    commands[1] += ["--replicaof", HOST, str(ports[0])]

    def replicating() -> bool | None:
        try:
            return Redis(HOST, ports[1]).info("replication")["master_link_status"] == "up" or None
        except RedisConnectionError:
            return None

    servers = Servers(commands, folder / "redis.log")
    servers.begin(lambda: wait_for("Redis' replica", replicating))
    try:
        pids = [Redis(HOST, port).info("server")["process_id"] for port in ports]
        yield System("Redis", f"redis://{HOST}:{ports[0]}", pids)
    finally:
        servers.stop()


def enqueue(app: Application, jobs: int) -> None:
    app.produce(jobs, 0)
    if app.producer.wait(PATIENCE_S) or len(app.jobs("acknowledged")) < jobs:
        raise RuntimeError(app.log("producer"))


def rates(app: Application, system: System, jobs: int) -> dict[str, float]:
    def rate(kind: str) -> float:
        events = app.events(kind)
        return (len(events) - 1) / (events[-1].time - events[0].time)

    began_cpu_s = sum(map(cpu_s, system.pids))
    enqueue(app, jobs)
    app.environment["JOBS_SECONDS"] = "0"
    app.supervise(WORKERS[app.library])
    wait_for("the jobs", lambda: len(app.jobs("ran")) == jobs or None, PATIENCE_S)
    cpu_ms = 1_000 * (sum(map(cpu_s, system.pids)) - began_cpu_s) / jobs
    return {"enqueued/s": rate("acknowledged"), "run/s": rate("ran"), "server CPU per job, ms": cpu_ms}


def memory_mib(app: Application, system: System, waiting: int) -> float:
    enqueue(app, 1)
    with Redis.from_url(app.url, socket_timeout=PATIENCE_S) as redis:
        queue = "celery" if app.library == "celery" else "rq:queue:default"
        element = redis.lindex(queue, 0)
        fields = redis.hgetall(b"rq:job:" + element) if app.library == "rq" else None
        before = rss_mib(system.pids[0])
        for _ in range(waiting // COPIES_AT_ONCE):
            pipeline = redis.pipeline()
            elements = [str(uuid.uuid4()) if fields else element for _ in range(COPIES_AT_ONCE)]
            for job in elements if fields else ():
                pipeline.hset(f"rq:job:{job}", mapping=fields)
            pipeline.rpush(queue, *elements).execute()
        return rss_mib(system.pids[0]) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("libraries", type=Path)
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 7))
    parser.add_argument("--jobs", type=int, default=500)
    parser.add_argument("--waiting", type=int, default=100_000)
    options = parser.parse_args()
    programs = install(options.libraries.resolve()) or parser.error("the libraries could not be installed")
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as name, kvstore(Path(name)) as ours, redis_with_replica(Path(name)) as theirs:
        for database, library in enumerate([*WORKERS] * (options.rounds + 1), 1):
            for system in (ours, theirs):
                folder = Path(name) / f"{system.name}-{database}"
                with closing(Application(library, programs, f"{system.url}/{database}", folder)) as app:
                    if database <= len(WORKERS) * options.rounds:
                        measured = rates(app, system, options.jobs)
                    else:
                        measured = {f"{options.waiting:,} waiting, MiB": memory_mib(app, system, options.waiting)}
                for what, value in measured.items():
                    figures[f"{library}: {what}"][system.name].append(value)
    print("| | kvstore | Redis |\n|---|---:|---:|")
    for what, by_system in sorted(figures.items()):
        print(f"| {what} | {' | '.join(map(_summary, by_system.values()))} |")


def _summary(values: list[float]) -> str:
    median, low, high = (
        f"{each:,.{int(each < 20)}f}" for each in (statistics.median(values), min(values), max(values))
    )
    return median if len(values) == 1 else f"{median} ({low} to {high})"


if __name__ == "__main__":
    main()
