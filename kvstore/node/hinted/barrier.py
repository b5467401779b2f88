"""The barrier that keeps a request at QUORUM from overtaking its client's writes at level ONE (hints).

It gives the session guarantees "read your writes" and "monotonic writes" (Terry et al., "Session Guarantees for Weakly
Consistent Replicated Data", 1994). A request waits until this node has applied those hints, and then runs as usual.

HB1. This node's hints are found by the keys of the request, whichever client has sent them.
HB2. Another node's hints are named by the stamp of their acknowledgement, which the client returns. The applied state
     shows how far each node's handoff has got, so the usual wait needs no message.
HB3. A wait for another node lasts only while that node confirms that it holds the hint and is in contact with a
     majority. Otherwise the stamp is abandoned, and delays no request again. Other stamps of that node are unaffected.
HB4. No request waits for hints that the leader refuses for lack of disk space: it may be the delete that frees some.
"""

import asyncio
import copy
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvstore import limits, write_failures
from kvstore.errors import DeadlineExceeded, KvError, NoLeader, NoQuorum, Overloaded
from kvstore.model.primitives import Stamp
from kvstore.node import peer_api
from kvstore.node.calls import MalformedResponse, NotSent, PeerGone
from kvstore.node.context import NodeContext
from kvstore.node.hinted.handoff import Forwarder
from kvstore.node.hinted.hints import HintLog, hint_number
from kvstore.node.peer_api import EMPTY, Empty, LastHint
from kvstore.node.request_timeouts import AppliedWaits, Expired
from kvstore.state.machine import Machine

# Together, and with the resolution of timeouts, these two stay below the second that the manual promises.
CHECK_INTERVAL_S: Final = 0.2
CONFIRMATION_S_MAX: Final = 0.6
_ABANDONED_STAMPS_MAX: Final = 16_384
_LATE_DETAIL: Final = "an earlier write at level one was not committed in time"


def is_applied(stamp: Stamp, machine: Machine) -> bool:
    """Whether `machine` has applied the hint that was acknowledged with `stamp`."""
    return stamp.sequence <= hint_number(*machine.hint_progress(stamp.node))


def write_refusal(error: KvError) -> KvError:
    """The error of a write whose wait at the barrier has failed with `error`. The write was never proposed."""
    if isinstance(error, DeadlineExceeded):
        return write_failures.error(write_failures.NOT_TAKEN, _LATE_DETAIL)
    refusal = copy.copy(error)  # reads may have got the same instance
    refusal.outcome = "not_applied"
    return refusal


