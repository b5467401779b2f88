"""Redis clients fail over with the settings of docs/guides/redis-failover.md.

KV_TEST_JOBS names a folder in which the libraries' environment is kept. KV_TEST_JOBS_SECONDS is the length of the fault
phase. With KV_TEST_TIMED=1, for an otherwise idle machine, each library must also resume within RESUME_S_MAX.
"""

import os
import re
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle, product
from pathlib import Path
from runpy import run_path
from threading import Event
from types import SimpleNamespace

import pytest
from redis import Redis, RedisError
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from kvcluster.faults import heal, partition
from kvcluster.topology import HOST
from tests.support.commands import kv
from tests.support.programs.app_users import admit
from tests.support.programs.job_libraries import RQ_LOCKS, install
from tests.support.programs.redis_haproxy import running_haproxy
from tests.support.programs.sentinel_fleet import (
    OTHER_LANGUAGES,
    PATIENCE_S,
    WORKERS,
    OtherLanguageApplication,
    SentinelApplication,
    WorkerFleet,
    install_other_languages,
    write_guide_files,
)
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

FAULT_PHASE_S = float(os.environ.get("KV_TEST_JOBS_SECONDS", "60"))
RESUME_S_MAX = {"kill": 3, "freeze": 10}
CACHE_BYTES_MAX = 500_000  # ten of Django's pages
RETRY = Retry(ConstantBackoff(0.1), retries=1_000)


@pytest.fixture(scope="module")
def libraries_bin(tmp_path_factory):
    pytest.importorskip("lupa")
    folder = install(Path(os.environ.get("KV_TEST_JOBS") or tmp_path_factory.mktemp("libraries")))
    if folder is None or not (folder.parent / "node_modules" / "ioredis").exists():
        pytest.skip("the libraries could not be installed (cluster/install-extras.sh --jobs DIR, which needs npm)")
    return folder


@pytest.fixture(scope="module")
def other_languages_bin(tmp_path_factory):
    pytest.importorskip("lupa")
    folder = Path(os.environ.get("KV_TEST_JOBS") or tmp_path_factory.mktemp("libraries")) / "sentinel-clients"
    return install_other_languages(folder) or pytest.skip("needs cluster/install-extras.sh --sentinel-clients DIR")


@pytest.fixture
def start_fleet(request, tmp_path):
    """A function that prepares an application for each library. With `passwords`, each logs in under its own name."""
    with ExitStack() as stack:

        def start(cluster, libraries=WORKERS, passwords=None, **settings):
            settings["REDIS_NODES"] = ",".join(node.redis for node in cluster.topology.nodes)
            kind = SentinelApplication if libraries is WORKERS else OtherLanguageApplication
            programs = request.getfixturevalue("libraries_bin" if libraries is WORKERS else "other_languages_bin")
            apps = {}
            for library in libraries:
                login = {"REDIS_USER": library, "REDIS_PASSWORD": passwords[library]} if passwords else {}
                app = kind(library, programs, settings | login, tmp_path / library)
                apps[library] = stack.enter_context(closing(app))
            return WorkerFleet(apps)

        yield start


@pytest.fixture
def sentinel_client(tmp_path, monkeypatch):
    """A function that returns the redis-py Sentinel client of the guide, with longer timeouts."""

    def connect(cluster, db=1):
        write_guide_files(tmp_path)
        monkeypatch.setenv("REDIS_NODES", ",".join(node.redis for node in cluster.topology.nodes))
        nodes = SimpleNamespace(**run_path(tmp_path / "nodes.py"))
        nodes.MASTER["socket_timeout"] = PATIENCE_S
        monkeypatch.setitem(sys.modules, "nodes", nodes)
        client = run_path(tmp_path / "redis_client.py")["connect"](db)
        client.set_retry(RETRY)
        return client

    return connect


@pytest.mark.parametrize("libraries", [WORKERS, OTHER_LANGUAGES], ids=["python_and_ioredis", "other_languages"])
def test_every_library_fails_over_with_tls_as_a_restricted_user(libraries, steady_cluster, start_fleet, tmp_path):
    cluster = steady_cluster(3, redis=True, tls=True)
    ca = cluster.describe()["tls"]["cacert"]
    leader = cluster.wait_leader(PATIENCE_S)
    passwords = admit(libraries, tmp_path, {"KV_ENDPOINTS": ",".join(cluster.endpoints), "KV_CACERT": ca})

    # A first login hashes the password. On a busy machine, several at once outlast the libraries' timeout of 1 s.
    for node, (user, password) in product(cluster.topology.nodes, passwords.items()):
        with Redis.from_url(f"rediss://{node.redis}", username=user, password=password, ssl_ca_certs=ca) as client:
            client.ping()

    fleet = start_fleet(cluster, libraries, passwords, REDIS_CA=ca)
    fleet.check_results()
    for app in fleet.apps.values():
        app.produce(1_000_000, 1)
    fleet.wait_until_resumed(since=0)

    cluster.kill(leader)
    fleet.wait_until_resumed(time.monotonic())


