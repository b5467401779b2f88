"""The rest of a pipeline that the memory budget has evicted. Its commands are only counted, and each gets an error.

A client that lost its connection instead would repeat the commands that were executed.

The protocol does not mark the end of a pipeline, so a pause in the input counts as its end. The last error is held
back until then. Otherwise the client might send its next request, which would be refused as a part of the pipeline.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvstore import limits
from kvstore.redis.wire.replies import Error
from kvstore.redis.wire.requests import Refused

# The pause takes several checks, so that a stall of this node is not mistaken for it.
_CHECK_INTERVAL_S: Final = 0.25
_QUIET_CHECKS_MIN: Final = 4


class RefusedPipeline:
    """`has_input` returns whether some received bytes have not been counted yet.

    `on_end` is called at the end of the pipeline, or after REDIS_WRITE_S_MAX if the client keeps sending.
    """

    def __init__(self, error: Error, has_input: Callable[[], bool], on_end: Callable[[], None]) -> None:
        self.error = error
        self.has_ended = False
        self._has_input = has_input
        self._on_end = on_end
        self._unanswered = 0
        self._quiet_checks = 0
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + limits.REDIS_WRITE_S_MAX
        self._timer = self._loop.call_later(_CHECK_INTERVAL_S, self._check_for_end)

    def add(self, count: int) -> None:
        """More input has been discarded, which has completed `count` commands."""
        self._unanswered += count
        self._quiet_checks = 0

    def take_errors(self) -> list[Refused]:
        """The next errors that may be sent, at most a full queue."""
        available = self._unanswered if self.has_ended else max(self._unanswered - 1, 0)
        count = min(available, limits.REDIS_PIPELINE_COMMANDS_MAX)
        self._unanswered -= count
        return [Refused(self.error)] * count

    def close(self) -> None:
        """Stop waiting for the end."""
        self._timer.cancel()

    def _check_for_end(self) -> None:
        if not self._has_input():
            self._quiet_checks += 1
        if self._quiet_checks < _QUIET_CHECKS_MIN and self._loop.time() < self._deadline:
            self._timer = self._loop.call_later(_CHECK_INTERVAL_S, self._check_for_end)
            return
        self.has_ended = True
        self._on_end()
