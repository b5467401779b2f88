"""Workloads: the operations that clients run during faults.

One per file, all listed in `WORKLOADS`. To add one, write a class with `work`, which runs and records one operation,
and `checks`, which checks the history. Then list it in `kinds.py`.
"""

from collections.abc import Iterable, Sequence

from kvjepsen.workloads.kinds import WORKLOADS
from kvjepsen.workloads.workload import DOORS, ETCD, HTTP, REDIS, Arena, Workload

__all__ = ["DOORS", "ETCD", "HTTP", "REDIS", "WORKLOADS", "Arena", "Workload", "speaking", "usable"]


def speaking(names: Iterable[str], doors: Sequence[str]) -> tuple[str, ...]:
    """Return the workloads among `names` that support at least one of the protocols in `doors`."""
    return tuple(name for name in names if set(WORKLOADS[name].speaks) & set(doors))


def usable(protocols: Sequence[str], *, sealed: bool) -> tuple[str, ...]:
    """All workloads that can run with these protocols, on a cluster with or without auth."""
    return tuple(name for name in speaking(WORKLOADS, protocols) if sealed or not WORKLOADS[name].needs_auth)