class HintBarrier:
    """Waits for hints. The waits raise the errors of a read at QUORUM, by loop time `at`.

    `drained` holds the futures that wait for positions in the hint log. `catch_up` waits until this node has applied
    everything that was committed before the call.
    """

    def __init__(
        self,
        context: NodeContext,
        hints: HintLog,
        forwarder: Forwarder,
        drained: AppliedWaits,
        catch_up: Callable[[float], Awaitable[None]],
    ) -> None:
        self._context = context
        self._hints = hints
        self._forwarder = forwarder
        self._drained = drained
        self._catch_up = catch_up
        self._abandoned: dict[Stamp, None] = {}  # oldest first
        self.overlay = hints.overlay
        self.waiting: defaultdict[str, AppliedWaits] = defaultdict(AppliedWaits)
        """The futures that wait for hint numbers, by the member that holds the hints."""
        context.calls.serve(peer_api.LAST_HINT, self._serve_last_hint_call, served_max=limits.CALLS_SERVED_MAX // 8)

    # -- this node's hints

    async def wait_for_position(self, position: int, at: float) -> None:
        """Wait until this node's hints up to `position` in the hint log are applied; see `Overlay.last_position`."""
        while position > self._hints.drained_position:
            if self._forwarder.leader_is_full:
                return  # the request may be the delete without which the hints never fit (HB4)
            if not await self._reaches(self._drained, position, CHECK_INTERVAL_S, at):
                await self._context.leaders.wait(at, read=True)  # without a majority, fail before the deadline

    async def _reaches(self, waits: AppliedWaits, target: int, within_s: float, at: float) -> bool:
        if self._context.loop.time() >= at:
            raise DeadlineExceeded(_LATE_DETAIL, read=True)
        try:
            await waits.wait(self._context.deadlines, target, min(at, self._context.deadline_in(within_s)))
        except Expired:
            return False
        return True

    # -- the hints of other nodes

    async def wait_for_stamps(self, stamps: Sequence[Stamp], *, timeout_s: float) -> None:
        """See `kvstore.node.store.NodeStore`."""
        await asyncio.gather(*(self._wait_for_stamp(stamp, timeout_s) for stamp in stamps))

    async def _wait_for_stamp(self, stamp: Stamp, timeout_s: float) -> None:
        engine = self._context.engine
        at = self._context.deadline_in(timeout_s)
        # A request with a short timeout gives up sooner, so that it has time left to execute.
        interval_s = min(CHECK_INTERVAL_S, timeout_s / 8)
        confirmation_s = min(CONFIRMATION_S_MAX, timeout_s / 2)
        if stamp.node not in engine.configuration.names:
            await self._catch_up(at)  # it may have joined just now
        while self._is_awaited(stamp):
            if await self._reaches(self.waiting[stamp.node], stamp.sequence, interval_s, at):
                return
            # The holder is at fault only if the cluster has worked, under one leader, before and after the call.
            await self._catch_up(at)
            term = engine.status().term
            confirm_by = self._context.deadline_in(confirmation_s)
            if await self._holder_confirms(stamp, min(at, confirm_by)):
                confirmation_s = CONFIRMATION_S_MAX  # it is reachable, so one slow response must not end the wait
                continue
            if self._context.loop.time() >= at and confirm_by > at:
                continue  # the request's deadline has cut the call short, which says nothing about the holder
            await self._catch_up(at)
            if engine.status().term == term:
                # Otherwise one failed node would block this client on a cluster that has a majority (HB3).
                self._abandon(stamp)

    def _is_awaited(self, stamp: Stamp) -> bool:
        engine = self._context.engine
        if stamp.node == engine.name:
            return False  # this node's hints are found by key (HB1)
        if stamp.node not in engine.configuration.names:
            return False  # a removed member hands off nothing
        if stamp in self._abandoned:
            return False
        return not is_applied(stamp, self._context.state.machine)

    def _abandon(self, stamp: Stamp) -> None:
        self._abandoned[stamp] = None
        if len(self._abandoned) > _ABANDONED_STAMPS_MAX:
            del self._abandoned[next(iter(self._abandoned))]

    async def _holder_confirms(self, stamp: Stamp, at: float) -> bool:
        progress = self._context.state.machine.hint_progress(stamp.node)
        try:
            last_hint = await self._query_holder(stamp.node, at)
        except Overloaded:
            return True  # it is reachable; the next call decides
        except (Expired, DeadlineExceeded):
            # A node that is busy with a backlog may respond late, but its handoff advances.
            return self._context.state.machine.hint_progress(stamp.node) != progress
        except (KvError, MalformedResponse):
            return False
        return stamp.sequence <= last_hint.number

    async def _query_holder(self, name: str, at: float) -> LastHint:
        """Call `name` until `at`, because after a partition its connections return one by one. Raises Expired."""
        while self._context.loop.time() < at:
            try:
                return await self._context.calls.call(name, peer_api.LAST_HINT, EMPTY, at)
            except (NotSent, PeerGone, NoLeader, NoQuorum):
                await self._context.leaders.sleep_before_retry(at)
        raise Expired

    async def _serve_last_hint_call(self, _peer: str, _request: Empty) -> LastHint:
        # Without a majority this node could not hand off its hints, and the caller would wait in vain (HB3).
        await self._catch_up(self._context.deadline_in(CONFIRMATION_S_MAX))
        if self._forwarder.leader_is_full:
            return LastHint(0)  # the caller's request may be the delete that frees space (HB4)
        return LastHint(self._hints.last_number)

    def on_applied(self) -> None:
        """Wake the requests whose hints of other nodes are now applied."""
        for name, waits in list(self.waiting.items()):
            waits.reached(hint_number(*self._context.state.machine.hint_progress(name)))
            if not waits:
                del self.waiting[name]