def test_restricted_clients_in_other_languages_resume_during_a_kill_and_a_freeze(kv_cluster, start_fleet, tmp_path):
    """Each node fails as the leader, so also the one from which a client takes its events."""
    cluster = kv_cluster(3, redis=True, timeout_s=PATIENCE_S)
    names = cluster.topology.names
    env = {"KV_ENDPOINTS": ",".join(cluster.endpoints)}
    passwords = admit(OTHER_LANGUAGES, tmp_path, env)
    env |= {"KV_USER": "root", "KV_PASSWORD": passwords["root"]}

    fleet = start_fleet(cluster, OTHER_LANGUAGES, passwords)
    for app in fleet.apps.values():
        app.produce(1_000_000, 0.1)
    fleet.wait_until_resumed(since=0)

    faults = {"kill": (cluster.kill, cluster.start), "freeze": (cluster.pause, cluster.resume)}
    late = []
    for (kind, (inject, recover)), leader in product(faults.items(), names):
        wait_for(lambda leader=leader: kv("member", "transfer", leader, env=env).returncode == 0)
        fleet.wait_until_resumed(time.monotonic() + 2)
        inject(leader)
        gaps = fleet.wait_until_resumed(time.monotonic())
        print(f"{kind} of {leader}:", ", ".join(f"{library} {gap:.1f} s" for library, gap in gaps.items()))
        late += [(kind, library, gap) for library, gap in gaps.items() if gap > RESUME_S_MAX[kind]]
        recover(leader)
        cluster.wait_ready(names, PATIENCE_S)

    acknowledged = {library: app.jobs("acknowledged") for library, app in fleet.apps.items()}
    fleet.wait_until_none(lambda app: acknowledged[app.library] - app.jobs("ran"))
    print({library: len(jobs) for library, jobs in acknowledged.items()}, "acknowledged, none lost")
    assert fleet.apps["sidekiq"].starts == 1
    assert re.findall(r"(?:NOPERM|ERR) .*", fleet.apps["sidekiq"].log("worker")) == []
    assert [library for library, app in fleet.apps.items() if "NOPERM" in app.log("producer")] == []
    if os.environ.get("KV_TEST_TIMED"):
        assert late == []


def test_job_workers_resume_during_each_leader_fault_and_lose_no_acknowledged_job(
    kv_cluster, start_fleet, sentinel_client
):
    cluster = kv_cluster(3, redis=True, proxy=True, timeout_s=PATIENCE_S)
    names = cluster.topology.names
    fleet = start_fleet(cluster)
    faults = {
        "kill": (cluster.kill, cluster.start),
        "freeze": (cluster.pause, cluster.resume),
        "cut": (
            lambda name: partition(cluster.topology, f"{name}|{','.join(set(names) - {name})}"),
            lambda _: heal(cluster.topology),
        ),
        "stop": (cluster.stop, cluster.start),
    }

    for setting, value in (("db5_bytes_max", CACHE_BYTES_MAX), ("db5_evict", 1)):
        done = kv("settings", "set", setting, str(value), "--endpoints", ",".join(cluster.endpoints))
        assert done.returncode == 0, done.stderr

    for app in fleet.apps.values():
        app.produce(1_000_000, 0.75 if app.library == "rq" else 0.25)  # RQ forks for each job
    fleet.wait_until_resumed(since=0)

    gaps = defaultdict(list)
    end = time.monotonic() + FAULT_PHASE_S
    for kind in cycle(faults):
        if len(gaps) == len(faults) and time.monotonic() >= end:
            break
        inject, recover = faults[kind]
        leader = cluster.wait_leader(PATIENCE_S)
        inject(leader)
        gaps[kind].append(fleet.wait_until_resumed(time.monotonic()))
        print(f"{kind} of {leader}:", ", ".join(f"{library} {gap:.1f} s" for library, gap in gaps[kind][-1].items()))
        recover(leader)
        cluster.wait_ready(names, PATIENCE_S)
        fleet.wait_until_resumed(time.monotonic() + 2)

    healed = time.monotonic()
    acknowledged = {library: app.jobs("acknowledged") for library, app in fleet.apps.items()}
    fleet.apps["dramatiq"].kill_worker()  # jobs whose fetch got no reply wait for the end of their worker
    with sentinel_client(cluster, db=2) as client:
        client.delete(*RQ_LOCKS)
        assert 0 < client.info("keyspace")["db5"]["keys"] < len(acknowledged["django"]) / 2

    print(f"\nfaults: { {kind: len(each) for kind, each in gaps.items()} }")
    longest = {(kind, library): max(gap[library] for gap in gaps[kind]) for kind in gaps for library in WORKERS}
    for library in WORKERS:
        print(f"{library} resumed within", ", ".join(f"{longest[kind, library]:.1f} s of a {kind}" for kind in gaps))

    def missing(app):
        """Channels promises at most once. Only Celery reports dropped jobs: it popped them, but could not record it."""
        return app.library != "channels" and sorted(acknowledged[app.library] - app.jobs("ran") - app.jobs("dropped"))

    fleet.wait_until_none(missing)
    fleet.wait_until_none(
        lambda app: app.library in ("celery", "rq") and all(event.time < healed for event in app.events("scheduled"))
    )

    for library, app in fleet.apps.items():
        lost = len(acknowledged[library] - app.jobs("ran"))
        print(f"{library}: {len(acknowledged[library])} acknowledged, {lost} lost, {app.starts} workers started")
        assert acknowledged[library]
        assert not app.events("lost")
    if os.environ.get("KV_TEST_TIMED"):
        assert {case: gap for case, gap in longest.items() if gap > RESUME_S_MAX.get(case[0], PATIENCE_S)} == {}


