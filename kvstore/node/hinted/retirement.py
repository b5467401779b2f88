"""Retirement: a member that is about to be removed stops serving level ONE, and hands off its pending writes.

The log does not notify a removed member. It would keep acknowledging writes that are never replicated, and serving
reads that miss later writes at ALL. So the leader retires it first; it responds with the number of writes it has
left. If it is not removed after all, it resumes when RETIREMENT_TIMEOUT_S has passed and it has a leader; a removed
member never has one. Retirement survives a restart, because the member may have been removed meanwhile.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final

import structlog

from kvstore.errors import (
    BadRequest,
    KvError,
    StorageFull,
)
from kvstore.node.calls import NotSent, PeerGone
from kvstore.node.context import NodeContext
from kvstore.node.hinted.drains import Drains
from kvstore.node.hinted.hints import HintLog
from kvstore.node.request_timeouts import Expired

log = structlog.get_logger()


CALL_RETIRE: Final = "retire"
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
        context.calls.serve(CALL_RETIRE, self._serve_retire_call)

    @property
    def retired(self) -> bool:
        """Whether this member has stopped serving level ONE."""
        hints = self._hints
        if hints.retired and self._context.loop.time() > self._until and self._context.engine.leader is not None:
            with suppress(StorageFull):
                hints.retire(False)
        return hints.retired

    async def retire(self, name: str, at: float) -> int | None:
        """Make the member `name` stop serving level ONE.

        Returns the number of its writes that are still unreplicated, or None if it is unreachable.
        """
        try:
            if name == self._context.engine.name:
                return await self._retire_this_node(at)
            answer = await self._context.calls.call(name, CALL_RETIRE, [], at)
        except (Expired, NotSent, PeerGone, KvError):
            return None
        match answer:
            case [int(left)]:
                return left
        return None

    async def _retire_this_node(self, at: float) -> int:
        self._until = self._context.deadline_in(RETIREMENT_TIMEOUT_S)
        durable: asyncio.Future[None] = self._context.loop.create_future()
        self._hints.retire(True, lambda: None if durable.done() else durable.set_result(None))
        await self._context.deadlines.wait(durable, at)
        try:
            await self._drains.drain_local(self._context.deadline_in(DRAIN_S_MAX))
        except Expired:
            log.info("not_drained", pending=len(self._hints))
        return len(self._hints)

    async def _serve_retire_call(self, _peer: str, body: list[Any]) -> list[Any]:
        if body:
            raise BadRequest("a request to retire has no body")
        return [await self._retire_this_node(self._context.deadline_in(RETIREMENT_TIMEOUT_S))]
