"""Retirement: a member that is about to be removed stops serving level ONE, and hands off its pending writes.

The log does not notify a removed member. It would keep acknowledging writes that are never replicated, and serving
reads that miss later writes at ALL. So the leader retires it first; it responds with the number of writes it has
left. If it is not removed after all, it resumes when RETIREMENT_TIMEOUT_S has passed and it has a leader; a removed
member never has one. Retirement survives a restart, because the member may have been removed meanwhile.
"""

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from kvstore.errors import StorageFull
from kvstore.node import peer_api
from kvstore.node.base.calls import CALL_ERRORS
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.hinted.drains import Drains
from kvstore.node.hinted.hints import HintLog
from kvstore.node.peer_api import RetireRequest, RetireResponse

log = structlog.get_logger()


RETIREMENT_TIMEOUT_S: Final = 30.0
DRAIN_S_MAX: Final = 1.0


class Retirement:
    """Makes a member stop serving level ONE before it is removed from the cluster.

    On the leader, this class sends the request to retire. On the member, it handles that request.
    """

    def __init__(self, context: NodeContext, drains: Drains, hints: HintLog) -> None:
        self._context = context
        self._drains = drains
        self._hints = hints
        self._until = context.deadline_in(0.0)
        context.calls.serve(peer_api.RETIRE, self._serve_retire_call)

    @property
    def retired(self) -> bool:
        """Whether this member has stopped serving level ONE."""
        hints = self._hints
        if not hints.retired:
            return False
        if self._context.loop.time() <= self._until:
            return True  # the removal may still be committed
        if self._context.engine.leader is None:
            return True  # it may have been removed, and would then acknowledge writes that are never replicated

        with suppress(StorageFull):
            hints.retire(False)
        return hints.retired

    async def retire(self, name: str, deadline: float) -> int | None:
        """Make the member `name` stop serving level ONE.

        Returns the number of its writes that are still unreplicated, or None if it is unreachable.
        """
        try:
            if name == self._context.engine.name:
                return await self._retire_this_node(deadline)
            response = await self._context.calls.call(name, peer_api.RETIRE, RetireRequest(), deadline)
        except CALL_ERRORS:
            return None
        return response.hints_pending

    async def _retire_this_node(self, deadline: float) -> int:
        self._until = self._context.deadline_in(RETIREMENT_TIMEOUT_S)
        durable: asyncio.Future[None] = self._context.loop.create_future()
        self._hints.retire(True, lambda: None if durable.done() else durable.set_result(None))
        # A restart that forgot the flag would accept writes again, after the leader has counted them.
        await self._context.deadlines.wait(durable, deadline)

        try:
            await self._drains.drain_local(self._context.deadline_in(DRAIN_S_MAX))
        except Expired:
            log.info("not_drained", pending=len(self._hints))
        return len(self._hints)

    async def _serve_retire_call(self, _peer: str, _request: RetireRequest) -> RetireResponse:
        return RetireResponse(await self._retire_this_node(self._context.deadline_in(RETIREMENT_TIMEOUT_S)))
