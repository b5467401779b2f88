"""A clock that stops while the cluster, or the machine that it runs on, does not serve requests."""

from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Final

from kvjepsen.records import Operation

GAP_NS_MAX: Final = 200 * 10**6


class ServedTime:
    """The time between two successive acknowledgements of `operations` counts if it is at most `GAP_NS_MAX`."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._times = sorted(op.ended_ns for op in operations if op.outcome == "ok" and op.ended_ns is not None)
        steps = (later - earlier for earlier, later in pairwise(self._times))
        self._served = [0, *accumulate(step if step <= GAP_NS_MAX else 0 for step in steps)]

    def between(self, start_ns: int, end_ns: int) -> int:
        """For how many nanoseconds requests were served in this interval."""
        first = bisect_right(self._times, start_ns)
        last = bisect_right(self._times, end_ns) - 1
        return self._served[last] - self._served[first] if first < last else 0
