"""How a blocking read or pop waits, whatever the protocol: in a way that ends with its client's connection."""

from collections.abc import Awaitable, Coroutine
from typing import Any, Protocol


class Interruptible(Protocol):
    """Awaits `wait`, which changes nothing. Raises if the client disconnects before it returns.

    Whatever takes an element or an event for a client that has waited follows such a call at once, so that nothing is
    taken for a client that is known to have left.
    """

    def __call__[T](self, wait: Coroutine[Any, Any, T], /) -> Awaitable[T]:
        """The result of `wait`."""


def uninterrupted[T](wait: Coroutine[Any, Any, T], /) -> Awaitable[T]:
    """The `Interruptible` of a caller without a connection."""
    return wait
