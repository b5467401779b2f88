"""A member whose data differs from that of a majority of the voters fences itself, until it is replaced.

Each member queries the voters' digests, and judges only itself. So a member with wrong data cannot fence another one,
even if it leads, and the voters may run any release. Where no majority agrees, nothing shows which side is right, and
there is only an alarm (`kvstore.node.membership.overview`).

The fence is stored as the empty file `diverged-at-INDEX`, which needs no free block on the disk.
"""

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog

from kvstore.model.membership import majority
from kvstore.node import peer_api
from kvstore.node.base.alarms import DIVERGENCE
from kvstore.node.base.calls import CALL_ERRORS
from kvstore.node.base.context import NodeContext
from kvstore.node.base.directory import DIVERGED_MARKER_PREFIX, DataDirectory
from kvstore.node.health.health import Health
from kvstore.node.hinted.retirement import Retirement
from kvstore.node.membership.overview import Digests
from kvstore.raft.follower import Diverged
from kvstore.raft.node import RaftNode

log = structlog.get_logger()

_RESPONSE_S_MAX: Final = 1.0
_RETIRE_S_MAX: Final = 1.0


class Disagreement(NamedTuple):
    """At the log index `at_index`, the majority `voters` share a digest that differs from this member's."""

    at_index: int
    voters: list[str]


def find_disagreement(own: Mapping[int, int], voters: Mapping[str, Mapping[int, int]]) -> Disagreement | None:
    """Compare the digests `own` with those of all `voters`, each by log index. A silent voter has no digests.

    Only the newest index at which a majority agrees counts, because later writes may have overwritten a difference.
    """
    for index in sorted(own, reverse=True):
        holders: dict[int, list[str]] = {}
        for name, digests in voters.items():
            if index in digests:
                holders.setdefault(digests[index], []).append(name)
        for digest, names in holders.items():
            if len(names) >= majority(len(voters)):
                return None if digest == own[index] else Disagreement(index, names)
    return None


class DivergenceCheck:
    """Compares this member's data with the voters'. If it differs, consensus stops and `on_diverged` is called."""

    def __init__(
        self,
        context: NodeContext,
        engine: RaftNode,
        opened: DataDirectory,
        digests: Digests,
        health: Health,
        retirement: Retirement,
        on_diverged: Callable[[Diverged], None],
    ) -> None:
        self._context = context
        self._engine = engine
        self._disk = opened.disk
        self._directory = opened.path
        self._digests = digests
        self._health = health
        self._retirement = retirement
        self._on_diverged = on_diverged

        self._unstored_marker: str | None = None  # the name of the fence's file, until that is durable
        self._is_replaying = False  # it has started fenced, and consensus stops once its log is applied
        for name in self._disk.list(self._directory):
            if name.startswith(DIVERGED_MARKER_PREFIX):
                context.fence.on_diverged(self._reason(name.removeprefix(DIVERGED_MARKER_PREFIX)))
                self._is_replaying = True

    async def run_once(self) -> None:
        """Compare the digests, and fence this node if it has diverged."""
        self._store_marker()

        # After a restart, a fenced node still applies its own log: without its users, its metrics could not be read.
        if self._is_replaying and self._engine.applied_index >= self._engine.status().commit_index:
            self._is_replaying = False
            self._engine.stop()

        disagreement = await self._compare()
        if disagreement is None:
            return

        # Without consensus, the writes that this node has acknowledged at level ONE could no longer reach the log.
        await self._retirement.retire(self._engine.name, self._context.deadline_in(_RETIRE_S_MAX))
        match_index = self._engine.status().match
        self._engine.step_down_for(max(disagreement.voters, key=lambda name: match_index.get(name, 0)))
        self._engine.stop()

        self._on_diverged(Diverged(self._reason(str(disagreement.at_index))))
        self._unstored_marker = f"{DIVERGED_MARKER_PREFIX}{disagreement.at_index}"
        self._store_marker()

    async def _compare(self) -> Disagreement | None:
        configuration = self._engine.configuration
        machine = self._context.state.machine
        # A node that is catching up has an old configuration, whose majority may be a minority of today's voters.
        if self._health.reason() is not None or configuration.index > machine.applied_index:
            return None

        own = self._digests.by_index(machine)
        others = [name for name in configuration.voters if name != self._engine.name]
        voters = dict(zip(others, await asyncio.gather(*map(self._query_digests, others)), strict=True))
        if self._engine.name in configuration.voters:
            voters[self._engine.name] = own

        if self._engine.configuration != configuration or self._context.state.machine is not machine:
            return None  # meanwhile the voters have changed, or the leader's snapshot has replaced the data
        return find_disagreement(own, voters)

    async def _query_digests(self, name: str) -> dict[int, int]:
        """The digests of the voter `name`. Empty if it does not respond, or reports that it has diverged itself."""
        deadline = self._context.deadline_in(_RESPONSE_S_MAX)
        try:
            response = await self._context.calls.call(name, peer_api.STATUS, peer_api.StatusRequest(), deadline)
        except CALL_ERRORS:
            return {}
        if any(alarm.code == DIVERGENCE and alarm.node == name for alarm in response.status.alarms):
            return {}
        return dict(response.status.digests)

    def _store_marker(self) -> None:
        """Store the fence, if that is still to do. If the disk fails, the next check tries again."""
        if self._unstored_marker is None:
            return

        path = os.path.join(self._directory, self._unstored_marker)
        try:
            if not self._disk.exists(path):
                self._disk.open(path, create=True).close()
            self._disk.sync_dir(self._directory)
        except OSError as error:
            log.error("fence_not_stored", problem=str(error))
        else:
            self._unstored_marker = None

    def _reason(self, index: str) -> str:
        return f"the data of {self._engine.name} differs from that of a majority at log index {index}"
