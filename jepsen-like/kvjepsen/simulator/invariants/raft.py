"""Checks the numbered rules of `kvstore.raft.rules` and `kvstore.raft.membership` on every process of a run.

`kvstore.testing.invariants` checks what the rules are for. But a broken rule rarely leads to two leaders or a lost
entry within a run, so the rules have invariants of their own: in `replication`, `elections`, `reads`, `staleness` and
`membership`. These are the exceptions:

- R6: It has no invariant. A candidate sends each request once, so no run repeats one.
- R12: Leader completeness and state machine safety, in `kvstore.testing.invariants`.
- R15, R17: That mere contact does not count for a change of members has no invariant: it only makes a leader refuse
  changes that are safe, but could cost availability. For reads, the invariant of R11 counts no such message.
- R16: It promises progress, which no single state can violate: `kvjepsen.simulator.workloads.liveness` checks it.
- R17: That a report counts as contact shows only without other faults: `long_turns` checks it at the end of a run.
  BUSY_TURN_S_MAX has no invariant, because no plan has a turn of that length.
"""

from kvjepsen.simulator.invariants.derived_state import DerivedState
from kvjepsen.simulator.invariants.durability import Durability
from kvjepsen.simulator.invariants.elections import ElectionRules
from kvjepsen.simulator.invariants.hint_release import HintRelease
from kvjepsen.simulator.invariants.membership import Configurations, MembershipRules
from kvjepsen.simulator.invariants.observer import attach
from kvjepsen.simulator.invariants.reads import ReadRules
from kvjepsen.simulator.invariants.replication import Acknowledgements, ReplicationRules
from kvjepsen.simulator.invariants.staleness import StalenessRules
from kvstore.node.base.directory import DataDirectory
from kvstore.testing.cluster import SimCluster, SimProcess


def observe_processes(cluster: SimCluster) -> None:
    """Check the rules, the durability and the derived state of each process that `cluster` starts from now on."""
    acknowledged: Acknowledgements = {}
    configurations: Configurations = {}
    founding_identities: set[str] = set()

    def on_boot(process: SimProcess, opened: DataDirectory) -> None:
        observers = (
            ReplicationRules(cluster, process, opened, acknowledged),
            ElectionRules(cluster, process, opened),
            ReadRules(cluster, process, opened),
            StalenessRules(cluster, process, opened),
            MembershipRules(cluster, process, opened, configurations, founding_identities),
            Durability(cluster, process, opened),
            HintRelease(cluster, process, opened),
            DerivedState(cluster, process, opened),
        )
        attach(process, observers)

    cluster.on_boot.append(on_boot)
