"""Workloads: the operations that clients run during faults.

One per file, all listed in `WORKLOADS`. To add one, write a class with `run_operation`, which runs and records one
operation, and `checks`, which checks the history. Then list it in `kinds.py`.

May import the rest of the harness and the packages below it, but not `kvcli`.
"""

from collections.abc import Iterable, Sequence

from kvjepsen.workloads.kinds import WORKLOADS
from kvjepsen.workloads.workload import ETCD, HTTP, PROTOCOLS, REDIS, Workload, WorkloadContext

__all__ = [
    "ETCD",
    "HTTP",
    "PROTOCOLS",
    "REDIS",
    "WORKLOADS",
    "Workload",
    "WorkloadContext",
    "supporting",
    "usable_workloads",
]


def supporting(names: Iterable[str], protocols: Sequence[str]) -> tuple[str, ...]:
    """Return the workloads among `names` that support at least one of the protocols in `protocols`."""
    return tuple(name for name in names if set(WORKLOADS[name].supported_protocols) & set(protocols))


def usable_workloads(protocols: Sequence[str], *, sealed: bool) -> tuple[str, ...]:
    """All workloads that can run with these protocols, on a cluster with or without auth."""
    return tuple(name for name in supporting(WORKLOADS, protocols) if sealed or not WORKLOADS[name].needs_auth)
