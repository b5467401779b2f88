"""Pytest fixtures for testing applications that use kvstore.

    kv_store            an empty InProcessStore for one test; `Client.from_env()` connects to it
    kv_cluster          starts real clusters for one test; `Client.from_env()` connects to the first
    kv_session_cluster  starts real clusters that last for the whole session

Enable them with `pytest_plugins = ["kvcluster.pytest_plugin"]` in the conftest.py at the root of your tests, or with
`pytest -p kvcluster.pytest_plugin`. Installing kvstore does not enable them, so that unrelated test suites do not have
to load them. docs/guides/testing.md describes them.
"""

import shutil
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import pytest

import kvstore.installation  # noqa: F401
from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import NO_ENV, PROGRAM, START_TIMEOUT_S, Cluster
from kvcluster.topology import FILE_NAME, Topology

if TYPE_CHECKING:
    from kvstore.testing import InProcessStore

_TEST_FAILED_KEY = pytest.StashKey[bool]()


class ClusterFactory(Protocol):
    """A function that starts a new cluster on each call, and waits until the cluster is ready. `env` has the nodes'
    settings, as `KV_*` environment variables.

    `proxy` adds link proxies (kvcluster.faults). `redis` and `etcd` add those listeners to each node. `tls` enables TLS
    on all listeners (`Cluster.tls`). For `program` see kvcluster.supervisor.Cluster.
    """

    def __call__(
        self,
        nodes: int = 3,
        *,
        env: Mapping[str, str] = ...,
        timeout_s: float = ...,
        proxy: bool = ...,
        redis: bool = ...,
        etcd: bool = ...,
        tls: bool = ...,
        program: str = ...,
    ) -> Cluster: ...


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record that the test failed, so that the fixture shows the nodes' logs."""
    report = yield
    item.stash[_TEST_FAILED_KEY] = item.stash.get(_TEST_FAILED_KEY, False) or report.failed
    return report


@pytest.fixture
def kv_store(monkeypatch: pytest.MonkeyPatch) -> Iterator[InProcessStore]:
    """An empty store in this process. KV_ENDPOINTS points to it, and the other environment variables that clients read
    are unset.
    """
    from kvstore.testing import InProcessStore

    with InProcessStore() as store:
        for name, value in store.environment.items():
            monkeypatch.setenv(name, value)
        yield store


@pytest.fixture
def kv_cluster(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ClusterFactory]:
    """A function that starts clusters. The clusters are killed after the test, and their files are kept only if the
    test has failed. KV_ENDPOINTS points to the first one, unless the test also has `kv_store`.
    """

    def set_environment(cluster: Cluster) -> None:
        if "kv_store" not in request.fixturenames:
            for name, value in cluster.environment.items():
                monkeypatch.setenv(name, value)

    with _cluster_factory(tmp_path, lambda: request.node.stash.get(_TEST_FAILED_KEY, False), set_environment) as start:
        yield start


@pytest.fixture(scope="session")
def kv_session_cluster(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[ClusterFactory]:
    """Like `kv_cluster`, but fixtures of any scope can use it. The clusters run until the end of the test session."""
    with _cluster_factory(tmp_path_factory.mktemp("kv-clusters"), lambda: request.session.testsfailed > 0) as start:
        yield start


@contextmanager
def _cluster_factory(
    parent: Path, failed: Callable[[], bool], on_first: Callable[[Cluster], None] = lambda cluster: None
) -> Iterator[ClusterFactory]:
    started: dict[Path, Cluster | None] = {}

    def start(
        nodes: int = 3,
        *,
        env: Mapping[str, str] = NO_ENV,
        timeout_s: float = START_TIMEOUT_S,
        proxy: bool = False,
        redis: bool = False,
        etcd: bool = False,
        tls: bool = False,
        program: str = PROGRAM,
    ) -> Cluster:
        directory = parent / f"cluster-{len(started) + 1}"
        started[directory] = None  # so that it is torn down even if it fails to start
        if redis:
            env = {"KV_REDIS_FLUSH_ALL": "true", **env}  # tests clean up with FLUSHALL
        cluster = bring_up(
            directory, nodes, timeout_s, env=env, proxy=proxy, redis=redis, etcd=etcd, tls=tls, program=program
        )
        started[directory] = cluster

        first_cluster = next(filter(None, started.values()))
        if cluster is first_cluster:
            on_first(cluster)
        return cluster

    try:
        yield start
    finally:
        with ExitStack() as finishing:
            for directory, cluster in started.items():
                if (directory / FILE_NAME).exists():
                    finishing.callback(_tear_down, cluster or Cluster.open(directory), directory, failed=failed())


def _tear_down(cluster: Cluster, directory: Path, *, failed: bool) -> None:
    cluster.topology = Topology.load(directory)  # `kv cluster add` may have added nodes
    with ExitStack() as killing:
        for name in cluster.topology.processes:
            killing.callback(cluster.kill, name)
    if failed:
        for name in cluster.topology.processes:
            print(f"--- end of the log of {name}\n{cluster.log_tail(name)}")
    else:
        shutil.rmtree(directory, ignore_errors=True)  # each node has reserved 60 MiB for its journals
