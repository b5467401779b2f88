"""What the retry loop works on: calls, and the operations in them. The rules are in failover.py."""

import enum
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvstore.client._retry.attempt import Attempt
from kvstore.client._retry.history import History
from kvstore.client._retry.sessions import Session
from kvstore.client.transport import Reply, Request


class Naming(enum.Enum):
    """What makes a write safe to repeat (rule 2)."""

    NONE = enum.auto()
    GIVEN = enum.auto()  # the caller's idempotency key; see `Request.repeatable`
    SESSION = enum.auto()
    SESSION_IF_POSSIBLE = enum.auto()  # rule 10
    RANDOM_KEY = enum.auto()


def automatic_naming(level: str, *, sessions: bool) -> Naming:
    """The naming of a write without an idempotency key. Sessions are replicated, so level one cannot use them."""
    if level == "one":
        return Naming.RANDOM_KEY
    return Naming.SESSION if sessions else Naming.NONE


class Operation:
    """A read or write with an outcome of its own. The loop gives it a `session` and a `sequence`, or a `random_key`, as
    its `naming` requires. In the end it has a `result`, which may be an error.
    """

    result: Any = None
    history: History | None = None
    session: Session | None = None
    sequence = 0
    random_key: str | None = None
    started_over = False
    overtaken = False  # a later write of its key in the same batch has been executed, so it must not be sent again

    def __init__(self, naming: Naming = Naming.NONE, hinted_key: bytes = b"") -> None:
        self.naming = naming
        self.hinted_key = hinted_key  # the key of a write at level ONE, and otherwise empty (rule 13)

    def leave_session(self) -> None:
        """Retires its sequence, if it has one."""
        if self.session is not None:
            self.session.retire(self.sequence)
            self.session = None


class Call(ABC):
    """What the loop retries: operations of the same naming that are sent as one request."""

    write = False
    urgent = False  # see Request
    waits_s = 0.0  # how long a healthy node may take because the caller has asked for it
    persistent = False  # whether it outlasts an outage: rule 7 does not apply, and the pauses grow longer
    timeout_per_endpoint = False  # whether the timeout starts anew at each endpoint of the first round
    is_nested = False  # whether it is part of a call in progress, and so does not reopen a closed client
    earlier_failures = 0  # attempts that failed before the call, and count toward its pauses

    @abstractmethod
    async def send(self, attempt: Attempt, operations: Sequence[Any]) -> Sequence[object]:
        """Sends the undecided `operations` once, and returns the result or the KvError of each. Raises as
        `Attempt.send` does if the request fails as a whole.
        """


class SingleRequest(Call):
    """A request with one operation, whose name goes into a header."""

    def __init__(self, request: Request) -> None:
        self.write = request.write
        self.urgent = request.urgent
        self._request = request

    async def send(self, attempt: Attempt, operations: Sequence[Operation]) -> Sequence[Reply]:
        """See Call.send."""
        request = self._request
        (operation,) = operations
        if operation.session is not None:
            request = request.with_name("KV-Session", operation.session.header(operation.sequence))
        elif operation.random_key is not None:
            request = request.with_name("Idempotency-Key", operation.random_key)
        return [await attempt.send(request)]


class NestedRequest(SingleRequest):
    """A further request of a call that has begun, such as the next page of a scan. It reopens no closed client."""

    is_nested = True


class LongPoll(Call):
    """A request that waits at the node. Each attempt asks only for the part of the wait that is left."""

    def __init__(self, build: Callable[[float], Request], wait_s: float, timeout_s: float, *, write: bool) -> None:
        self.write = write
        self.waits_s = wait_s
        self._build = build
        self._timeout_s = timeout_s

    async def send(self, attempt: Attempt, operations: Sequence[Operation]) -> Sequence[Reply]:
        """See Call.send."""
        wait_s = max(0.0, round(attempt.remaining_s - self._timeout_s, 3))
        return [await attempt.send(self._build(wait_s))]


@dataclass
class StreamCall(Call):
    """A read with a streamed response. `connect` makes one attempt, and returns the result of the call."""

    connect: Callable[[Attempt], Awaitable[object]]
    persistent: bool = False
    timeout_per_endpoint: bool = False
    earlier_failures: int = 0
    waits_s: float = 0.0

    async def send(self, attempt: Attempt, operations: Sequence[Operation]) -> Sequence[object]:
        """See Call.send."""
        return [await self.connect(attempt)]
