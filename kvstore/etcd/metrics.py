"""`GET /metrics` on the etcd port: the node's own metrics, and those with a counterpart under etcd's names.

The names are the ones that etcd's dashboard and alerting rules query. A metric that would have to be made up (there is
no backend to commit to or to defragment) is left out.
"""

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.etcd.errors import Code
from kvstore.etcd.maintenance import CLUSTER_VERSION, VERSION
from kvstore.etcd.methods import METHODS, Method
from kvstore.telemetry.meters import EtcdMeter
from kvstore.telemetry.metrics import Metrics
from kvstore.telemetry.requests import Requests

ALIASES: Final[dict[str, tuple[str, ...]]] = {
    "kv_raft_has_leader": ("etcd_server_has_leader",),
    "kv_raft_is_leader": ("etcd_server_is_leader",),
    "kv_raft_leader_changes": ("etcd_server_leader_changes_seen",),
    "kv_raft_commit_index": ("etcd_server_proposals_committed_total",),
    "kv_raft_applied_index": ("etcd_server_proposals_applied_total",),
    "kv_writes_pending": ("etcd_server_proposals_pending",),
    "kv_journal_sync_seconds": ("etcd_disk_wal_fsync_duration_seconds",),
    "kv_journal_bytes": ("etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"),
    "kv_store_keys": ("etcd_debugging_mvcc_keys_total",),
    "kv_watches": ("etcd_debugging_mvcc_watcher_total",),
}
"""etcd's names by the node's own. Counters stand without `_total`, as their families do."""

_METHODS: Final = {method.short: method for method in METHODS.values()}
_WRITES: Final = frozenset({"Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke"})
_KINDS: Final = {"Range": "read", "Put": "write", "DeleteRange": "write", "Txn": "write"}
_OUTCOMES: Final = {
    Code.OK: "ok",
    Code.CANCELLED: "ok",  # how a client ends a watch
    Code.RESOURCE_EXHAUSTED: "refused",
    **dict.fromkeys((Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNAVAILABLE, Code.DATA_LOSS), "failed"),
}


def requests_of(meter: EtcdMeter) -> Iterator[Requests]:
    """The calls that `meter` has counted, in the terms of `kv_requests_total`."""
    for (method, code), number in list(meter.counts.items()):
        yield Requests(_KINDS.get(method, "other"), _OUTCOMES.get(Code[code], "rejected"), number)


class EtcdMetrics(Collector):
    """Everything in `metrics`, followed by etcd's names."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    async def exposition(self, accept: str) -> tuple[bytes, str]:
        """All samples in the text format that `accept` prefers, and its content type."""
        return await self._metrics.scrape(accept, self)

    def collect(self) -> Iterator[Metric]:
        for family in self._metrics.registry.collect():
            yield family
            for name in ALIASES.get(family.name, ()):
                yield _renamed(family, name)
            if family.name == "kv_etcd_requests":
                yield _grpc_family(family, "grpc_server_handled")
                yield _failed_proposals(family)
            elif family.name == "kv_etcd_request_seconds":
                yield _grpc_family(family, "grpc_server_handling_seconds")
        yield _version("etcd_server_version", "server_version", VERSION)
        yield _version("etcd_cluster_version", "cluster_version", CLUSTER_VERSION.removesuffix(".0"))


def _renamed(family: Metric, name: str) -> Metric:
    renamed = Metric(name, family.documentation, family.type)
    renamed.samples = [sample._replace(name=name + sample.name.removeprefix(family.name)) for sample in family.samples]
    return renamed


def _grpc_family(family: Metric, name: str) -> Metric:
    renamed = _renamed(family, name)
    renamed.samples = [sample._replace(labels=_grpc_labels(sample.labels)) for sample in renamed.samples]
    return renamed


def _grpc_labels(own_labels: dict[str, str]) -> dict[str, str]:
    method = _METHODS[own_labels["method"]]
    labels = {"grpc_service": method.path.split("/")[1], "grpc_method": method.short, "grpc_type": _grpc_type(method)}
    if "code" in own_labels:
        labels["grpc_code"] = Code[own_labels["code"]].go_name
    if "le" in own_labels:
        labels["le"] = own_labels["le"]
    return labels


def _grpc_type(method: Method) -> str:
    if not method.server_streams:
        return "unary"
    return "bidi_stream" if method.client_streams else "server_stream"


def _failed_proposals(requests: Metric) -> Metric:
    failed = sum(
        sample.value
        for sample in requests.samples
        if sample.labels["method"] in _WRITES and sample.labels["code"] == Code.UNAVAILABLE.name
    )
    return CounterMetricFamily("etcd_server_proposals_failed", "Writes that failed for lack of a majority.", failed)


def _version(name: str, label: str, version: str) -> Metric:
    family = GaugeMetricFamily(name, "1; the version of etcd whose API is served.", labels=[label])
    family.add_metric([version], 1)
    return family
