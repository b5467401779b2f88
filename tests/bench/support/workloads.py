"""The workloads that load generators run, and the result of one run."""

from typing import Final, Literal, NamedTuple

Operation = Literal["put", "get", "stale", "list", "lock", "watch"]

KEYS: Final = 10_000
VALUE_BYTES: Final = 100
VALUE: Final = b"x" * VALUE_BYTES


class Workload(NamedTuple):
    """`clients` concurrent clients, each with `pipeline` operations in flight.

    `put`, `get` and `stale` use one of KEYS keys; `stale` is a read that a node serves from its own state.
    Only etcd.go has `list`, `lock` and `watch`.
    """

    operation: Operation
    clients: int
    pipeline: int = 1


WORKLOADS: Final = {
    "put-1": Workload("put", clients=1),
    "put-64": Workload("put", clients=64),
    "get-1": Workload("get", clients=1),
    "get-64": Workload("get", clients=64),
}


class Result(NamedTuple):
    """A load generator's report of one run.

    `operations` succeeded in the measured `seconds`; `total` also counts the warm-up and errors. `threads` is the
    number of cores that the generator can use, and `cpu_share` the number that it did use, if it measures that itself.
    """

    operations: int
    seconds: float
    total: int
    p50_ms: float
    p99_ms: float
    worst_ms: float
    errors: int = 0
    error: str | None = None
    threads: int = 1
    cpu_share: float | None = None
