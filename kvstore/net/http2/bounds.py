"""Rate limits for each client, so that no client starves the others."""

from kvstore.net.http2.frames import ENHANCE_YOUR_CALM, ConnectionFault


class Rate:
    """A limit per second on something that costs the client almost nothing to send."""

    __slots__ = ("_count", "_limit", "_since", "_what")

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self._count = 0
        self._since = 0.0

    def count(self, now: float, times: int = 1) -> None:
        """Counts further occurrences. Raises ConnectionFault above the limit."""
        self._count += times
        if self._count <= self._limit:
            return
        if now - self._since < 1.0:
            raise ConnectionFault(ENHANCE_YOUR_CALM, f"more than {self._limit} {self._what} in a second")

        # It took a second or more to reach the limit, so the count starts anew.
        self._since = now
        self._count = times
