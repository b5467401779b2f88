"""Keeps a late copy of a write at level ONE from undoing its client's next write.

A client that gets no response repeats its write at another node, under the same idempotency key, and goes on. The first
node may accept the abandoned copy later, with a stamp above that of the client's next write. Of all copies, the first
in the log takes effect. So the late copy is harmless if the earlier one reaches the log before it.

Usually it does, because it has a head start. It loses that if the silent node was the leader, or if there was none. So
after an interruption of its contact with the cluster, a node queries the other voters before it hands off hints with
idempotency keys. A hint waits for a pending copy with a lower stamp, as a request does (HB3 of `barrier`).

These waits form no cycle: each node hands off its hints in the order of their stamps, up to the first that has to wait.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from kvstore.errors import NoLeader, NoQuorum
from kvstore.model.primitives import Stamp
from kvstore.node import peer_api
from kvstore.node.base.calls import CALL_ERRORS
from kvstore.node.base.context import NodeContext
from kvstore.node.hinted.hints import Hint, HintLog, hint_number
from kvstore.node.peer_api import DuplicateRequest, DuplicateResponse
from kvstore.transport.messages import DUPLICATE_CALLS
from kvstore.util.tasks import Tasks

# For this long after an interruption, abandoned requests may still arrive from socket buffers and retransmissions.
LATE_ARRIVAL_S_MAX: Final = 2.0
_RESPONSE_S_MAX: Final = 0.5
# For this long after an interruption, a node awaits late responses. Requests that wait for its hints must not time out.
_LAG_S_MAX: Final = 3.0
_WAIT_S_MAX: Final = 5.0


class DuplicateCheck:
    """Finds earlier copies of this node's hints. `wait_for_stamp` is that of `HintBarrier`."""

    def __init__(
        self, context: NodeContext, hints: HintLog, wait_for_stamp: Callable[[Stamp, float], Awaitable[None]]
    ) -> None:
        self._context = context
        self._hints = hints
        self._wait_for_stamp = wait_for_stamp
        self._interrupted_at = -math.inf
        self._checked_at = -math.inf
        self._suspect_position = 0  # the hints up to this one may be late copies
        self._failed: set[str] = set()  # each of these voters delays the handoff only once per interruption
        context.calls.serve(peer_api.DUPLICATE, self._serve_duplicate_call)

    def on_handoff_started(self) -> None:
        """Note that all pending hints are new, so that an interruption long ago does not make them suspect."""
        self._checked_at = self._context.loop.time()

    async def ready_prefix(self, batch: list[Hint]) -> list[Hint]:
        """Wait until the first hint of `batch` may be handed off, and return all up to the first that may not.

        Raises KvError while this node is out of contact, or has no leader.
        """
        while suspects := self._suspects(batch):
            found = await self._find_earlier_copy(suspects)
            if found is None:
                break
            late, earlier = found
            if late is not batch[0]:
                return batch[: batch.index(late)]
            await self._wait_for_stamp(earlier, _WAIT_S_MAX)
            if self._suspects([late]):
                self._failed.add(earlier.node)  # it cannot hand off its copy
        return batch

    def _suspects(self, batch: list[Hint]) -> list[Hint]:
        """The hints that may be late copies, and of which no copy is applied yet."""
        interrupted_at = self._context.leaders.interrupted_at
        if interrupted_at != self._interrupted_at:
            self._interrupted_at = interrupted_at
            self._failed.clear()
        if self._checked_at < interrupted_at + LATE_ARRIVAL_S_MAX:
            self._suspect_position = self._hints.last_position
        self._checked_at = self._context.loop.time()
        if batch[0].position > self._suspect_position:
            return []
        is_known = self._context.state.machine.has_idempotency_key
        return [hint for hint in batch if hint.idempotency_key is not None and not is_known(hint.idempotency_key)]

    async def _find_earlier_copy(self, suspects: list[Hint]) -> tuple[Hint, Stamp] | None:
        """The first of `suspects` that has an earlier copy on another voter, and a stamp that names that copy."""
        context = self._context
        if context.engine.leader is None:
            raise NoLeader("no leader is known")
        queried = [
            name
            for name in context.engine.configuration.voters
            if name != context.engine.name
            and name not in self._failed
            and not context.is_older_peer(name, DUPLICATE_CALLS)
        ]
        request = DuplicateRequest([(hint.idempotency_key or b"", hint.op.ms, hint.op.counter) for hint in suspects])
        began = context.loop.time()
        responses = await self._query_voters(queried, request)
        silent = set(queried) - set(responses)
        if silent and context.leaders.interrupted_at >= began and not responses:
            raise NoQuorum("this node is out of contact")  # so the silence is not the fault of those voters
        self._failed |= silent
        copies = [
            (suspects[response.place], Stamp(0, 0, name, response.number))
            for name, response in responses.items()
            if response.place < len(suspects)
        ]
        return min(copies, default=None)

    async def _query_voters(self, voters: list[str], request: DuplicateRequest) -> dict[str, DuplicateResponse]:
        """The responses that arrive up to `_RESPONSE_S_MAX` after the leader's.

        A node that lags receives every response late. The leader's shows how much of the delay is this node's own.
        """
        context = self._context
        leader = context.engine.leader
        deadline = max(self._interrupted_at + _LAG_S_MAX, context.deadline_in(_RESPONSE_S_MAX))
        responses = {}

        async def query(name: str) -> None:
            with suppress(*CALL_ERRORS):
                responses[name] = await context.calls.call(
                    name, peer_api.DUPLICATE, request, deadline, while_leading=name == leader
                )

        with Tasks("duplicate check", context.loop) as tasks:
            queries = {name: tasks.start(query(name)) for name in voters}
            if leader in queries:
                await queries[leader]
            await tasks.wait(_RESPONSE_S_MAX)
        if context.engine.leader != leader:
            raise NoLeader("the leader has changed")
        return responses

    async def _serve_duplicate_call(self, _peer: str, request: DuplicateRequest) -> DuplicateResponse:
        for place, (idempotency_key, ms, counter) in enumerate(request.writes):
            own = self._hints.find(idempotency_key)
            if own is not None and (own.op.ms, own.op.counter) < (ms, counter):
                return DuplicateResponse(place, hint_number(own.epoch, own.sequence))
        return DuplicateResponse(len(request.writes), 0)
