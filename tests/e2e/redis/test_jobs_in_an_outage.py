"""A job that succeeds while its worker's node is cut off is not recorded as failed. Each real library is the judge.

KV_TEST_JOBS names a folder in which the libraries' environment is kept.
"""

import os
import time
from contextlib import closing
from pathlib import Path

import pytest

from kvcluster.faults import heal, partition
from kvcluster.lifecycle import bring_up
from kvcluster.topology import HOST
from tests.support.programs.gated_workers import GatedWorkers
from tests.support.programs.job_libraries import WORKERS, Application, install
from tests.support.programs.redis_haproxy import running_haproxy
from tests.support.programs.sentinel_fleet import (
    PATIENCE_S,
    OtherLanguageApplication,
    SentinelApplication,
    install_other_languages,
)
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

OUTAGE_S = 8
# The settings of docs/guides/jobs.md, with the address of one node or of HAProxy, and those of redis-failover.md.
SETUPS = [
    *((library, route) for route in ("direct", "haproxy") for library in (*WORKERS, "bullmq")),
    *((library, "sentinel") for library in ("celery", "rq", "dramatiq", "arq", "bullmq", "sidekiq")),
]


@pytest.fixture(scope="module")
def libraries_folder(tmp_path_factory):
    pytest.importorskip("lupa")
    return Path(os.environ.get("KV_TEST_JOBS") or tmp_path_factory.mktemp("libraries"))


@pytest.fixture
def programs(library, libraries_folder):
    if library == "sidekiq":
        installed = install_other_languages(libraries_folder / "sentinel-clients")
        return installed or pytest.skip("needs cluster/install-extras.sh --sentinel-clients DIR")

    installed = install(libraries_folder)
    if library == "bullmq" and not (libraries_folder / "node_modules" / "bullmq").exists():
        pytest.skip("BullMQ is not installed: cluster/install-extras.sh --jobs DIR needs npm for it")
    return installed or pytest.skip("needs cluster/install-extras.sh --jobs DIR")


@pytest.fixture
def cluster(tmp_path):
    """It has the default election timeouts, which decide what a client is told in an outage."""
    cluster = bring_up(tmp_path / "cluster", nodes=3, redis=True, proxy=True, timeout_s=PATIENCE_S)
    yield cluster
    for name in cluster.topology.processes:
        cluster.kill(name)


@pytest.fixture
def address(settings, cluster, tmp_path):
    """What the workers connect to, and the node that serves them."""
    if settings == "haproxy":
        with running_haproxy(cluster, tmp_path) as ports:
            yield f"{HOST}:{ports.redis}", "n1"
    else:
        leader = wait_for(cluster.leader)
        yield cluster.topology.node(leader).redis, leader


@pytest.mark.parametrize(("library", "settings"), SETUPS)
def test_job_that_succeeds_in_an_outage_is_not_recorded_as_failed(
    library, settings, programs, cluster, address, tmp_path
):
    topology = cluster.topology
    host_and_port, serving = address
    others = ",".join(name for name in topology.names if name != serving)
    if settings != "sentinel":
        app = Application(library, programs, f"redis://{host_and_port}/1", tmp_path / library)
    else:
        kind = OtherLanguageApplication if library == "sidekiq" else SentinelApplication
        nodes = {"REDIS_NODES": ",".join(node.redis for node in topology.nodes)}
        app = kind(library, programs, nodes, tmp_path / library)

    with closing(GatedWorkers(app)) as workers:
        workers.hold_jobs()

        partition(topology, f"{serving}|{others}")
        workers.open_gate()
        time.sleep(OUTAGE_S)
        heal(topology)
        cluster.wait_ready(topology.names, PATIENCE_S)

        # A job that really fails shows that the workers are back, and that this test can see failures.
        workers.wait_until(lambda: app.jobs("held") <= app.jobs("ran"))
        workers.enqueue_broken_job()
        workers.wait_until(lambda: any("BrokenJob" in error for error in workers.failed_jobs()))
        workers.stop()

        assert [error for error in workers.failed_jobs() if "BrokenJob" not in error] == []
