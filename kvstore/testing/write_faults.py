"""The HTTP server of `InProcessStore`: a test can make its next write fail with a chosen outcome."""

import asyncio
import copy
from collections import deque
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, cast

from kvstore import limits
from kvstore.errors import DeadlineExceeded, KvError, NoQuorum, Outcome
from kvstore.http.answer import Answer, problem
from kvstore.http.connection import Connections
from kvstore.http.request import Request
from kvstore.http.server import HttpServer
from kvstore.model.commands import Op
from kvstore.model.primitives import Level
from kvstore.node.store import NO_ACKS, NodeStore, Pending

# Background requests of the client, whose timing a test does not control.
_BACKGROUND_PATHS: Final = ("/v1/sessions", "/v1/auth/token", "/v1/leases/keepalive")
# Longer than any timeout, so the client raises the error at once instead of retrying until its deadline.
_NO_RETRY_HEADER: Final = b"Retry-After: %d\r\n" % (2 * limits.TIMEOUT_MS_MAX // 1000)
_ERROR_DETAIL: Final = "this failure was requested by fail_next_write()"


class WriteFault(NamedTuple):
    """An injected failure of one write: the error to return, and whether the write is applied nevertheless."""

    error: KvError
    applied: bool

    @classmethod
    def for_outcome(cls, outcome: Outcome, applied: bool | None) -> WriteFault:
        """The fault that a cluster would show with this outcome. Raises ValueError for an impossible combination."""
        if outcome not in ("not_applied", "unknown", "committed"):
            raise ValueError(f"'outcome' must be not_applied, unknown or committed, not {outcome!r}")

        if outcome == "unknown":
            if applied is None:
                raise ValueError("An unknown outcome needs applied=True or applied=False. Test both.")
            return cls(DeadlineExceeded(_ERROR_DETAIL), applied)

        if applied not in (None, outcome == "committed"):
            raise ValueError(f"applied={applied} contradicts the outcome {outcome}")
        if outcome == "committed":
            return cls(DeadlineExceeded(_ERROR_DETAIL, outcome="committed"), True)
        return cls(NoQuorum(_ERROR_DETAIL), False)


# The fault of the current request, once it has one. None in a request that must not fail.
_taken_by_request: Final[ContextVar[list[WriteFault] | None]] = ContextVar("fault", default=None)


class FaultyHttpServer(HttpServer):
    """An HTTP server that fails the next writes, one for each item of `faults`. Any thread may append to that."""

    def __init__(self, node: NodeStore, *arguments: Any, **options: Any) -> None:
        self.faults: deque[WriteFault] = deque()
        super().__init__(cast(NodeStore, _FaultyNode(node, self.faults)), *arguments, **options)

    async def start(self) -> None:
        """Start listening without the fast path for simple requests, so that every request passes through `serve`."""
        self._loop = asyncio.get_running_loop()
        self._connections = Connections(self, self._loop)
        await self.listener.start(self._connections.accept)

    async def serve(self, request: Request) -> Answer:
        """See HttpServer."""
        if request.raw_path.startswith(_BACKGROUND_PATHS):
            return await super().serve(request)

        taken: list[WriteFault] = []
        token = _taken_by_request.set(taken)
        try:
            answer = await super().serve(request)
        finally:
            _taken_by_request.reset(token)

        if not taken:
            return answer
        return problem(copy.copy(taken[0].error), request_id="", read=False, level=None, headers=_NO_RETRY_HEADER)


class _FaultyNode:
    """A node at which a request takes a fault with its first write. A request that writes nothing takes none."""

    def __init__(self, node: NodeStore, faults: deque[WriteFault]) -> None:
        self._node = node
        self._faults = faults

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def submit(self, pending: Pending, ops: Sequence[Op], level: Level, deadline: float) -> None:
        taken = _taken_by_request.get()
        if taken is not None and not taken and self._faults:
            taken.append(self._faults.popleft())

        if taken and not taken[0].applied:
            pending.count = len(ops)
            pending.on_result([copy.copy(taken[0].error)] * len(ops), 0, NO_ACKS)
        else:
            self._node.submit(pending, ops, level, deadline)
