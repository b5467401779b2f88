"""All workloads by name."""

from typing import Final

from kvjepsen.workloads.append import Append
from kvjepsen.workloads.bank import Bank
from kvjepsen.workloads.counter import Counters
from kvjepsen.workloads.deadline import ExpiringKeys
from kvjepsen.workloads.events import Streams
from kvjepsen.workloads.jobs import Jobs
from kvjepsen.workloads.lease import LeasedKeys
from kvjepsen.workloads.levels import Levels
from kvjepsen.workloads.lock import Locks
from kvjepsen.workloads.mixed import Mixed
from kvjepsen.workloads.model.workload import Model
from kvjepsen.workloads.order import Order
from kvjepsen.workloads.register import Register
from kvjepsen.workloads.roles import Roles
from kvjepsen.workloads.set_ import Sets
from kvjepsen.workloads.workload import Workload

_WORKLOAD_CLASSES: Final[tuple[type[Workload], ...]] = (
    Register,
    Sets,
    Append,
    Counters,
    Levels,
    Order,
    Mixed,
    Bank,
    Model,
    Locks,
    LeasedKeys,
    Streams,
    Jobs,
    ExpiringKeys,
    Roles,
)

WORKLOADS: Final[dict[str, type[Workload]]] = {workload.name: workload for workload in _WORKLOAD_CLASSES}
