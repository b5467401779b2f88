"""The systems that `tests.bench.compare` measures. A system is a cluster, and a driver for one of its protocols.

To add one, write its cluster in `tests/bench/clusters/` and its driver in this package, and list both here.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from tests.bench.clusters import RunningCluster
from tests.bench.clusters.etcd import EtcdCluster
from tests.bench.clusters.kv import KvCluster
from tests.bench.clusters.nats import DefaultStreamCluster, NatsCluster, SyncedStreamCluster
from tests.bench.clusters.redis import RedisServer
from tests.bench.clusters.zookeeper import ZooKeeperCluster
from tests.bench.systems import events, http, native, redis
from tests.bench.systems.driver import Driver


class System(NamedTuple):
    """A system to compare.

    `cluster` is a key of CLUSTERS. `caveat` is printed with the results. `events` is true if the system stores events
    instead of keys.
    """

    title: str
    cluster: str
    driver: type[Driver]
    caveat: str = ""
    events: bool = False


CLUSTERS: Final[dict[str, Callable[[Path], RunningCluster]]] = {
    "kvstore": KvCluster,
    "etcd": EtcdCluster,
    "zookeeper": ZooKeeperCluster,
    "nats": NatsCluster,
    "nats-synced": SyncedStreamCluster,
    "nats-default": DefaultStreamCluster,
    "redis": RedisServer,
}

_WEAKER_READS: Final = "the leader serves reads without confirming that it still leads"

SYSTEMS: Final = {
    "kvstore-http": System("kvstore HTTP", "kvstore", http.KvstoreHttp),
    "kvstore-batch": System("kvstore batches", "kvstore", native.KvstoreBatches),
    "kvstore-redis": System("kvstore Redis", "kvstore", redis.KvstoreRedis),
    "kvstore-grpc": System("kvstore gRPC", "kvstore", native.KvstoreGrpc),
    "etcd-http": System("etcd HTTP gateway", "etcd", http.EtcdGateway),
    "etcd-grpc": System("etcd gRPC", "etcd", native.EtcdGrpc),
    "zookeeper": System("ZooKeeper", "zookeeper", native.ZooKeeper, f"a GET is a sync and a read; {_WEAKER_READS}"),
    "nats": System("NATS KV", "nats", native.NatsKv, _WEAKER_READS),
    "redis": System("Redis, one server", "redis", redis.Redis, "an upper bound for one process without consensus"),
    "kvstore-events": System("kvstore streams", "kvstore", events.KvstoreStream, events=True),
    "nats-events-synced": System("NATS JetStream, sync_interval: always", "nats-synced", events.JetStream, events=True),
    "nats-events": System("NATS JetStream, defaults", "nats-default", events.JetStream, events=True),
}
