"""Hedged requests (Dean and Barroso, "The Tail at Scale"): an overdue request stays open, and another node gets a copy.

Silence does not show whether a node is slow or will never respond. Giving the request up would fail every slow call,
and waiting would fail every call at a frozen node behind a load balancer. Only reads and named writes are hedged.

1. The transport decides when a copy is due, and the retry budget whether it is sent (budget.py).
2. The first response that a retry could not improve wins. The other requests are cancelled.
3. Without such a response, the attempt fails once all of its requests have failed.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from kvstore.client._retry.budget import RetryBudget
from kvstore.client.transport import AttemptFailed, NotSent, Reply, Request, TimedOut
from kvstore.errors import InternalError, KvError
from kvstore.util.tasks import Tasks

# In progress at a time. A load balancer may pass several in a row to the node that has failed.
_COPIES_MAX: Final = 8

CopySender = Callable[["HedgedRequest"], Coroutine[Any, Any, Reply] | None]


class Superseded(Exception):
    """Ends the wait of the original request, because a copy has won."""


class HedgedRequest:
    """`request` and its copies; see Hedge. `sender` returns the coroutine that sends one, or None to send none now."""

    copies = 0  # how many have been started
    running: Tasks | None = None  # the copies in progress; None until the first is due

    def __init__(self, request: Request, delay_s: float, sender: CopySender, budget: RetryBudget) -> None:
        self.request = request
        self.delay_s = delay_s
        self._sender = sender
        self._budget = budget
        self._last_sent_at = budget.now()
        self._winner_sent_at = self._last_sent_at

    def may_copy(self) -> bool:
        """See Hedge."""
        return self.request.urgent or self._budget.allows_copy(self._last_sent_at)

    def send_copy(self, response: asyncio.Future[None]) -> None:
        """See Hedge."""
        if self.running is None:  # created only now, because few requests ever get a copy
            self.running = Tasks("hedged request")
            self._original = response
            self._results: list[Reply | BaseException] = []

        if len(self.running) < _COPIES_MAX and (copy := self._sender(self)) is not None:
            self.copies += 1
            if not self.request.urgent:
                self._budget.charge_copy(self._last_sent_at)
            self._last_sent_at = self._budget.now()
            task = self.running.start(copy, awaited=True)
            task.add_done_callback(partial(self._on_copy_done, self._last_sent_at))

    def close(self) -> None:
        """Cancels the remaining copies, once the caller has stopped waiting."""
        self._budget.on_request_ended(self._winner_sent_at)
        if self.running:
            self.running.cancel()

    async def best(self, original: Reply | Exception) -> Reply | BaseException:
        """The winning response, or else the most telling failure (rules 2 and 3). `original`: the first request's."""
        if not isinstance(original, Superseded):
            self._results.append(original)
        while self.running and not any(map(_wins, self._results)):
            await asyncio.wait(self.running, return_when=asyncio.FIRST_COMPLETED)
        return max(self._results, key=self._rank)

    def _rank(self, result: Reply | BaseException) -> tuple[bool, bool, bool]:
        """Among failures, one that leaves a write in doubt comes first. Then a node's error says more than silence."""
        return _wins(result), self.request.write and not _had_no_effect(result), isinstance(result, KvError)

    def others_had_no_effect(self, best: Reply | BaseException) -> bool:
        """Whether all requests but the one whose result is `best` certainly had no effect."""
        # There are `copies` others, counting the original. One without a result yet may still take effect.
        return sum(_had_no_effect(result) for result in self._results if result is not best) == self.copies

    def _on_copy_done(self, sent_at: float, copy: asyncio.Task[Reply]) -> None:
        if not copy.cancelled():
            self._results.append(copy.exception() or copy.result())
            if _wins(self._results[-1]) and not self._original.done():
                self._original.set_exception(Superseded())
                self._winner_sent_at = sent_at
                self._budget.on_copy_won()


class LongPollHedge:
    """The Hedge of a long poll or a delivery at a single endpoint. A copy would wait anew, or take events too, so the
    attempt ends instead, and is retried. Unlike a timeout, that happens only if the endpoint has another node.
    """

    def __init__(self, delay_s: float) -> None:
        self.delay_s = delay_s

    def may_copy(self) -> bool:
        """See Hedge. It is the retry that draws on the budget."""
        return True

    def send_copy(self, response: asyncio.Future[None]) -> None:
        """See Hedge."""
        response.set_exception(TimedOut("no response in time"))


def _wins(result: Reply | BaseException) -> bool:
    """Whether a retry could not improve on `result` (rule 2)."""
    if isinstance(result, KvError):
        return not (result.retry_safe or result.outcome == "unknown" or isinstance(result, InternalError))
    return not isinstance(result, AttemptFailed)


def _had_no_effect(result: Reply | BaseException) -> bool:
    return isinstance(result, NotSent) or (isinstance(result, KvError) and result.outcome in (None, "not_applied"))
