"""Fixtures of the end-to-end tests."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from kvcluster import probe
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import NO_ENV, Cluster
from tests.support.cluster.forked_nodes import forked_nodes
from tests.support.programs.etcd import EtcdClientPrograms
from tests.support.programs.extras import MissingProgram
from tests.support.programs.kubernetes import install
from tests.support.steady import STEADY


@pytest.fixture(scope="session", autouse=True)
def _fork_nodes() -> Iterator[None]:
    with forked_nodes():
        yield


@pytest.fixture
def steady_cluster(kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch) -> ClusterFactory:
    """Like `kv_cluster`, but a stalled process causes no election and fails no probe.

    It is for tests that are not about election timeouts.
    """
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_S", 10.0)

    def start(nodes: int = 3, *, env: Mapping[str, str] = NO_ENV, **options: Any) -> Cluster:
        return kv_cluster(nodes, env={**STEADY, **env}, **options)

    return start


@pytest.fixture(scope="session")
def etcd_clients() -> Iterator[EtcdClientPrograms]:
    """The third-party etcd clients, installed once in a folder that every user can read (pytest's own are private).

    To reuse them in the next run, name a folder in KV_TEST_ETCD_CLIENTS.
    """
    kept = os.environ.get("KV_TEST_ETCD_CLIENTS")
    path = Path(kept) if kept else _make_world_readable_dir()
    try:
        yield EtcdClientPrograms(path)
    except MissingProgram as missing:
        pytest.skip(str(missing))
    finally:
        if not kept:
            shutil.rmtree(path)


@pytest.fixture(scope="session")
def kubernetes_bin(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the Kubernetes executables. To reuse them in the next run, name a folder in KV_TEST_KUBERNETES."""
    try:
        return install(Path(os.environ.get("KV_TEST_KUBERNETES") or tmp_path_factory.mktemp("kubernetes") / "env"))
    except MissingProgram as missing:
        pytest.skip(str(missing))


@pytest.fixture
def world_readable_dir() -> Iterator[Path]:
    """A temporary directory that every user can read, for processes that run as another user."""
    path = _make_world_readable_dir()
    yield path
    shutil.rmtree(path)


def _make_world_readable_dir() -> Path:
    path = Path(tempfile.mkdtemp(prefix="kv-test-"))
    path.chmod(0o755)
    return path
