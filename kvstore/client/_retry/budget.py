"""The retry budget of a client, after gRPC's retry throttling. Without one, slow nodes get more requests the slower
they are, and an overload sustains itself.

1. A hedged copy costs a token, and so does a retry after a timeout or an overload. Each response earns a tenth of one.
2. A retry waits for its token, and returns it if it succeeds. So a backlog drains quickly once a node has room.
3. An empty budget still allows one request in each _OVERDRAFT_INTERVAL_S: a retry that can end in time, or the copy of
   a stalled request. A request is stalled if it has waited much longer than any recent one took.
4. A stalled request is copied for free if the copy of another has won meanwhile: then not all nodes are slow.

Keepalives need no tokens, because a lost lock costs more than they do. Nor does the retry that leaves a frozen node.
"""

import asyncio
import math
from collections import OrderedDict
from typing import Final

from kvstore.client.retry import Pacing
from kvstore.util.tasks import Tasks

_TOKENS_MAX: Final = 10.0
_TOKENS_PER_RESPONSE: Final = 0.1
_OVERDRAFT_INTERVAL_S: Final = 0.5
_STALLED_FACTOR: Final = 1.5
# By requests instead of time, so that a client which calls rarely also remembers that the cluster is slow.
_DECAY_PER_REQUEST: Final = 0.98


class RetryBudget:
    """The tokens that pay for copies and retries. All times are on the clock `now`, which is that of `pacing`."""

    def __init__(self, pacing: Pacing) -> None:
        self.now = pacing.now
        self._pacing = pacing
        self._tokens = _TOKENS_MAX
        self._next_overdraft_at = -math.inf
        self._slowest_s = 0.0
        self._copy_won_at = -math.inf
        self._sleeps: OrderedDict[asyncio.Task[None], None] = OrderedDict()  # of the retries that wait for a token

    def on_response(self, *, refund: bool) -> None:
        """Earns a fraction of a token, and with `refund` the one that a retry has cost. Wakes the waiting retries."""
        if self._tokens < _TOKENS_MAX or self._sleeps:
            self._tokens = min(self._tokens + _TOKENS_PER_RESPONSE + refund, _TOKENS_MAX)
            for _ in range(min(int(self._tokens), len(self._sleeps))):
                sleep, _ = self._sleeps.popitem(last=False)
                sleep.cancel()

    def on_request_ended(self, sent_at: float) -> None:
        """Records the duration of a request, even of one that has failed or was cancelled."""
        self._slowest_s = max(self.now() - sent_at, self._slowest_s * _DECAY_PER_REQUEST)

    def on_copy_won(self) -> None:
        """Records that not all nodes are slow (rule 4)."""
        self._copy_won_at = self.now()

    def allows_copy(self, sent_at: float) -> bool:
        """Whether a request that was last sent or copied at `sent_at` may get a copy."""
        return self._tokens >= 1 or self._is_free(sent_at) or (self._is_stalled(sent_at) and self._may_overdraw())

    def charge_copy(self, sent_at: float) -> None:
        """Pays for a copy that `allows_copy` has allowed."""
        if not self._is_free(sent_at):
            self._charge()

    async def charge_retry(self, deadline: float) -> bool:
        """Waits until a retry is allowed, and pays for it. Returns False at `deadline`."""
        while (left_s := deadline - self.now()) > 0:
            if self._tokens >= 1 or (left_s > self._slowest_s and self._may_overdraw()):
                self._charge()
                return True
            await self._wait_for_tokens(min(left_s, _OVERDRAFT_INTERVAL_S))
        return False

    async def _wait_for_tokens(self, timeout_s: float) -> None:
        async def time_out() -> None:
            await self._pacing.sleep(timeout_s)  # the loop's timeouts would ignore the clock of `pacing`

        with Tasks("retry budget") as tasks:
            sleep = tasks.start(time_out())
            self._sleeps[sleep] = None
            try:
                await tasks.wait()
            finally:
                self._sleeps.pop(sleep, None)

    def _is_stalled(self, sent_at: float) -> bool:
        return self.now() - sent_at > _STALLED_FACTOR * self._slowest_s

    def _is_free(self, sent_at: float) -> bool:
        return sent_at < self._copy_won_at and self._is_stalled(sent_at)

    def _may_overdraw(self) -> bool:
        return self.now() >= self._next_overdraft_at

    def _charge(self) -> None:
        if self._tokens >= 1:
            self._tokens -= 1
        else:
            self._next_overdraft_at = self.now() + _OVERDRAFT_INTERVAL_S
