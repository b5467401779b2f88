"""Test kits. `InProcessStore` is for the tests of applications: one node in their own process.

The rest simulates a whole cluster on virtual time, a simulated network and simulated disks, all determined by one seed.
`SimCluster` runs the real nodes; `Invariants` checks the safety properties after every step; `SimDisk`, `SimNetwork`
and `VirtualTime` can be used alone.

This package may import all of `kvstore`; nothing else in `kvstore` imports it.
"""

import kvstore.installation  # noqa: F401
from kvstore.testing.cluster import NodeFailed, SimCluster
from kvstore.testing.disk import KEPT, LOST, PowerLoss, SimDisk
from kvstore.testing.in_process import InProcessStore
from kvstore.testing.invariants import InvariantBroken, Invariants
from kvstore.testing.loop import NothingLeft, OutOfTime, SimClock, SimLoop, VirtualTime
from kvstore.testing.network import SimNetwork

__all__ = [
    "KEPT",
    "LOST",
    "InProcessStore",
    "InvariantBroken",
    "Invariants",
    "NodeFailed",
    "NothingLeft",
    "OutOfTime",
    "PowerLoss",
    "SimClock",
    "SimCluster",
    "SimDisk",
    "SimLoop",
    "SimNetwork",
    "VirtualTime",
]
