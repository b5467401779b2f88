"""Drivers that load an HTTP API with wrk."""

import json
import sys
from functools import partial
from pathlib import Path

from tests.bench.clusters import Node, RunningCluster
from tests.bench.clusters.etcd import post, put_request, range_request
from tests.bench.generators import native, wrk
from tests.bench.support.workloads import FAILOVER, KEYS, UNPIPELINED_WORKLOADS, VALUE, Workload
from tests.bench.systems.driver import Driver, Run

_ETCD_TXN_OPERATIONS_MAX = 128


class _WrkDriver(Driver):
    workloads = UNPIPELINED_WORKLOADS | {FAILOVER}

    def __init__(self, cluster: RunningCluster, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.generator = wrk.version()


class KvstoreHttp(_WrkDriver):
    """The driver for kvstore's HTTP API. The failover is measured with the Python client."""

    def preload(self) -> None:
        native.preload(native.KV_CLIENT, self.cluster.addresses)

    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        method, body = ("PUT", VALUE.decode()) if workload.operation == "put" else ("GET", "")
        query = "?level=one" if workload.operation == "stale" else ""
        requests = ((f"/v1/kv/key{number}{query}", body) for number in range(KEYS))
        path = wrk.write_requests(self.directory / "requests", requests)
        return partial(wrk.run, workload, leader.address, method, path, seconds)

    def writer_command(self) -> list[str]:
        return native.writer_command(native.KV_CLIENT, self.cluster.addresses)


class EtcdGateway(_WrkDriver):
    """The driver for etcd's JSON gateway."""

    def preload(self) -> None:
        for first in range(0, KEYS, _ETCD_TXN_OPERATIONS_MAX):
            numbers = range(first, min(first + _ETCD_TXN_OPERATIONS_MAX, KEYS))
            puts = [{"requestPut": put_request(b"key%d" % number)} for number in numbers]
            post(self.cluster.leader().address, "/v3/kv/txn", {"success": puts})

    def prepare(self, workload: Workload, leader: Node, seconds: int) -> Run:
        target, request = {
            "put": ("/v3/kv/put", put_request),
            "get": ("/v3/kv/range", range_request),
            "stale": ("/v3/kv/range", lambda key: range_request(key) | {"serializable": True}),
        }[workload.operation]
        requests = ((target, json.dumps(request(b"key%d" % number), separators=(",", ":"))) for number in range(KEYS))
        path = wrk.write_requests(self.directory / "requests", requests)
        return partial(wrk.run, workload, leader.address, "POST", path, seconds)

    def writer_command(self) -> list[str]:
        writer = [sys.executable, "-m", "tests.bench.generators.etcd_writer"]
        return native.writer_command(writer, self.cluster.addresses)
