"""Measures a node under HTTP load from wrk, excluding the time in which wrk connects."""

import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from ssl import SSLContext
from typing import NamedTuple

from kvcli.metrics import metrics_text
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, NodeSpec
from tests.bench.generators import wrk
from tests.bench.support import nodes
from tests.bench.support.processes import Meter, NotAvailable, Usage, wait_for
from tests.bench.support.workloads import Workload


class Sample(NamedTuple):
    """One run: operations per second, and the CPU time of all nodes per operation."""

    rate: float
    cpu_us: float

    @classmethod
    def from_usage(cls, operations: float, usage: Usage) -> Sample:
        return cls(operations / usage.seconds, 1e6 * usage.servers_s / operations)


def measure(
    cluster: Cluster, node: NodeSpec, workload: Workload, seconds: float, token: str | None = None, level: str = ""
) -> Sample:
    """Loads `node` with `put` or `get`, and counts the requests that it serves in `seconds` after the last handshake.

    For `get`, the keys must be preloaded. Raises NotAvailable.
    """
    method = workload.operation.upper()
    requests = wrk.write_key_requests(cluster.topology.directory, method, level)
    headers = [] if token is None else [f"Authorization: Bearer {token}"]

    with closing(connect(node, None if cluster.tls is None else cluster.tls.context())) as monitor:
        _wait_for_connections(monitor, 1)
        try:
            with wrk.background_load(workload, node.http, method, requests, headers):
                _wait_for_connections(monitor, 1 + workload.clients)
                first = _scrape(monitor)
                meter = Meter(nodes.pids(cluster))
                time.sleep(seconds)
                last = _scrape(monitor)
                usage = meter.read()
        except NotAvailable as error:
            raise NotAvailable(f"{error}; responses of {node.name} by status: {_count_statuses(monitor)}") from None

    before = metrics_text.read(first)
    after = metrics_text.read(last)
    if after.total("kv_tls_handshakes_total") != before.total("kv_tls_handshakes_total"):
        raise NotAvailable("a client connected during the measurement")
    return Sample.from_usage(after.total("kv_http_requests_total") - before.total("kv_http_requests_total"), usage)


def connect(node: NodeSpec, context: SSLContext | None) -> HTTPConnection:
    """A connection to the node's HTTP API, with TLS if there is a `context`."""
    if context is None:
        return HTTPConnection(HOST, node.http_port)
    return HTTPSConnection(HOST, node.http_port, context=context)


def _scrape(connection: HTTPConnection) -> str:
    connection.request("GET", "/metrics")
    return connection.getresponse().read().decode()


def _count_statuses(monitor: HTTPConnection) -> dict[str, int]:
    """Count the node's responses since its start by HTTP status. wrk reports only the number of errors."""
    counts: Counter[str] = Counter()
    for labels, value in metrics_text.read(_scrape(monitor)).rows("kv_http_requests_total"):
        counts[labels["status"]] += int(value)
    return dict(counts)


def _wait_for_connections(monitor: HTTPConnection, count: int) -> None:
    """Waits until the node has `count` HTTP connections, including `monitor`, and no handshake in progress."""

    def connected() -> bool | None:
        samples = metrics_text.read(_scrape(monitor))
        pending = samples.total("kv_tls_handshakes_pending")
        return (samples.total("kv_http_connections") == count and not pending) or None

    wait_for(f"reaching {count} connections", connected)
