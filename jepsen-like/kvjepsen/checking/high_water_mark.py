"""What a history has proved by the time that an operation is invoked.

Many rules have one form: once an operation has completed with a value, such as a revision or the length of a list, no
operation that is invoked later may show a lower one. Operations that overlap prove nothing about each other.
"""

import heapq
from itertools import count

from kvjepsen.records import Operation


class HighWaterMark[V: (int, tuple[int, ...])]:
    """The highest value that completed operations have proved, during a sweep over a history in invocation order.

    `witness` is the operation that proved `value` first. It is None until one has exceeded the initial value.
    """

    def __init__(self, initial: V) -> None:
        self.value: V = initial
        self.witness: Operation | None = None
        self._pending: list[tuple[int, int, V, Operation]] = []  # a heap, with the earliest completion first
        self._tiebreakers = count()

    def add(self, op: Operation, value: V, *, since: int | None = None) -> None:
        """Record that `op` proves `value` from its completion on, or else from the history index `since`."""
        known_at = op.ended if since is None else since
        heapq.heappush(self._pending, (known_at, next(self._tiebreakers), value, op))

    def advance_to(self, op: Operation) -> None:
        """Raise the mark to what was proved before `op` was invoked. Calls must be in invocation order."""
        while self._pending and self._pending[0][0] < op.i:
            _, _, value, witness = heapq.heappop(self._pending)
            if value > self.value:
                self.value = value
                self.witness = witness
