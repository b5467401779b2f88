"""Compares the nodes of a cluster directory with the members that the running cluster reports.

They differ after `kv member add` and `kv member remove`. The directory keeps no second list that could go out of date.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final, Literal

from kvcluster import faults
from kvcluster.advice import advise, cluster_command
from kvcluster.processes import State
from kvcluster.taken_ports import advise_on_taken_port, taken_ports
from kvcluster.topology import Topology
from kvstore.model.member_health import LOST_DATA, REMOVED_FROM_CLUSTER
from kvstore.model.membership import majority
from kvstore.util.file_status import exists

Condition = State | Literal["stopped"]
Change = Literal["add", "remove"]

_NO_MEMBERS: Final[dict[str, Any]] = {"members": []}


@dataclass(frozen=True)
class Roster:
    """The nodes and members of a cluster at one moment.

    `conditions` has every node of the directory. `not_ready` has the reason of each running node that is not ready.
    `views` has the `probe.leadership_view` of each node that responds. `cut_links` are the stalled and reset links.
    """

    topology: Topology
    conditions: dict[str, Condition]
    not_ready: dict[str, str]
    views: dict[str, dict[str, Any]]
    cut_links: frozenset[faults.Pair] = frozenset()

    # -- who is a member

    @property
    def members(self) -> list[str]:
        """The nodes of the directory that are not known to be `removed`."""
        return [name for name in self.topology.names if not self._is_removed(name)]

    @property
    def removed(self) -> list[str]:
        """The nodes of the directory that are not members, according to the leader or to the node itself."""
        return [name for name in self.topology.names if self._is_removed(name)]

    @property
    def external(self) -> dict[str, dict[str, Any]]:
        """The members that run outside the directory, by name, with their entries in the newest view."""
        own = self.members
        return {
            name: entry
            for name, entry in self._listed.items()
            # Only the leader's list is sure to be current. Another may still have a member that is long gone.
            if name not in own and (self._is_from_leader or (name not in self.conditions and entry.get("reachable")))
        }

    @property
    def endpoints(self) -> list[str]:
        """The URLs of all members, as far as they are known."""
        own = [self.topology.node(name).http for name in self.members]
        return own + [entry["http"] for entry in self.external.values() if entry.get("http")]

    def apply_to(self, description: dict[str, Any]) -> dict[str, Any]:
        """The result of `Cluster.describe` or `Cluster.status`, corrected for the real members.

        A removed node has the role "removed", and is left out where there are no roles. An external member has the
        state "external", and null for all that only the directory knows.
        """
        fields = description["nodes"][0].keys()
        nodes = []
        for node in description["nodes"]:
            if node["name"] in self.members:
                nodes.append(node | {"role": None} if "role" in fields and node["name"] in self.refused else node)
            elif "role" in fields:
                nodes.append(node | {"role": "removed"})

        for entry in self.external.values():
            known = entry | {"state": "external", "role": entry.get("role") if entry.get("reachable") else None}
            nodes.append({field: known.get(field) for field in fields})
        return description | {"endpoints": self.endpoints or description["endpoints"], "nodes": nodes}

    def _is_removed(self, name: str) -> bool:
        says_so = self._says(name, REMOVED_FROM_CLUSTER)
        if not self._is_from_leader:
            return says_so
        if name not in self._listed:
            return True

        # Its name is listed: either it has just been added again, or a member at another address has taken the name.
        peer = self._listed[name].get("peer")
        return says_so and peer is not None and peer not in self.topology.addresses(name)

    def _says(self, name: str, phrase: str) -> bool:
        return phrase in self.not_ready.get(name, "")

    @property
    def _newest_view(self) -> dict[str, Any]:
        def recency(view: dict[str, Any]) -> tuple[int, bool, int]:
            return view["term"], view["leader"] == view["node"], view.get("commit_index", 0)

        views = [view for name, view in self.views.items() if not self._says(name, REMOVED_FROM_CLUSTER)]
        return max(views, key=recency, default=_NO_MEMBERS)

    @property
    def _is_from_leader(self) -> bool:
        view = self._newest_view
        return view is not _NO_MEMBERS and view["leader"] == view["node"]

    @property
    def _listed(self) -> dict[str, dict[str, Any]]:
        return {entry["name"]: entry for entry in self._newest_view["members"]}

    # -- what keeps members from serving

    @property
    def refused(self) -> list[str]:
        """The running members whose data directory is a new one, which the others refuse."""
        return [name for name in self.members if self._says(name, LOST_DATA)]

    @property
    def lost(self) -> list[str]:
        """The members that have lost their data: the `refused` ones, and stopped voters whose data is gone."""
        return [name for name in self.members if name in self.refused or self._is_wiped(name)]

    def _is_wiped(self, name: str) -> bool:
        topology = self.topology
        if self.conditions[name] == "running" or name not in self.voters or topology.has_data(name):
            return False
        if topology.data_dir(name).is_symlink() and not exists(topology.data_dir(name)):
            return False  # its disk may only be unmounted

        # A founder that has never started has no data either.
        if self._newest_view is not _NO_MEMBERS:
            return bool(self._newest_view["term"])  # the first election needed all founders
        return exists(topology.log_path(name)) and any(map(topology.has_data, topology.names))

    @property
    def down(self) -> list[str]:
        """The members that are stopped, dead or paused."""
        return [name for name in self.members if self.conditions[name] != "running"]

    @property
    def voters(self) -> list[str]:
        """The voters in the newest view, or else all members."""
        return [name for name, entry in self._listed.items() if entry.get("voter", True)] or self.members

    @property
    def voters_up(self) -> list[str]:
        """The voters that may vote. One outside the directory counts, since its process is unknown."""
        unable = {*self.down, *self.refused}
        return [name for name in self.voters if name not in unable]

    @property
    def voters_needed(self) -> int:
        """How many voters an election needs: a majority, but all of them for the first one."""
        is_new = self._newest_view.get("term") == 0
        return len(self.voters) if is_new else majority(len(self.voters))

    @property
    def has_majority(self) -> bool:
        """Whether enough voters run to elect a leader."""
        return len(self.voters_up) >= self.voters_needed

    @property
    def has_lost_majority(self) -> bool:
        """Whether too few voters still have their data to elect a leader."""
        return len(set(self.voters) - set(self.lost)) < majority(len(self.voters))

    def is_cut_off(self, name: str) -> bool:
        """Whether cut links separate the node from a majority of the voters, or from a leader that has one."""
        leader = self._newest_view.get("leader")
        if leader in self.voters_up and not self.is_in_minority(leader):
            return not self._is_linked(name, leader)
        return self.is_in_minority(name)

    def is_in_minority(self, name: str) -> bool:
        """Whether links are cut, and the node reaches no majority of the voters."""
        reached = sum(self._is_linked(name, voter) for voter in self.voters_up)
        return bool(self.cut_links) and reached < self.voters_needed

    def _is_linked(self, one: str, other: str) -> bool:
        return self.cut_links.isdisjoint([(one, other), (other, one)])

    # -- advice

    def describe_majority(self) -> str:
        """A phrase for a cluster that lacks a majority."""
        must = "must run with their data" if self.lost else "must run"
        return f"no majority: {self.voters_needed} of {len(self.voters)} voters {must}, not {len(self.voters_up)}"

    def advise_repair[E: BaseException](self, error: E, *, ignore: Collection[str] = ()) -> E:
        """Add the advice that brings back all members but those to `ignore`, and return `error`."""
        return self.advise_start(error, [name for name in (*self.down, *self.refused) if name not in ignore])

    def advise_on_missing_data(self, error: BaseException, name: str, change: Change) -> None:
        """Add the advice for a `lost` node: to put its data back, or else to force the `change`."""
        stop = f"stop {name}, " if self.conditions[name] == "running" else ""
        data_dir = self.topology.data_dir(name)
        # A start without data makes a new directory, and `mv` would put the old one inside it.
        place = f"in place of the new {data_dir}" if exists(data_dir) else f"as {data_dir}"
        start = cluster_command(self.topology.directory, "up", name)
        advise(error, f"if its data was only moved, {stop}put it back {place}; then: {start}")

        forced = cluster_command(self.topology.directory, change, name, "--force")
        advise(error, f"otherwise, give up any writes at level one that only {name} held", forced)

    def advise_start[E: BaseException](self, error: E, names: Collection[str]) -> E:
        """Add the advice that makes these nodes running members, and return `error`."""
        directory = self.topology.directory
        if self.cut_links:
            advise(error, "links between the nodes are cut; restore them", cluster_command(directory, "heal"))

        must_join = any(name in self.lost or name in self.removed for name in names)
        if must_join and not self.has_majority:  # a node joins only with a majority of the others
            names = list(dict.fromkeys([*self.down, *names]))
        lost = [name for name in names if name in self.lost]
        removed = [name for name in names if name in self.removed]
        paused = [name for name in names if name not in lost + removed and self.conditions[name] == "paused"]
        stopped = [name for name in names if name not in lost + removed + paused]

        if paused:
            text = f"{', '.join(paused)} {'is' if len(paused) == 1 else 'are'} paused"
            advise(error, text, cluster_command(directory, "resume", *paused))
        dead = [name for name, condition in self.conditions.items() if condition in ("dead", "stopped")]
        if taken := taken_ports(self.topology, [name for name in stopped if name in dead]):
            advise(error, f"{', '.join(stopped)} cannot start while port {taken[0]} is in use")
            advise_on_taken_port(error, self.topology, dead, stopped)
        elif stopped:
            advise(error, f"start {', '.join(stopped)}", cluster_command(directory, "up", *stopped))

        if lost and self.has_lost_majority:
            advise(error, "no majority has its data; to recover the rest, see docs/runbooks/majority-lost.md")
            return advise(error, f"to start over instead: {cluster_command(directory, 'down', '--purge')}")
        if removed and not self.members:  # a node joins only through another one of its directory
            purge = cluster_command(directory, "down", "--purge")
            return advise(error, f"all members run outside this directory; to delete it: {purge}")
        for name in lost:
            self.advise_on_missing_data(error, name, "add")
        for name in removed:
            advise(error, f"let {name} join again", cluster_command(directory, "add", name))
        return error
