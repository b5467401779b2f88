"""Mutants that each introduce a bug into a node's worker processes. Both the simulator and real runs use them."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final
from unittest import mock

from kvstore.auth import Authenticator, Caller
from kvstore.model.auth import Rights
from kvstore.model.primitives import Level
from kvstore.node.store import Pending
from kvstore.workers.replica import Replica


@contextmanager
def worker_reads_early() -> Iterator[None]:
    """A worker serves reads before it has reached the read index."""

    def send_reads(self: Replica, group: list[Pending], _level: Level) -> None:
        self._freshened(group, None)

    with mock.patch.object(Replica, "_send_reads", send_reads):
        yield


@contextmanager
def worker_keeps_role() -> Iterator[None]:
    """A worker keeps the permissions of a role that has been revoked."""

    def rights(self: Authenticator, caller: Caller) -> Rights:
        present = original(self, caller)
        if not isinstance(self.store, Replica):
            return present
        if self.store.auth.users[caller.user].roles:
            kept[self, caller.user] = present
        return kept.get((self, caller.user), present)

    kept: dict[tuple[Authenticator, str], Rights] = {}
    original = Authenticator.rights
    with mock.patch.object(Authenticator, "rights", rights):
        yield


WORKER_MUTANTS: Final[dict[str, Callable[[], AbstractContextManager[None]]]] = {
    "worker-reads-early": worker_reads_early,
    "worker-keeps-role": worker_keeps_role,
}
