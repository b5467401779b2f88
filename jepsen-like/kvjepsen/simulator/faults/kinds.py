"""Every kind of fault, by name."""

from typing import Final

from kvjepsen.simulator.faults import copies, disks, leadership, members, network, processes, upgrades, wall_clocks
from kvjepsen.simulator.faults.base import FaultKind

KINDS: Final[dict[str, type[FaultKind]]] = {
    kind.name: kind
    for module in (processes, disks, network, wall_clocks, copies, leadership, members, upgrades)
    for kind in module.KINDS
}
