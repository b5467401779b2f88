"""An unmodified Kubernetes control plane runs on a three-node cluster with TLS and users.

The setup is that of docs/operations/kubernetes.md.
"""

import itertools
import shutil
import threading
from contextlib import closing, suppress
from http.client import IncompleteRead, RemoteDisconnected
from pathlib import Path
from typing import Any, Self

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from tests.support.commands import kv
from tests.support.programs.kubernetes import (
    CONFIG_MAPS,
    NETWORK_ERRORS,
    WAIT_S,
    Api,
    ControlPlane,
    FakeKubelet,
    roll_out,
    set_up_store,
    wait_for,
)

pytestmark = pytest.mark.long

SECRETS_PATH = "/api/v1/namespaces/default/secrets"


def store_for_kubernetes(kv_cluster: ClusterFactory, tmp_path: Path) -> tuple[Cluster, list[str]]:
    """A cluster that is set up with the manual's commands, and the API server's flags for it."""
    cluster = kv_cluster(3, etcd=True, tls=True)
    return cluster, set_up_store(cluster, tmp_path)


def resource_version(document: dict[str, Any]) -> int:
    return int(document["metadata"]["resourceVersion"])


def written_values(objects: list[dict[str, Any]]) -> dict[str, str]:
    """What a `Workload` has written, by name."""
    values = {each["metadata"]["name"]: each["metadata"].get("annotations", {}).get("value") for each in objects}
    return {name: value for name, value in values.items() if value is not None}


def write_fails(api: Api) -> bool:
    """Send a write, and return whether the API server answers with 5xx or closes the connection."""
    try:
        status, _ = api.request("POST", f"{CONFIG_MAPS}?timeout=4s", {"metadata": {"generateName": "no-"}})
    except RemoteDisconnected, IncompleteRead:  # it aborts a response that it is writing when the timeout expires
        return True
    return status >= 500


class Workload:
    """While its `with` block runs, creates, changes, reads, deletes and watches Kubernetes objects at `path`."""

    def __init__(self, plane: ControlPlane, path: str) -> None:
        self._plane = plane
        self._path = path
        self.acknowledged: list[tuple[str, str | None, int]] = []
        """Name, value and version of each write; None and 0 for a delete."""
        self.possible: dict[str, set[str | None]] = {}
        """What each object may hold: one value after an acknowledged write, more after writes of unknown outcome."""
        self.stale: list[str] = []
        self.events: list[tuple[str, str | None, int]] = []
        self.gaps: list[range] = []
        """Versions that the API server refused to replay, so that the watch had to list again."""
        self.watched: dict[str, str] = {}
        self._writing = True
        self._watching = True
        self._writer = threading.Thread(target=self._write, daemon=True)
        self._watcher = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Self:
        with closing(self._plane.api()) as api:
            self._version = resource_version(api.request_ok("GET", self._path))
        self._watcher.start()
        self._writer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._writing = False
        self._watching = False
        self._writer.join(WAIT_S)
        self._watcher.join(WAIT_S)

    def await_writes(self, count: int = 20) -> None:
        goal = len(self.acknowledged) + count
        wait_for(f"writes to {self._path}", lambda: len(self.acknowledged) >= goal)

    def _write(self) -> None:
        with closing(self._plane.api()) as api:
            for number in itertools.count():
                name = f"object-{number}"
                self.possible[name] = {None}
                changes = (("POST", "1"), ("PATCH", "2"), ("DELETE", None))
                for method, value in changes[: 2 + number % 2]:  # every second object is deleted
                    if not self._writing:
                        return
                    if not self._change(api, method, name, value):
                        break  # it may still be applied, so this object gets no further writes

    def _change(self, api: Api, method: str, name: str, value: str | None) -> bool:
        path = f"{self._path}/{name}"
        body = None if value is None else {"metadata": {"name": name, "annotations": {"value": value}}}
        self.possible[name].add(value)
        try:
            status, written = api.request(method, self._path if method == "POST" else path, body)
        except NETWORK_ERRORS:
            return False
        if status >= 300:
            return False

        self.possible[name] = {value}
        self.acknowledged.append((name, value, 0 if value is None else resource_version(written)))
        with suppress(*NETWORK_ERRORS):
            status, read = api.request("GET", path)
            if status in (200, 404) and (written_values([read])[name] if status == 200 else None) != value:
                self.stale.append(f"{name} after {method}: {read}")
        return True

    def _watch(self) -> None:
        with closing(self._plane.api()) as api:
            while self._watching:
                with suppress(*NETWORK_ERRORS):
                    for event in api.watch(self._path, self._version):
                        if event["type"] != "ERROR":
                            self._on_event(event["type"], event["object"])
                        elif event["object"]["code"] == 410:
                            self._list_again()
                threading.Event().wait(0.1)

    def _on_event(self, kind: str, document: dict[str, Any]) -> None:
        self._version = resource_version(document)
        for name, value in written_values([document]).items():
            self.events.append((name, None if kind == "DELETED" else value, self._version))
            if kind == "DELETED":
                self.watched.pop(name, None)
            else:
                self.watched[name] = value

    def _list_again(self) -> None:
        with closing(self._plane.api()) as api:
            status, listed = api.request("GET", self._path)
        if status == 200:
            self.gaps.append(range(self._version + 1, resource_version(listed) + 1))
            self._version = resource_version(listed)
            self.watched = written_values(listed["items"])

    def check(self, api: Api) -> None:
        """Stop writing. Assert that no acknowledged write was lost, no read was stale, and each was watched once."""
        self._writing = False
        self._writer.join(WAIT_S)
        api.request_ok("POST", self._path, {"metadata": {"name": "last", "annotations": {"value": "last"}}})
        wait_for("the last event", lambda: "last" in self.watched)

        stored = written_values(api.request_ok("GET", self._path)["items"])
        wrong = {name: stored.get(name) for name, allowed in self.possible.items() if stored.get(name) not in allowed}
        assert wrong == {}
        assert self.stale == []
        assert self.watched == stored

        versions = [version for _, _, version in self.events]
        assert versions == sorted(set(versions))
        seen = {(name, value, 0 if value is None else version) for name, value, version in self.events}
        missed = [write for write in self.acknowledged if write not in seen]
        # The response to a delete has no version; `watched` shows that its object is gone.
        assert [write for write in missed if not any(write[2] in gap or write[1] is None for gap in self.gaps)] == []


