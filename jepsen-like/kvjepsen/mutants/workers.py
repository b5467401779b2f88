"""Mutants that each introduce a bug into a node's worker processes. Both the simulator and real runs use them."""

from typing import Final
from unittest import mock

from kvjepsen.mutants import Mutant, Patch
from kvstore.auth import Authenticator, Caller
from kvstore.model.auth import Rights
from kvstore.model.primitives import Level
from kvstore.node.store import Pending
from kvstore.workers.replica import Replica


def worker_reads_early() -> Patch:
    """A worker serves reads before it has reached the read index."""

    def send_reads(self: Replica, group: list[Pending], _level: Level) -> None:
        self._complete_reads(group, None)

    return mock.patch.object(Replica, "_send_reads", send_reads)


def worker_keeps_role() -> Patch:
    """A worker keeps the permissions of a role that has been revoked."""

    def rights(self: Authenticator, caller: Caller) -> Rights:
        present = original(self, caller)
        if not isinstance(self.store, Replica):
            return present
        if self.store.auth.users[caller.user].roles:
            last_granted[self, caller.user] = present
        return last_granted.get((self, caller.user), present)

    last_granted: dict[tuple[Authenticator, str], Rights] = {}
    original = Authenticator.rights
    return mock.patch.object(Authenticator, "rights", rights)


WORKER_MUTANTS: Final[dict[str, Mutant]] = {
    "worker-reads-early": worker_reads_early,
    "worker-keeps-role": worker_keeps_role,
}
