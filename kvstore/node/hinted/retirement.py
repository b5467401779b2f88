"""Retirement: a member that is about to be removed stops serving level ONE, and hands off its pending writes.

The log does not notify a removed member. It would keep acknowledging writes that are never replicated, and serving
reads that miss later writes at ALL. So the leader retires it first; it responds with the number of writes it has
left. Retirement survives a restart, because the member may have been removed meanwhile.

The removal may fail, or the member may be added again. So it resumes once RETIREMENT_TIMEOUT_S has passed and it has
caught up with a leader, which a removed member never has. Its log then shows whether it is a voter.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.node import peer_api
from kvstore.node.base.calls import CALL_ERRORS
from kvstore.node.base.context import NodeContext
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.hinted.drains import Drains
from kvstore.node.hinted.hints import HintLog
from kvstore.node.peer_api import RetireRequest, RetireResponse
from kvstore.util.tasks import Tasks

log = structlog.get_logger()


RETIREMENT_TIMEOUT_S: Final = 30.0
DRAIN_S_MAX: Final = 1.0
_RETRY_S: Final = 0.02


class Retirement:
    """Makes a member stop serving level ONE before it is removed from the cluster.

    On the leader, this class sends the request to retire. On the member, it handles that request.
    """

    def __init__(
        self, context: NodeContext, drains: Drains, hints: HintLog, catch_up: Callable[[float], Awaitable[None]]
    ) -> None:
        self._context = context
        self._drains = drains
        self._hints = hints
        self._catch_up = catch_up
        # Until then, the removal may still be committed. It may have begun just before this process started.
        self._until = context.deadline_in(RETIREMENT_TIMEOUT_S)
        self._tasks = Tasks("end of retirement", context.loop)
        context.calls.serve(peer_api.RETIRE, self._serve_retire_call)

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
        self.end_when_due()
        # A restart that forgot the flag would accept writes again, after the leader has counted them.
        await self._context.deadlines.wait(durable, deadline)

        try:
            await self._drains.drain_local(self._context.deadline_in(DRAIN_S_MAX))
        except Expired:
            log.info("not_drained", pending=len(self._hints))
        return len(self._hints)

    async def _serve_retire_call(self, _peer: str, _request: RetireRequest) -> RetireResponse:
        return RetireResponse(await self._retire_this_node(self._context.deadline_in(RETIREMENT_TIMEOUT_S)))

    def end_when_due(self) -> None:
        """If this member has retired, let it resume as soon as it may. Call this whenever its leader changes."""
        if self._hints.retired:
            self._tasks.start_unless_running(self._resume)

    async def _resume(self) -> None:
        context = self._context
        engine = context.engine
        while self._hints.retired and engine.leader is not None:
            if (until := self._until) > context.loop.time():
                await asyncio.sleep(until - context.loop.time())
                continue

            with suppress(KvError):
                await self._catch_up(context.deadline_in(RETIREMENT_TIMEOUT_S))
                # After a power loss, an older configuration would list this member as a voter again.
                is_durable = engine.has_stored(engine.name, engine.configuration.index)
                if is_durable and until == self._until and engine.leader is not None:
                    self._hints.retire(False)
            await asyncio.sleep(_RETRY_S)

    def close(self) -> None:
        """Stop waiting for the end of a retirement."""
        self._tasks.cancel()
