"""Fault injection: the kinds of faults, all listed in `FAULTS`, and the `Nemesis` that injects them.

nemesis = Nemesis(FaultContext(cluster, random.Random(7)))
await nemesis.run(("kill", "pause"), (0.5, 2.0), stop)

May import the rest of the harness and the packages below it, but not `kvcli`.
"""

from kvjepsen.nemesis.driver import InjectedFault, Nemesis, pairing_error, split_pair
from kvjepsen.nemesis.fault import Fault, FaultContext
from kvjepsen.nemesis.kinds import FAULTS

__all__ = ["FAULTS", "Fault", "FaultContext", "InjectedFault", "Nemesis", "pairing_error", "split_pair"]
