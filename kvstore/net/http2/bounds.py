"""Rate limits for each client and a memory limit for all, so that no client starves the others."""

from typing import Protocol

from kvstore.net.http2.frames import ENHANCE_YOUR_CALM, ConnectionFault


class Rate:
    """How often something may come in a second that costs its sender next to nothing."""

    __slots__ = ("_count", "_most", "_since", "_what")

    def __init__(self, most: int, what: str) -> None:
        self._most = most
        self._what = what
        self._count = 0
        self._since = 0.0

    def count(self, now: float, times: int = 1) -> None:
        """Counts further occurrences. Raises ConnectionFault above the limit."""
        self._count += times
        if self._count <= self._most:
            return
        if now - self._since < 1.0:
            raise ConnectionFault(ENHANCE_YOUR_CALM, f"more than {self._most} {self._what} in a second")
        self._since, self._count = now, times


class Holder(Protocol):
    """A connection for which bytes are held."""

    held_bytes: int

    def expel(self) -> None:
        """It holds more than any other, and there is no room left."""


class Room:
    """What has come and was not taken by the application, and what waits for clients to take it. Where that gets too
    much, the connection goes for which most of it is held.
    """

    def __init__(self, bytes_max: int) -> None:
        self.taken_bytes = 0
        self._bytes_max = bytes_max
        self._holders: set[Holder] = set()

    def take(self, holder: Holder, size: int) -> None:
        """`holder` needs `size` bytes more."""
        self.taken_bytes += size
        holder.held_bytes += size
        self._holders.add(holder)
        if self.taken_bytes > self._bytes_max:
            max(self._holders, key=lambda each: each.held_bytes).expel()

    def give_back(self, holder: Holder, size: int) -> None:
        """`holder` needs them no longer."""
        self.taken_bytes -= size
        holder.held_bytes -= size
        if not holder.held_bytes:
            self._holders.discard(holder)
