"""Celery and RQ on three kvstore nodes, and on Redis with `appendfsync always` and one replica, in alternating runs.

    python -m tests.bench.jobs DIR [--rounds 5] [--jobs 300] [--waiting 100000] [--other OTHER/.venv/bin/kv]

The libraries are installed into DIR if they are missing. In each run one producer enqueues empty jobs, and then one
worker runs them. Memory is measured once: the growth of the leader, or of Redis's master, when copies of a job are
enqueued.
"""

import argparse
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from redis import ConnectionError as RedisConnectionError
from redis import Redis

from kvcluster.supervisor import PROGRAM
from kvcluster.topology import HOST, free_ports
from tests.bench.support import markdown, nodes
from tests.bench.support.processes import Meter, Servers, rss_mib, wait_for
from tests.support.programs.job_libraries import Application, install

# These workers do not fork for each job, which would cost more than all its commands.
WORKERS = {"celery": "celery -A celery_app worker --pool solo", "rq": "rq worker -w rq.SimpleWorker --url {url}"}
TITLES = {"celery": "Celery", "rq": "RQ"}
TIMEOUT_S = 300
DATABASES = 16
COPIES_PER_PIPELINE = 100


class System(NamedTuple):
    """The servers of one system under test. The process whose ID is first in `pids` listens at `url`."""

    name: str
    url: str
    pids: list[int]


@contextmanager
def kvstore(folder: Path, title: str = "kvstore", program: str = PROGRAM) -> Iterator[System]:
    with nodes.running_cluster(folder / title, size=3, timeout_s=TIMEOUT_S, redis=True, program=program) as cluster:
        leader = nodes.leader(cluster)
        names = sorted(cluster.topology.names, key=lambda name: name != leader.name)
        yield System(title, f"redis://{leader.redis}", [cluster.process(name).pid for name in names])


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
    servers.start_and_wait(lambda: wait_for("Redis' replica", replicating))
    try:
        version = Redis(HOST, ports[0]).info("server")["redis_version"]
        yield System(f"Redis {version}", f"redis://{HOST}:{ports[0]}", servers.pids)
    finally:
        servers.stop()


def enqueue(app: Application, jobs: int) -> None:
    app.produce(jobs, 0)
    if app.producer.wait(TIMEOUT_S) or len(app.jobs("acknowledged")) < jobs:
        raise RuntimeError(app.log("producer"))


def measure_rates(app: Application, system: System, jobs: int) -> dict[str, float]:
    def rate(kind: str) -> float:
        events = app.events(kind)
        return (len(events) - 1) / (events[-1].time - events[0].time)

    meter = Meter(system.pids)
    enqueue(app, jobs)

    app.environment["JOBS_SECONDS"] = "0"
    app.supervise(WORKERS[app.library])
    wait_for("the jobs", lambda: len(app.jobs("ran")) == jobs or None, TIMEOUT_S)

    cpu_ms = 1_000 * meter.read().servers_s / jobs
    return {
        "jobs enqueued/s": rate("acknowledged"),
        "jobs run/s": rate("ran"),
        "CPU of all servers per job, ms": cpu_ms,
    }


def measure_memory_mib(app: Application, system: System, waiting: int) -> float:
    enqueue(app, jobs=1)
    with Redis.from_url(app.url, socket_timeout=TIMEOUT_S) as redis:
        queue = "celery" if app.library == "celery" else "rq:queue:default"
        element = redis.lindex(queue, 0)
        fields = redis.hgetall(b"rq:job:" + element) if app.library == "rq" else None

        before_mib = rss_mib(system.pids[0])
        for _ in range(waiting // COPIES_PER_PIPELINE):
            pipeline = redis.pipeline()
            elements = [str(uuid.uuid4()) if fields else element for _ in range(COPIES_PER_PIPELINE)]
            for job in elements if fields else ():
                pipeline.hset(f"rq:job:{job}", mapping=fields)
            pipeline.rpush(queue, *elements).execute()
        return rss_mib(system.pids[0]) - before_mib


def _row(title: str, ours: list[float], theirs: list[float]) -> list[str]:
    digits = 1 if "CPU" in title else 0
    return [title, markdown.median(ours, digits), markdown.median(theirs, digits), markdown.ratio(ours, theirs)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("libraries", type=Path, metavar="DIR")
    parser.add_argument("--other", type=Path, help="compare with the kv of another checkout, in place of Redis")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=300)
    parser.add_argument("--waiting", type=int, default=100_000, help="jobs whose memory is measured; 0 for none")
    markdown.add_page_option(parser)
    options = parser.parse_args()

    programs = install(options.libraries.resolve()) or parser.error("the libraries could not be installed")
    runs = [(number, library) for number in range(options.rounds + bool(options.waiting)) for library in WORKERS]
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    if len(runs) > DATABASES:
        parser.error(f"too many rounds: each run takes one of the {DATABASES} databases")
    other = (
        partial(kvstore, title="other", program=str(options.other.absolute())) if options.other else redis_with_replica
    )

    with tempfile.TemporaryDirectory() as name, kvstore(Path(name)) as ours, other(Path(name)) as theirs:
        for database, (number, library) in enumerate(runs):
            for system in (theirs, ours) if number % 2 else (ours, theirs):
                folder = Path(name) / f"{system.name}-{database}"
                with closing(Application(library, programs, f"{system.url}/{database}", folder)) as app:
                    if number < options.rounds:
                        measured = measure_rates(app, system, options.jobs)
                    else:
                        memory_mib = measure_memory_mib(app, system, options.waiting)
                        measured = {f"{options.waiting:,} waiting jobs, MiB on one server": memory_mib}
                for title, value in measured.items():
                    figures[f"{TITLES[library]}: {title}"][system.name].append(value)

    titles = sorted(figures, key=lambda title: title.partition(":")[0])
    rows = [_row(title, figures[title][ours.name], figures[title][theirs.name]) for title in titles]
    table = markdown.table(["", ours.name, theirs.name, "ratio"], rows)
    markdown.publish(f"{markdown.caption(options.rounds)}\n\n{table}", options.page, "jobs")


if __name__ == "__main__":
    main()