def test_sentinel_ports_and_subscriber_counts_span_nodes_and_workers(steady_cluster):
    cluster = steady_cluster(3, redis=True, env={"KV_LISTEN_SENTINEL": f"{HOST}:0", "KV_WORKERS": "1"})
    nodes = cluster.topology.nodes
    logs = [cluster.topology.log_path(node.name).read_text() for node in nodes]
    ports = [int(re.search(r'"sentinel": "[^"]*:(\d+)"', log)[1]) for log in logs]

    with ExitStack() as stack:
        sentinel = stack.enter_context(Redis(HOST, ports[0]))
        assert sentinel.info()["redis_mode"] == "sentinel"
        wait_for(lambda: {int(each["port"]) for each in sentinel.sentinel_sentinels("mymaster")} == set(ports[1:]))

        clients = [stack.enter_context(Redis(HOST, node.redis_port)) for node in nodes]
        for client in clients:
            subscriber = stack.enter_context(client.pubsub())
            subscriber.subscribe("news")
            subscriber.psubscribe("n*")

        def counts(client):
            return client.pubsub_numsub("news")[0][1], client.pubsub_numpat(), client.publish("news", "text")

        wait_for(lambda: {*map(counts, clients)} == {(3, 1, 6)})
        cluster.stop(nodes[2].name)
        wait_for(lambda: {*map(counts, clients[:2])} == {(2, 1, 4)})


@pytest.fixture
def start_haproxy(tmp_path):
    with ExitStack() as stack:
        yield lambda cluster, fall=None: stack.enter_context(running_haproxy(cluster, tmp_path, fall))


@pytest.mark.parametrize("failover", ["sentinel", "haproxy"])
def test_a_rolling_restart_shows_no_error_to_clients_that_retry_lost_connections(failover, steady_cluster, request):
    cluster = steady_cluster(3, redis=True)
    stop = Event()
    haproxy = None
    if failover == "sentinel":
        client = request.getfixturevalue("sentinel_client")(cluster)
    else:
        # On a busy machine a node can take longer to drain than two checks, and HAProxy would cut running commands.
        haproxy = request.getfixturevalue("start_haproxy")(cluster, fall=6)
        client = Redis(HOST, haproxy.redis, retry=RETRY)

    def work(key):
        number = 0
        while not stop.wait(0.005):
            number += 1
            client.set(key, number)
            assert client.get(key) == b"%d" % number
            assert client.incr(f"{key}:count") == number
        return number

    with client, ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, f"key{number}") for number in range(4)]
        try:
            for name in [*cluster.topology.names, None]:  # each node, and then whichever leads
                stopped = name or cluster.wait_leader(PATIENCE_S)
                cluster.stop(stopped)
                assert client.info("replication")["kv_node"] != stopped
                cluster.start(stopped)
                cluster.wait_ready(cluster.topology.names, PATIENCE_S)
                if haproxy is not None:
                    wait_for(haproxy.all_nodes_up)
        finally:
            stop.set()
        assert all(worker.result() for worker in workers)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_haproxy_moves_a_blocked_client_without_a_timeout_to_another_node(fault, steady_cluster, start_haproxy):
    cluster = steady_cluster(3, redis=True)
    other = Redis.from_url(f"redis://{cluster.topology.nodes[1].redis}", retry=RETRY)
    haproxy = start_haproxy(cluster)
    port = haproxy.redis

    with other, Redis(HOST, port, retry=RETRY, socket_timeout=None) as client, ThreadPoolExecutor() as pool:
        other.sadd("first", "collection")  # that needs all members
        popped = pool.submit(client.blpop, "queue", 60)
        wait_for(lambda: client.info("clients")["blocked_clients"])

        getattr(cluster, fault)("n1")
        while not popped.done():
            with suppress(RedisError):
                other.rpush("queue", "job")
            time.sleep(0.5)

        assert popped.result() == (b"queue", b"job")
        # During an election both survivors can fail their checks, and the client moves to the first that passes again.
        assert client.info("replication")["kv_node"] in ("n2", "n3")

        # When the first node is back, new connections still join the old ones.
        (cluster.start if fault == "kill" else cluster.resume)("n1")
        wait_for(haproxy.all_nodes_up)
        with Redis(HOST, port, retry=RETRY) as fresh:
            assert fresh.info("replication")["kv_node"] == client.info("replication")["kv_node"]
