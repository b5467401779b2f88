"""Job queue libraries on a real cluster, set up as docs/guides/jobs.md recommends.

KV_TEST_JOBS names a folder in which the libraries' environment is kept. KV_TEST_JOBS_SECONDS is the length of the fault
phase.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from redis import Redis

from kvcluster.faults import heal, partition
from kvcluster.lifecycle import bring_up
from tests.support.programs.app_users import admit, admit_options
from tests.support.programs.job_libraries import (
    APPS,
    RQ_LOCKS,
    WORKERS,
    Application,
    Fault,
    install,
    unexplained_repetitions,
)
from tests.support.programs.redis_server import real_redis

pytestmark = pytest.mark.long

PATIENCE_S = 300
FAULT_PHASE_S = float(os.environ.get("KV_TEST_JOBS_SECONDS", "60"))
NODE_FAULTS = ("kill", "pause", "cut")


@pytest.fixture(scope="module")
def libraries_bin(tmp_path_factory):
    pytest.importorskip("lupa")
    folder = install(Path(os.environ.get("KV_TEST_JOBS") or tmp_path_factory.mktemp("libraries")))
    if folder is None:
        pytest.skip("the job queue libraries could not be installed (cluster/install-extras.sh --jobs DIR)")
    return folder


@pytest.fixture
def cluster(tmp_path):
    cluster = bring_up(tmp_path / "cluster", nodes=3, redis=True, proxy=True, timeout_s=PATIENCE_S)
    yield cluster
    for name in cluster.topology.processes:
        cluster.kill(name)


@pytest.fixture
def apps(libraries_bin, cluster, tmp_path):
    """An application for each job library. Each has its own database, and each node serves two of them."""
    addresses = [node.redis for node in cluster.topology.nodes]
    apps = {
        library: Application(library, libraries_bin, f"redis://{addresses[number % 3]}/{number}", tmp_path / library)
        for number, library in enumerate(WORKERS, 1)
    }
    yield apps
    for app in apps.values():
        app.close()


def poll_until(condition, step=lambda: None, explain=lambda: None):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, explain()
        step()
        time.sleep(0.2)


class Nemesis:
    """Causes faults and records them. Meanwhile it restarts workers that exit, as a supervisor would."""

    def __init__(self, cluster, apps):
        self.cluster = cluster
        self.apps = apps
        self.node_faults = []
        self.worker_kills = {library: [] for library in apps}
        self._random = random.Random(42)

    def supervise(self):
        for library, app in self.apps.items():
            kills = self.worker_kills[library]
            for hanging in app.events("hanging")[len(kills) :]:
                app.kill_worker()
                kills.append(Fault("worker", hanging.time, time.monotonic()))
            app.supervise()

    def wait(self, seconds):
        end = time.monotonic() + seconds
        poll_until(lambda: time.monotonic() >= end, self.supervise)

    def run(self, seconds):
        """Inject faults in rounds.

        In each, one node fails (the leader in every second round), and two workers are killed during a job.
        """
        end = time.monotonic() + seconds
        apps = list(self.apps.values())
        for number in count():
            if number >= len(NODE_FAULTS) and time.monotonic() >= end:
                return
            leader = None if number % 2 else self.cluster.leader()
            self._fail_node(NODE_FAULTS[number % 3], leader or self._random.choice(self.cluster.topology.names))
            self.wait(6)
            for app in apps[number % 3 :: 3]:
                app.hang("in-job")
            self.wait(6)

    def _fail_node(self, kind, name):
        cluster = self.cluster
        names = self.cluster.topology.names
        started_at = time.monotonic()
        others = ",".join(other for other in names if other != name)
        inject, recover = {
            "kill": (cluster.kill, cluster.start),
            "pause": (cluster.pause, cluster.resume),
            "cut": (lambda _: partition(cluster.topology, f"{name}|{others}"), lambda _: heal(cluster.topology)),
        }[kind]

        inject(name)
        self.wait(self._random.uniform(1, 13))  # below and above the timeouts of commands and of popped elements
        recover(name)
        cluster.wait_ready(names, PATIENCE_S)
        self.node_faults.append(Fault(kind, started_at, time.monotonic()))

    def finish(self):
        """Kill dramatiq's worker once more, and wait until all requested kills have happened.

        If dramatiq gets no reply when it fetches a job, it requeues that job only when the worker dies.
        """
        self.apps["dramatiq"].hang("in-job")
        poll_until(lambda: not any((app.folder / "in-job").exists() for app in self.apps.values()), self.supervise)
        self.wait(2)


def test_acknowledged_jobs_run_and_repeat_only_after_faults(cluster, apps, tmp_path):
    nemesis = Nemesis(cluster, apps)
    for app in apps.values():
        app.produce("result")
        poll_until(lambda app=app: app.producer.poll() is not None, app.supervise)
        assert (app.log("producer").split()[-1], app.starts) == ("42", 1), app.log("producer")

    for app in apps.values():
        app.produce(1_000_000, 1)  # also after the faults: taskiq looks for abandoned jobs only when it gets a new one
    nemesis.wait(10)
    nemesis.run(FAULT_PHASE_S)
    nemesis.finish()

    (tmp_path / "faults.json").write_text(json.dumps([nemesis.node_faults, nemesis.worker_kills]))
    with Redis.from_url(apps["rq"].url) as redis:
        redis.delete(*RQ_LOCKS)
    acknowledged = {library: app.jobs("acknowledged") for library, app in apps.items()}

    def missing():
        """Only Celery reports dropped jobs: those that it popped and then failed to record (celery_app.py)."""
        jobs = {name: acknowledged[name] - app.jobs("ran") - app.jobs("dropped") for name, app in apps.items()}
        return {library: sorted(each) for library, each in jobs.items() if each}

    poll_until(lambda: not missing(), nemesis.supervise, missing)

    print(f"\nfaults of nodes: {dict(Counter(fault.name for fault in nemesis.node_faults))}")
    unexplained = {}
    for library, app in apps.items():
        kills = nemesis.worker_kills[library]
        ran = app.jobs("ran")
        print(
            f"{library}: {len(acknowledged[library])} acknowledged, {len(acknowledged[library] - ran)} lost, "
            f"{len(app.jobs('dropped'))} dropped by the library, "
            f"{len(app.events('ran')) - len(ran)} repeated; {len(kills)} workers killed, {app.starts} started"
        )
        assert kills
        assert len(acknowledged[library]) >= FAULT_PHASE_S / 4
        causes = nemesis.node_faults + kills
        if library == "celery":
            # One node fault can return a job twice: the store requeues the pop, and Celery restores its own copy.
            causes += nemesis.node_faults
        unexplained[library] = unexplained_repetitions(app.events(), causes)
    assert not any(unexplained.values()), unexplained


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.parametrize(("library", "place"), [("huey", "in-job"), ("celery", "on-receipt")])
def test_jobs_that_a_library_loses_are_lost_with_redis_too(library, place, libraries_bin, tmp_path):
    """When the worker is stopped at `place`, a real Redis server has no copy of its job either."""
    scheme = "redis+socket" if library == "celery" else "unix"
    with (
        real_redis() as socket_path,
        closing(Application(library, libraries_bin, f"{scheme}://{socket_path}", tmp_path / library)) as app,
    ):
        app.environment["JOBS_PLAIN_HUEY"] = "1"
        app.hang(place)
        app.produce(1, 0)
        poll_until(lambda: app.jobs("hanging") and app.jobs("acknowledged"), app.supervise)

        app.kill_worker()

        with Redis(unix_socket_path=socket_path) as redis:
            assert [key for key in redis.scan_iter() if not key.startswith(b"_kombu.binding")] == []
        assert not app.jobs("ran")


@pytest.fixture
def node(tmp_path):
    cluster = bring_up(tmp_path / "cluster", nodes=1, redis=True, timeout_s=PATIENCE_S)
    yield cluster.topology.node("n1")
    cluster.kill("n1")


def list_job_queues(node, **login):
    command = [sys.executable, "-m", "kvcli", "jobs", "-o", "json"]
    printed = subprocess.check_output(
        command, env={**os.environ, "KV_ENDPOINTS": node.http, **login}, timeout=PATIENCE_S
    )
    return json.loads(printed)["queues"]


@pytest.mark.parametrize("library", WORKERS)
def test_kv_jobs_counts_the_waiting_and_running_jobs(library, libraries_bin, node, tmp_path):
    app = Application(library, libraries_bin, f"redis://{node.redis}/2", tmp_path / library)
    try:
        app.produce(3, 0)
        assert app.producer.wait(PATIENCE_S) == 0
        (queue,) = list_job_queues(node)
        assert (queue["database"], queue["library"], queue["waiting"], queue["running"] or 0) == (2, library, 3, 0)

        app.hang("in-job")
        poll_until(lambda: app.jobs("hanging"), app.supervise)
        app.kill_worker()
        (queue,) = list_job_queues(node)
        if library in ("huey", "rq"):
            assert (queue["waiting"], queue["running"]) == (2, 1)
        else:  # the worker may have prefetched the other jobs, or run them
            assert 1 <= queue["running"] <= 3 - queue["waiting"]
    finally:
        app.close()


@pytest.mark.parametrize("library", WORKERS)
def test_user_from_the_guide_is_refused_nothing_that_its_library_sends(library, libraries_bin, node, tmp_path):
    passwords = admit([library], tmp_path, {"KV_ENDPOINTS": node.http})
    database = admit_options(library)[1]
    url = f"redis://{library}:{passwords[library]}@{node.redis}/{database}"
    worker = WORKERS[library].replace("--without-mingle", "--task-events")  # Celery then uses all its channels

    with closing(Application(library, libraries_bin, url, tmp_path / library)) as app:
        app.produce("result")
        poll_until(lambda: app.producer.poll() is not None or app.starts > 1, lambda: app.supervise(worker))
        assert (app.log("producer").split()[-1:], app.starts) == (["42"], 1), app.log("worker")

    with Redis.from_url(url) as redis:
        assert "errorstat_NOPERM" not in redis.info("errorstats")


def test_plain_huey_runs_scheduled_and_queued_jobs(libraries_bin, node, tmp_path):
    with closing(Application("huey", libraries_bin, f"redis://{node.redis}/1", tmp_path / "huey")) as app:
        app.environment["JOBS_PLAIN_HUEY"] = "1"
        app.produce("result")
        poll_until(lambda: app.producer.poll() is not None, app.supervise)
        assert app.log("producer").split() == ["42"]

        app.produce(10, 0)
        poll_until(lambda: len(app.jobs("ran")) == 11, app.supervise)


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM], ids=lambda stop: stop.name)
@pytest.mark.parametrize("worker_type", ["thread", "process"])
def test_reliable_huey_repeats_the_job_of_a_stopped_consumer(worker_type, stop, libraries_bin, node, tmp_path):
    command = f"{WORKERS['huey']} --workers 2 --worker-type {worker_type}"
    with closing(Application("huey", libraries_bin, f"redis://{node.redis}/1", tmp_path / "huey")) as app:
        app.environment["JOBS_TIMEOUT"] = "2"
        app.hang("in-job")
        app.produce(3, 0)
        poll_until(lambda: app.jobs("hanging") and len(app.jobs("ran")) >= 2, lambda: app.supervise(command))

        os.killpg(app.worker.pid, stop)
        app.worker.wait(PATIENCE_S)
        poll_until(lambda: len(app.jobs("ran")) == 3, lambda: app.supervise(command))


def test_limits_library_works_with_every_strategy(libraries_bin, node):
    command = [libraries_bin / "python", APPS / "limits_app.py", f"redis://{node.redis}/1"]
    decisions = [[True, True, False], 0, True, True, True]
    strategies = dict.fromkeys(("fixed-window", "moving-window", "sliding-window-counter"), decisions)
    assert json.loads(subprocess.check_output(command, timeout=PATIENCE_S)) == {"check": True, **strategies, "reset": 3}


def test_bullmq_runs_delayed_retried_and_dependent_jobs(libraries_bin, node, tmp_path):
    modules = libraries_bin.parent / "node_modules"
    if not (modules / "bullmq").exists():
        pytest.skip("BullMQ is not installed: cluster/install-extras.sh --jobs DIR needs npm for it")

    passwords = admit(["bullmq"], tmp_path, {"KV_ENDPOINTS": node.http})
    command = ["node", APPS / "bullmq_app.cjs", node.redis.rpartition(":")[2], passwords["bullmq"]]
    environment = {"PATH": os.environ["PATH"], "NODE_PATH": str(modules)}
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)

    assert (process.returncode, process.stderr) == (0, "")
    assert json.loads(process.stdout) == {
        **{"plain": 2, "delayed": 4, "urgent": 6, "retried": 8, "failed": "it failed", "flow": 42, "bulk": 2_450},
        "counts": {"completed": 57, "failed": 1, "waiting": 1, "delayed": 1},
    }

    queues = list_job_queues(node, KV_USER="root", KV_PASSWORD=passwords["root"])
    assert [[*queue.values()] for queue in queues] == [[7, "bullmq", "numbers", 1, 0, 1, 1]]
