"""Hinted handoff: the replication of writes at level ONE.

The forwarder sends this node's hints (acknowledged writes at level ONE) through the log, in order and exactly once.

One batch is in flight at a time. Each batch is built from the writes that the local applied state does not cover, so
after a lost request or response it is simply sent again; sequence numbers identify the duplicates (rule O2 of
`kvstore.state.applied_hints`). A batch goes to the leader, or is proposed locally if this node leads.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import structlog

from kvstore.errors import (
    NoLeader,
    StorageFull,
)
from kvstore.model.commands import HintedWrite, Origin
from kvstore.node import peer_api
from kvstore.node.calls import CALL_ERRORS
from kvstore.node.context import NodeContext
from kvstore.node.hinted.hints import HintLog
from kvstore.node.peer_api import HintsRequest, LogIndex
from kvstore.node.proposals import NotProposed, Proposals
from kvstore.node.request_timeouts import AppliedWaits, Expired

log = structlog.get_logger()


RESPONSE_S_MAX: Final = 5.0
_SEND_ERRORS: Final = (*CALL_ERRORS, NotProposed)


class Forwarder:
    """Sends this node's hints (acknowledged writes at level ONE) to the leader.

    Its background task runs only while hints are pending.
    """

    def __init__(
        self,
        context: NodeContext,
        proposals: Proposals,
        hints: HintLog,
        applied: AppliedWaits,
    ) -> None:
        self._context = context
        self._proposals = proposals
        self._hints = hints
        self._applied = applied
        self._task: asyncio.Task[None] | None = None
        self.batches_total = 0
        self.leader_is_full = False
        """Whether the leader has refused the last batch for lack of disk space."""
        context.calls.serve(peer_api.HINTS, self._serve_hints_call)

    def wake(self) -> None:
        """Start forwarding, unless it is running."""
        if self._task is None:
            self._task = self._context.loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            while batch := self._hints.batch():
                first = batch[0]
                try:
                    index = await self._send(first.epoch, first.sequence, [hint.op for hint in batch])
                    self.leader_is_full = False
                    # Hints stay pending until this node applies them, so the next batch would repeat this one.
                    await self._wait_until_applied(index)
                except _SEND_ERRORS as error:
                    self.leader_is_full = isinstance(error, StorageFull)
                    log.debug("intents_wait", pending=len(self._hints), why=repr(error))
                    await self._context.leaders.sleep_before_retry()
                except Exception:
                    log.exception("intents_wait", pending=len(self._hints))  # forwarding must survive any failure
                    await self._context.leaders.sleep_before_retry()
                else:
                    if self._hints.oldest == first:
                        # If the cluster has refused their numbers, it would do so forever unless they get new ones.
                        self._hints.on_refused()
                        await self._context.leaders.sleep_before_retry()  # refused, or not fully applied locally yet
        finally:
            self._task = None

    async def _send(self, epoch: int, sequence: int, ops: Sequence[HintedWrite]) -> int:
        """Send a batch of hints to the leader, and return the batch's log index once the leader has applied it.

        Errors of the remote call, or of the local proposal if this node leads, are passed on.
        """
        self.batches_total += 1
        current, _ = self._context.state.machine.hint_progress(self._context.engine.name)
        # The first batch of an epoch names the one that it succeeds.
        previous = current if current != epoch else 0
        leader = self._context.engine.leader
        at = self._context.deadline_in(RESPONSE_S_MAX)
        if self._context.engine.leads:
            return await self._propose(ops, Origin(self._context.engine.name, epoch, previous, sequence), at)
        if leader is None or leader == self._context.engine.name:
            raise NoLeader("no leader is known")
        request = HintsRequest(epoch, previous, sequence, ops)
        response = await self._context.calls.call(leader, peer_api.HINTS, request, at, while_leading=True)
        return response.index

    async def _propose(self, ops: Sequence[HintedWrite], origin: Origin, at: float) -> int:
        index: int
        _, index = await self._context.deadlines.wait(self._proposals.add_hints(ops, origin), at)
        return index

    async def _wait_until_applied(self, index: int) -> None:
        if index > self._context.engine.applied_index:
            await self._applied.wait(self._context.deadlines, index, self._context.deadline_in(RESPONSE_S_MAX))

    async def _serve_hints_call(self, peer: str, request: HintsRequest) -> LogIndex:
        # The origin is the connection's peer, so that no member can advance the sequence numbers of another.
        origin = Origin(peer, request.epoch, request.previous_epoch, request.first_sequence)
        if not self._context.engine.leads:
            raise NoLeader("this node does not lead")
        try:
            return LogIndex(await self._propose(request.ops, origin, self._context.deadline_in(RESPONSE_S_MAX)))
        except NotProposed:
            raise NoLeader("this node stopped leading before the batch was appended") from None
        except Expired:
            raise NoLeader("the batch was not committed in time") from None

    def close(self) -> None:
        """Stop. Pending writes stay in the hint log."""
        if self._task is not None:
            self._task.cancel()