def test_nothing_acknowledged_is_lost_and_no_event_is_missed_while_nodes_die(
    kv_cluster: ClusterFactory, kubernetes_bin: Path, tmp_path: Path
) -> None:
    cluster, flags = store_for_kubernetes(kv_cluster, tmp_path)
    names = cluster.topology.names
    # Secrets are watched at the store itself, ConfigMaps at the API server's cache.
    plane = ControlPlane(kubernetes_bin, tmp_path / "plane", [*flags, "--watch-cache-sizes=secrets#0"])

    with (
        plane,
        FakeKubelet(plane),
        closing(plane.api()) as api,
        Workload(plane, CONFIG_MAPS) as cached,
        Workload(plane, SECRETS_PATH) as direct,
    ):

        def await_writes() -> None:
            cached.await_writes()
            direct.await_writes()

        roll_out(api, "web:1")
        await_writes()

        cluster.kill(wait_for("a leader", cluster.leader))
        await_writes()
        cluster.up(WAIT_S)

        for victims in (names[:2], names):
            for name in victims:
                cluster.kill(name)
            assert write_fails(api)
            cluster.up(WAIT_S)
            await_writes()

        roll_out(api, "web:2")
        cached.check(api)
        direct.check(api)
        assert direct.gaps == []


def test_api_server_handles_large_objects_compaction_and_a_restore(
    kv_cluster: ClusterFactory, kubernetes_bin: Path, tmp_path: Path
) -> None:
    cluster, flags = store_for_kubernetes(kv_cluster, tmp_path)
    tls = cluster.topology.tls
    backup = str(tmp_path / "backup.kvsnap")
    assert tls is not None
    as_api_server = ["--endpoints", ",".join(cluster.endpoints), "--cacert", str(tls.ca)]
    as_api_server += ["--cert", flags[2].partition("=")[2], "--key", flags[3].partition("=")[2]]
    plane = ControlPlane(
        kubernetes_bin, tmp_path / "plane", [*flags, "--etcd-compaction-interval=3s"], controllers=False
    )

    with plane, closing(plane.api()) as api:
        largest = {"metadata": {"name": "largest"}, "data": {"a": "x" * (1 << 20)}}
        created = api.request_ok("POST", CONFIG_MAPS, largest)
        assert api.request("POST", CONFIG_MAPS, largest)[0] == 409
        api.request_ok("PATCH", f"{CONFIG_MAPS}/largest", {"metadata": {"annotations": {"value": "kept"}}})
        assert api.request("PUT", f"{CONFIG_MAPS}/largest", created)[0] == 409

        past = f"{CONFIG_MAPS}?resourceVersionMatch=Exact&resourceVersion={resource_version(created)}"
        wait_for("a compaction", lambda: api.request("GET", past)[0] == 410)

        assert kv("snapshot", "save", backup, *as_api_server).returncode == 0
        api.request_ok("POST", CONFIG_MAPS, {"metadata": {"name": "later", "annotations": {"value": "lost"}}})
        cluster.down()
        restore_cluster(cluster, backup)
        cluster.up(WAIT_S)

        def cache_holds_the_backup() -> bool:
            status, listed = api.request("GET", f"{CONFIG_MAPS}?resourceVersion=0")
            return status == 200 and written_values(listed["items"]) == {"largest": "kept"}

        wait_for("the API server's cache", cache_holds_the_backup)
        wait_for("a write", lambda: api.request("DELETE", f"{CONFIG_MAPS}/largest")[0] in (200, 404))


def restore_cluster(cluster: Cluster, backup: str) -> None:
    topology = cluster.topology
    for node in topology.nodes:
        shutil.rmtree(topology.data_dir(node.name))
        member = ["--name", node.name, "--data-dir", str(topology.data_dir(node.name)), "--listen-peer", node.peer]
        peers = [f"--peer={other.name}={other.peer}" for other in topology.nodes if other is not node]
        done = kv("snapshot", "restore", backup, *member, *peers, "--cluster-token", topology.token)
        assert done.returncode == 0, done.stderr
