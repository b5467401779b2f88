"""Whatever a node caches, or updates step by step, equals its recomputation.

The digest covers the data, but not what is derived from it: rights, sizes, indexes. All nodes that apply the same
entries would agree on a wrong value. A state that is loaded from a snapshot computes these anew.
"""

import random
from typing import Final

from kvjepsen.simulator.invariants.observer import Observer
from kvstore.node.base.directory import DataDirectory
from kvstore.state.auth import Auth
from kvstore.state.machine import Machine
from kvstore.state.snapshots.snapshot import SnapshotActive
from kvstore.testing.cluster import SimCluster, SimProcess

_RULE: Final = "derived state"
_ENTRIES_BETWEEN_CHECKS_MAX: Final = 200


class DerivedState(Observer):
    """Checks the rights after each change of users or roles, and the whole state now and then."""

    def __init__(self, cluster: SimCluster, process: SimProcess, opened: DataDirectory) -> None:
        super().__init__(cluster, process, opened)
        self._rng = random.Random(f"{cluster.seed} {process.name} {process.incarnation} derived state")
        self._auth_revision = 0
        self._next_index = self._draw_next_index()

    def _draw_next_index(self) -> int:
        return self.node.machine.applied_index + self._rng.randint(1, _ENTRIES_BETWEEN_CHECKS_MAX)

    def on_change(self) -> None:
        machine = self.node.machine
        if machine.auth.revision != self._auth_revision:
            self._auth_revision = machine.auth.revision
            self._check_auth(machine.auth)
        if machine.applied_index >= self._next_index and not self.process.loop.is_closed():
            self._check_machine(machine)

    def _check_auth(self, auth: Auth) -> None:
        self._compare(_derived_from_auth(auth), _derived_from_auth(reloaded_auth(auth)))

    def _check_machine(self, machine: Machine) -> None:
        loader = Machine.loader()
        try:
            for frame in machine.snapshot():
                loader.add(frame)
        except SnapshotActive:
            return  # the node is taking one; the next change tries again
        self._compare(_derived_from_machine(machine), _derived_from_machine(loader.finish()))
        self._next_index = self._draw_next_index()

    def _compare(self, cached: dict[str, object], recomputed: dict[str, object]) -> None:
        for name, value in cached.items():
            if value != recomputed[name]:
                self.fail(_RULE, f"has {value} as {name}, but a recomputation gives {recomputed[name]}")


def reloaded_auth(auth: Auth) -> Auth:
    """`auth` as a snapshot would restore it."""
    loaded = Auth()
    # A snapshot leaves out an unchanged `Auth`. A node can return to one if a disk copy has cost the cluster entries.
    if auth.revision:
        for row in auth.rows():
            loaded.add_row(row)
        loaded.finish_loading(enabled=auth.enabled, revision=auth.revision)
    return loaded


def _derived_from_auth(auth: Auth) -> dict[str, object]:
    rights = {f"the rights of {user}": auth.rights(user)._spans for user in auth.users}
    return {**rights, "the digest of users and roles": auth.digest, "the size of users and roles": auth.memory_bytes}


def _derived_from_machine(machine: Machine) -> dict[str, object]:
    return {
        "its digest": machine.digest,
        "the size of its data": machine.contents.data_bytes(),
        "the sizes of its tables": machine.contents.memory_by_table(),
        "the usage of its databases": machine.database_usage(),
        "its names in order": list(machine.contents.names(b"", None)),
        "its deadlines in order": list(machine.deadlines.ascending()),
        "the keys of its leases": {lease: machine.lease_keys(lease) for lease in machine.leases},
        "the number of its stored results": machine.contents.count_kept_results(),
        "the number of its tombstones": len(machine.contents.tombstones),
        "the start of its history": machine.history.compacted,
    }
