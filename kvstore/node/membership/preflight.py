"""Before a removal, a promotion or a transfer, the leader checks the members that the cluster will depend on.

Each must report that it is healthy (`kvstore.model.member_health`), and then store a new, empty log entry. The report
alone is not enough: a node notices a hung disk only seconds after its next write. The entry also proves that the member
has a log, without which it may not vote (rule M6).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvstore import limits
from kvstore.errors import NoLeader
from kvstore.model.member_health import UNREACHABLE
from kvstore.node.base.context import NodeContext
from kvstore.util.tasks import Tasks

_NOT_STORED: Final = "it has not stored the latest log entry in time"
_QUERY_PAUSE_S: Final = 0.05
_CHECK_EVERY_S: Final = 0.005
# Once enough members have passed, the others get this much longer, so that the caller can choose among them.
_GRACE_S: Final = 0.05
# A fraction of the request's remaining time, so that a refusal arrives before the deadline.
_TIMEOUT_FRACTION_MAX: Final = 0.75


class Preflight:
    """Checks members on the leader. `query_health(name)` returns why a member is unhealthy, or None."""

    def __init__(self, context: NodeContext, query_health: Callable[[str], Awaitable[str | None]]) -> None:
        self._loop = context.loop
        self._engine = context.engine
        self._leaders = context.leaders
        self._query_health = query_health

    async def check(
        self, names: Sequence[str], needed: int, deadline: float, *, test_disks: bool = True
    ) -> dict[str, str]:
        """Wait until `needed` of these members have passed, and return the reason for each one that has not.

        Gives up in time for a request that ends at `deadline`. Raises NoLeader if this node no longer leads.
        """
        now_s = self._loop.time()
        deadline = now_s + min(limits.SYNC_OVERDUE_S, _TIMEOUT_FRACTION_MAX * (deadline - now_s))
        tolerated = len(names) - needed
        unhealthy = dict.fromkeys(names, UNREACHABLE)

        with Tasks("preflight", self._loop) as queries:
            for name in names:
                queries.start(self._query_until_healthy(name, unhealthy))
            failed = await self._wait(unhealthy.copy, tolerated, deadline)
            if len(failed) > tolerated or not test_disks:
                return failed

            index = self._engine.probe()
            return await self._wait(lambda: self._lacking(names, index) | unhealthy, tolerated, deadline)

    async def _query_until_healthy(self, name: str, unhealthy: dict[str, str]) -> None:
        while (reason := await self._query_health(name)) is not None:
            unhealthy[name] = reason
            await asyncio.sleep(_QUERY_PAUSE_S)
        del unhealthy[name]

    def _lacking(self, names: Sequence[str], index: int) -> dict[str, str]:
        return {name: _NOT_STORED for name in names if not self._engine.has_stored(name, index)}

    async def _wait(self, failures: Callable[[], dict[str, str]], tolerated: int, deadline: float) -> dict[str, str]:
        """The result of `failures`, once it has at most `tolerated` members or further waiting is useless."""
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            if not self._engine.leads:
                raise NoLeader("this node stopped leading before the change had begun")

            failed = failures()
            now_s = self._loop.time()
            if now_s >= deadline or failed.keys() <= set(self._leaders.unreachable()):
                return failed
            if len(failed) <= tolerated:
                deadline = min(deadline, now_s + _GRACE_S)
