"""Keeps a node of a local cluster from starting beside members that it would refuse, because they are too old.

A rolling restart would leave the restarted node unready, and take the majority away with the next one.
"""

from collections.abc import Collection

from kvcluster import probe
from kvcluster.advice import advise, cluster_command
from kvcluster.roster import Roster
from kvcluster.supervisor import NotReady
from kvstore.model.features import FLOOR


def require_no_old_nodes(roster: Roster, starting: Collection[str]) -> None:
    """Raise NotReady if one of the nodes `starting` would meet a member that announces too low a feature level."""
    topology = roster.topology
    running = [name for name in roster.members if roster.conditions[name] == "running"]
    old = [name for name in running if 0 < probe.announced_level(topology.node(name)) < FLOOR]
    is_last_upgraded = len(old) == 1 and old[0] in starting
    if not old or is_last_upgraded:
        return

    error = NotReady(
        f"this version cannot run beside {', '.join(old)}: it needs 0.21.0 or later, at feature level {FLOOR}. "
        "Nothing was changed"
    )
    advise(error, "to upgrade node by node, go through 0.21.0, without feature_level_max")
    raise advise(
        error,
        "or back up with 'kv snapshot save', and upgrade all nodes together",
        cluster_command(topology.directory, "down"),
        cluster_command(topology.directory, "up"),
    )
